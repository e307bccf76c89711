//! The templates and variables that a cluster server copies to a user's leaf.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use knot_records::zones;
use knot_spaces::templates::definition::Rules;
use knot_spaces::templates::{TEMPLATE_VARIABLES, TEMPLATES, Template, names_in};
use serde_json::{Value, json};

use super::access::may_see;
use super::index::{TemplateIndex, template_index};
use crate::accounts::{Caller, Directory, Permission};
use crate::leaves::wire::Record;
use crate::leaves::{FeatureRecords, ZONE, record};

/// Encodes each template once for all sessions.
#[derive(Debug, Default)]
pub(crate) struct LeafTemplates(Mutex<BTreeMap<String, EncodedTemplate>>);

/// The records of a template, and the `template`, `rules` and `name` from which they were encoded.
#[derive(Debug)]
struct EncodedTemplate {
    template: Template,
    rules: Rules,
    name: String,
    record: Arc<Record>,
    /// The record for users who do not manage templates. They can read whatever their leaf stores.
    without_secrets: Arc<Record>,
    /// The names of the variables that the template uses.
    variables: Vec<String>,
}

impl FeatureRecords for LeafTemplates {
    fn add_visible(&self, directory: &Directory, caller: &Caller, records: &mut Vec<Arc<Record>>) {
        let index = template_index(directory);
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        cache.retain(|id, encoded| encoded.is_current(index, id));
        let mut used_variables = BTreeSet::new();
        for template in index.templates() {
            if template.is_allowed_in(ZONE) && may_see(directory, caller, template, ZONE) {
                let encoded = cache.entry(template.id.clone()).or_insert_with(|| encode(index, template.clone()));
                records.push(encoded.record_for(caller));
                used_variables.extend(encoded.variables.iter().cloned());
            }
        }

        add_variables(index, caller, &used_variables, records);
    }
}

impl EncodedTemplate {
    fn is_current(&self, index: &TemplateIndex, id: &str) -> bool {
        let Some(now) = index.get(id) else { return false };
        *now == self.template && index.name(now) == self.name && index.rules(id) == self.rules
    }

    fn record_for(&self, caller: &Caller) -> Arc<Record> {
        if caller.may(Permission::ManageTemplates) { self.record.clone() } else { self.without_secrets.clone() }
    }
}

/// Adds the variables that may leave the cluster, if the caller manages variables or the caller's templates use them.
fn add_variables(index: &TemplateIndex, caller: &Caller, used: &BTreeSet<String>, records: &mut Vec<Arc<Record>>) {
    let applying = || index.variables().filter(|variable| zones::allows(&variable.zones, ZONE));
    // A space must not fall back to the global value that a protected zone variable overrides.
    let overriding = applying().filter(|variable| variable.protected && !variable.zones.is_empty());
    let overridden: BTreeSet<&str> = overriding.map(|variable| variable.name.as_str()).collect();

    for variable in applying().filter(|variable| !overridden.contains(variable.name.as_str())) {
        let may_leave_cluster = !(variable.protected || variable.restricted || variable.local);
        let is_visible = caller.may(Permission::ManageVariables) || used.contains(&variable.name);
        if may_leave_cluster && is_visible {
            records.push(record(TEMPLATE_VARIABLES, &variable.id, &json!(variable)));
        }
    }
}

fn encode(index: &TemplateIndex, template: Template) -> EncodedTemplate {
    let named = index.named(&template);
    let rules = index.rules(&template.id);
    let names = [&template.job, &template.volumes].into_iter().flat_map(|text| names_in(text));
    let variables = names.filter_map(|name| name.strip_prefix("var.")).map(str::to_owned).collect();

    let record = template_record(&named, &rules);
    let public = named.clone().without_secrets();
    let without_secrets = if public == named { record.clone() } else { template_record(&public, &rules) };
    EncodedTemplate { record, without_secrets, name: named.name, variables, template, rules }
}

/// A template's record, which also has the fields of its rules.
fn template_record(template: &Template, rules: &Rules) -> Arc<Record> {
    let mut document = json!(template);
    if let Some(Value::Object(fields)) = crate::records::patch(&json!({}), rules) {
        for (name, value) in fields {
            document[name] = value;
        }
    }
    record(TEMPLATES, &template.id, &document)
}

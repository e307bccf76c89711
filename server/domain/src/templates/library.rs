//! Saves and deletes templates and variables.
//!
//! A [`Definition`] is a whole template as users see it. It consists of the released type [`Template`] and of
//! [`Rules`], which has the remaining keys. A *complaint* is a validation error.

use std::sync::Arc;

use knot_engine::documents::Scope;
use knot_spaces::templates::definition::{Definition, Rules};
use knot_spaces::templates::{Complaint, TEMPLATE_VARIABLES, TEMPLATES, Template, TemplateVariable, check_variable};
use serde_json::{Value, json};

use super::index::template_index;
use crate::accounts::caller::Caller;
use crate::accounts::error::AccountError;
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::rights;
use crate::accounts::store::IndexedStore;
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::records;
use crate::records::fields::deletion;

/// A server creates no template while it has this many. The same limit applies to variables.
pub const TEMPLATES_MAX: usize = 100_000;

/// Saves and deletes templates and variables.
#[derive(Debug)]
pub struct Library {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
}

impl Library {
    pub(crate) fn new(store: &Arc<IndexedStore>, clock: &Arc<Clock>, audit: &AuditLog) -> Self {
        Self { store: store.clone(), clock: clock.clone(), audit: audit.clone() }
    }

    /// Validates a template against the variables that exist.
    #[must_use]
    pub fn complaints(&self, definition: &Definition) -> Vec<Complaint> {
        let names = template_index(&self.store.directory()).variable_names();
        definition.check(Some(&names))
    }

    /// Updates a template, or creates one if `id` is `None`. Returns its id.
    pub async fn save(
        &self,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Definition) -> Result<Definition, Refusal>,
    ) -> Result<String, AccountError> {
        self.put_template(by, id, |old, rules| Definition::edit(old, rules, change)).await
    }

    /// The fields that [`Library::save`] would change.
    pub async fn preview(
        &self,
        id: Option<&str>,
        change: impl FnOnce(Definition) -> Result<Definition, Refusal>,
    ) -> Result<Vec<String>, AccountError> {
        let stored = self.preview_template(id, |old, rules| Definition::edit(old, rules, change)).await?;
        // Users know the stored `without_` fields by their `with_` names.
        Ok(stored.iter().map(|field| field.replace("without_", "with_")).collect())
    }

    pub(crate) async fn put_template(
        &self,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Template, Rules) -> Result<(Template, Rules), Refusal>,
    ) -> Result<String, AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageTemplates).await?;

        let is_new = id.is_none();
        let stored = rights::read(&self.store, TEMPLATES, id).await?;
        let (template, patch) = self.plan_template(id, &stored, change)?;
        if let Some(mut patch) = patch {
            // The time of the claim decides a conflict between two templates of one name.
            if let Some(fields) = patch.as_object_mut()
                && fields.contains_key("name")
            {
                fields.insert("name_at".to_owned(), self.clock.naming_time().into());
            }
            rights::write(&self.store, TEMPLATES, &template.id, &stored, Some(patch)).await?;
        }

        let event = if is_new { "template.create" } else { "template.update" };
        let details = format!("saved the template {}", template.name);
        self.audit.record(by, event, details, &[("template_id", &template.id)]).await;
        self.store.caught_up().await?;
        Ok(template.id)
    }

    pub(crate) async fn preview_template(
        &self,
        id: Option<&str>,
        change: impl FnOnce(Template, Rules) -> Result<(Template, Rules), Refusal>,
    ) -> Result<Vec<String>, AccountError> {
        self.store.refuse_on_leaf()?;
        self.store.caught_up().await?;
        let stored = rights::read(&self.store, TEMPLATES, id).await?;
        let (_, patch) = self.plan_template(id, &stored, change)?;
        Ok(patch.iter().filter_map(Value::as_object).flat_map(|fields| fields.keys().cloned()).collect())
    }

    /// Returns the checked template, and the merge patch that stores it unless it is unchanged.
    fn plan_template(
        &self,
        id: Option<&str>,
        stored: &Value,
        change: impl FnOnce(Template, Rules) -> Result<(Template, Rules), Refusal>,
    ) -> Result<(Template, Option<Value>), AccountError> {
        let is_new = id.is_none();
        let old = self.store.find(id, "template", |directory, id| template_index(directory).get(id).cloned())?;
        let id = id.map_or_else(|| self.store.fresh_id(), str::to_owned);
        let old_rules = template_index(&self.store.directory()).rules(&id);

        let (template, rules) = change(old.unwrap_or_default(), old_rules.clone())?;
        let template = Template { id, ..template };
        refuse_if_any(self.complaints(&Definition::new(template.clone(), rules.clone())))?;
        {
            let directory = self.store.directory();
            if is_new && template_index(&directory).templates().len() >= TEMPLATES_MAX {
                return Err(Refusal::TooMany { kind: "templates", max: TEMPLATES_MAX }.into());
            }
            template_index(&directory).check_name(&template)?;
        }

        // The template and its rules share one document.
        let settled = rights::settled(TEMPLATES, stored);
        let mut patch = records::patch(&settled, &template);
        if rules != old_rules
            && let Some(Value::Object(fields)) = records::patch(&settled, &rules)
        {
            for (name, value) in fields {
                patch.get_or_insert_default()[name] = value;
            }
        }
        Ok((template, patch))
    }

    pub(crate) async fn delete_template(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageTemplates).await?;
        let template = template_index(&self.store.directory()).get(id).cloned().ok_or(Refusal::Unknown("template"))?;

        self.store.merge(TEMPLATES, id, deletion(self.clock.now())).await?;
        let details = format!("deleted the template {}", template.name);
        self.audit.record(by, "template.delete", details, &[("template_id", id)]).await;
        Ok(self.store.caught_up().await?)
    }

    pub(crate) async fn put_variable(
        &self,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(TemplateVariable) -> Result<TemplateVariable, Refusal>,
    ) -> Result<String, AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageVariables).await?;

        let is_new = id.is_none();
        let old = self.store.find(id, "variable", |directory, id| template_index(directory).variable(id).cloned())?;
        let old = old.unwrap_or_default();
        let id = id.map_or_else(|| self.store.fresh_id(), str::to_owned);
        let mut variable = TemplateVariable { id, ..change(old.clone())? };

        // Callers cannot read a protected value, so an empty one keeps it. Lifting the protection would reveal it.
        if old.protected && (variable.value.is_empty() || variable.value == old.value) {
            if !variable.protected {
                return Err(Refusal::invalid("protected", "set a new value to remove protection").into());
            }
            variable.value = old.value;
        }

        if variable.restricted || variable.local {
            let why = "this version keeps variables on all servers; leave `restricted` and `local` out";
            return Err(Refusal::invalid("restricted", why).into());
        }
        refuse_if_any(check_variable(&variable))?;
        if is_new && template_index(&self.store.directory()).variables().len() >= TEMPLATES_MAX {
            return Err(Refusal::TooMany { kind: "variables", max: TEMPLATES_MAX }.into());
        }

        self.store.save(Scope::Global, &variable.id, &variable).await?;
        let event = if is_new { "variable.create" } else { "variable.update" };
        let details = format!("saved the template variable {}", variable.name);
        self.audit.record(by, event, details, &[("templatevar_id", &variable.id)]).await;
        self.store.caught_up().await?;
        Ok(variable.id)
    }

    pub(crate) async fn delete_variable(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageVariables).await?;
        let variable =
            template_index(&self.store.directory()).variable(id).cloned().ok_or(Refusal::Unknown("variable"))?;

        self.store.merge(TEMPLATE_VARIABLES, id, json!({"deleted_at": self.clock.now(), "value": null})).await?;
        let details = format!("deleted the template variable {}", variable.name);
        self.audit.record(by, "variable.delete", details, &[("templatevar_id", id)]).await;
        Ok(self.store.caught_up().await?)
    }
}

fn refuse_if_any(complaints: Vec<Complaint>) -> Result<(), Refusal> {
    if complaints.is_empty() { Ok(()) } else { Err(Refusal::Complaints(complaints)) }
}

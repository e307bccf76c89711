//! The in-memory index of templates and variables.
//!
//! A template's *effective name* has a suffix if a partitioned server gave the same name to another template first.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use knot_spaces::templates::definition::{Definition, Rules};
use knot_spaces::templates::{Template, TemplateVariable};
use serde_json::Value;

use crate::accounts::directory::FeatureIndex;
use crate::accounts::{Caller, Directory, Names, Permission, Refusal};
use crate::records::fields::time;
use crate::records::{self, is_deleted};

/// The templates and variables that the directory holds.
#[must_use]
pub fn template_index(directory: &Directory) -> &TemplateIndex {
    directory.feature()
}

/// The templates and variables of this server, without deleted ones. Get it with [`template_index`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TemplateIndex {
    /// Each template with the time of its name claim, by id.
    templates: BTreeMap<String, (Template, i64)>,
    names: Names,
    /// By template id, also of deleted templates. Defaults are omitted.
    rules: BTreeMap<String, Rules>,
    variables: BTreeMap<String, TemplateVariable>,
}

impl TemplateIndex {
    /// All templates in the order of their ids, with the names that they claim.
    pub fn templates(&self) -> impl ExactSizeIterator<Item = &Template> {
        self.templates.values().map(|(template, _)| template)
    }

    /// Finds a template by id, whether active or not.
    #[must_use]
    pub fn get(&self, id: &str) -> Option<&Template> {
        self.templates.get(id).map(|(template, _)| template)
    }

    /// The effective name, which has a suffix if the template lost a name conflict.
    #[must_use]
    pub fn name<'a>(&self, template: &'a Template) -> Cow<'a, str> {
        self.names.effective(&template.name, &template.id)
    }

    /// Returns a copy of the template that has its effective name.
    #[must_use]
    pub fn named(&self, template: &Template) -> Template {
        Template { name: self.name(template).into_owned(), ..template.clone() }
    }

    /// A copy to give to the caller: with its effective name, and without secrets unless the caller manages templates.
    #[must_use]
    pub fn copy_for(&self, by: &Caller, template: &Template) -> Template {
        let named = self.named(template);
        if by.may(Permission::ManageTemplates) { named } else { named.without_secrets() }
    }

    /// Fails if another template holds this name.
    pub fn check_name(&self, template: &Template) -> Result<(), Refusal> {
        self.names.check_available("template name", &template.name, &template.id)
    }

    /// The keys that [`Template`] has no field for. A deleted template keeps them, because its spaces still use it.
    #[doc(hidden)]
    #[must_use]
    pub fn rules(&self, id: &str) -> Rules {
        self.rules.get(id).cloned().unwrap_or_default()
    }

    /// Joins a template with its rules.
    #[doc(hidden)]
    #[must_use]
    pub fn definition(&self, template: Template) -> Definition {
        let rules = self.rules(&template.id);
        Definition::new(template, rules)
    }

    /// Like [`TemplateIndex::copy_for`], with the template's rules.
    #[doc(hidden)]
    #[must_use]
    pub fn definition_for(&self, by: &Caller, template: &Template) -> Definition {
        self.definition(self.copy_for(by, template))
    }

    /// The variables of all zones, with their values, including protected ones.
    pub fn variables(&self) -> impl ExactSizeIterator<Item = &TemplateVariable> {
        self.variables.values()
    }

    /// Finds a variable by id. Its value is present even if it is protected.
    #[must_use]
    pub fn variable(&self, id: &str) -> Option<&TemplateVariable> {
        self.variables.get(id)
    }

    pub(super) fn variable_names(&self) -> Vec<String> {
        self.variables().map(|variable| variable.name.clone()).collect()
    }

    /// Takes the current value of a template's record, or `None` if the record is gone.
    pub(super) fn set_template(&mut self, id: &str, value: Option<&Value>) {
        match value.map(records::read::<Rules>).filter(|rules| *rules != Rules::default()) {
            Some(rules) => self.rules.insert(id.to_owned(), rules),
            None => self.rules.remove(id),
        };

        if let Some((old, since)) = self.templates.remove(id) {
            self.names.remove(&old.name, since, id);
        }
        if let Some(value) = value.filter(|value| !is_deleted(value)) {
            let template = Template { id: id.to_owned(), ..Template::read(value) };
            // A name without a time loses every conflict.
            let since = time(value, "name_at").unwrap_or(i64::MAX);
            self.names.insert(&template.name, since, id);
            self.templates.insert(id.to_owned(), (template, since));
        }
    }

    /// Takes the current value of a variable's record, or `None` if the record is gone.
    pub(super) fn set_variable(&mut self, id: &str, value: Option<&Value>) {
        match value.filter(|value| !is_deleted(value)).map(TemplateVariable::read) {
            Some(variable) => self.variables.insert(id.to_owned(), TemplateVariable { id: id.to_owned(), ..variable }),
            None => self.variables.remove(id),
        };
    }
}

impl FeatureIndex for TemplateIndex {
    fn empty() -> &'static Self {
        static EMPTY: LazyLock<TemplateIndex> = LazyLock::new(TemplateIndex::default);
        &EMPTY
    }
}

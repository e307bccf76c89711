//! Access rules and operations for templates and template variables.

use serde_json::{Value, json};

use super::audit::about;
use super::caller::Caller;
use super::directory::Directory;
use super::error::AccountError;
use super::permission::Permission;
use super::refusal::Refusal;
use super::role::deletion;
use super::service::Accounts;
use super::user::User;
use crate::templates::{Complaint, TEMPLATE_VARIABLES, TEMPLATES, Template, TemplateVariable, check, check_variable};

/// Also limits variables.
pub const TEMPLATES_MAX: usize = 100_000;

impl Directory {
    /// Whether the template is active, allowed in `zone` and open to the caller's groups. It checks no permission.
    #[must_use]
    pub fn may_use(&self, by: &Caller, template: &Template, zone: &str) -> bool {
        let user = by.user().and_then(|id| self.user(id));
        let is_for_them = || user.map_or(template.groups.is_empty(), |user| self.is_in_groups(user, &template.groups));
        template.active && template.is_allowed_in(zone) && is_for_them()
    }

    /// An empty list matches every user.
    #[must_use]
    pub fn is_in_groups(&self, user: &User, groups: &[String]) -> bool {
        let theirs = user.groups.iter().filter_map(|id| self.group(id)).map(|group| self.group_name(group));
        let names: Vec<_> = theirs.collect();
        groups.is_empty() || groups.iter().any(|group| names.iter().any(|name| name == group))
    }

    /// Whether the caller manages templates, or may create a space from this one in `zone`.
    #[must_use]
    pub fn may_see(&self, by: &Caller, template: &Template, zone: &str) -> bool {
        by.may(Permission::ManageTemplates) || (by.may(Permission::UseSpaces) && self.may_use(by, template, zone))
    }

    fn variable_names(&self) -> Vec<String> {
        self.variables().map(|variable| variable.name.clone()).collect()
    }
}

impl Accounts {
    /// Validates a template against the variables that exist. The result is empty if it is valid.
    pub fn complaints(&self, template: &Template) -> Vec<Complaint> {
        let names = self.directory().variable_names();
        check(template, Some(&names))
    }

    /// Updates a template, or creates one if `id` is `None`. Returns its id.
    pub async fn put_template(
        &self,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Template) -> Result<Template, Refusal>,
    ) -> Result<String, AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let is_new = id.is_none();
        let (template, patch) = self.plan_template(id, change).await?;
        if let Some(mut patch) = patch {
            if let Some(patch) = patch.as_object_mut().filter(|patch| patch.contains_key("name")) {
                patch.insert("name_at".to_owned(), self.name_since().into());
            }
            self.merge(TEMPLATES, &template.id, patch).await?;
        }
        let event = if is_new { "template.create" } else { "template.update" };
        self.note(by, event, format!("saved the template {}", template.name), about([("template_id", &template.id)]))
            .await;
        self.caught_up().await?;
        Ok(template.id)
    }

    /// The fields that [`Accounts::put_template`] would write, or the error that it would return.
    pub async fn preview_template(
        &self,
        id: Option<&str>,
        change: impl FnOnce(Template) -> Result<Template, Refusal>,
    ) -> Result<Vec<String>, AccountError> {
        self.refuse_on_leaf()?;
        self.caught_up().await?;
        let (_, patch) = self.plan_template(id, change).await?;
        Ok(patch.iter().filter_map(Value::as_object).flat_map(|fields| fields.keys().cloned()).collect())
    }

    /// Returns the checked template, and the merge patch that stores it unless it is unchanged.
    async fn plan_template(
        &self,
        id: Option<&str>,
        change: impl FnOnce(Template) -> Result<Template, Refusal>,
    ) -> Result<(Template, Option<Value>), AccountError> {
        let is_new = id.is_none();
        let old = self.known(id, "template", |directory, id| directory.template(id).cloned())?;
        let id = id.map_or_else(|| self.fresh_id(), str::to_owned);
        let template = Template { id, ..change(old.unwrap_or_default())? };
        refuse(self.complaints(&template))?;
        {
            let directory = self.directory();
            if is_new && directory.templates().len() >= TEMPLATES_MAX {
                return Err(Refusal::TooMany { kind: "templates", max: TEMPLATES_MAX }.into());
            }
            directory.check_template_name(&template)?;
        }
        let old = self.read(TEMPLATES, &template.id).await?.unwrap_or_else(|| json!({}));
        let patch = template.patch(&old);
        Ok((template, patch))
    }

    /// Existing spaces are kept.
    pub async fn delete_template(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let template = self.directory().template(id).cloned().ok_or(Refusal::Unknown("template"))?;
        self.merge(TEMPLATES, id, deletion(self.now())).await?;
        let details = format!("deleted the template {}", template.name);
        self.note(by, "template.delete", details, about([("template_id", id)])).await;
        Ok(self.caught_up().await?)
    }

    /// Updates or creates a variable and returns its id. For a protected variable, an empty value means unchanged, and
    /// removing protection requires a new value.
    pub async fn put_variable(
        &self,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(TemplateVariable) -> Result<TemplateVariable, Refusal>,
    ) -> Result<String, AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let is_new = id.is_none();
        let old = self.known(id, "variable", |directory, id| directory.variable(id).cloned())?.unwrap_or_default();
        let id = id.map_or_else(|| self.fresh_id(), str::to_owned);
        let mut variable = TemplateVariable { id, ..change(old.clone())? };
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
        refuse(check_variable(&variable))?;
        if is_new && self.directory().variables().len() >= TEMPLATES_MAX {
            return Err(Refusal::TooMany { kind: "variables", max: TEMPLATES_MAX }.into());
        }
        let old = self.read(TEMPLATE_VARIABLES, &variable.id).await?.unwrap_or_else(|| json!({}));
        if let Some(patch) = variable.patch(&old) {
            self.merge(TEMPLATE_VARIABLES, &variable.id, patch).await?;
        }
        let event = if is_new { "variable.create" } else { "variable.update" };
        let details = format!("saved the template variable {}", variable.name);
        self.note(by, event, details, about([("templatevar_id", &variable.id)])).await;
        self.caught_up().await?;
        Ok(variable.id)
    }

    /// Marks the variable as deleted and clears its value. Earlier values remain in the history.
    pub async fn delete_variable(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let variable = self.directory().variable(id).cloned().ok_or(Refusal::Unknown("variable"))?;
        self.merge(TEMPLATE_VARIABLES, id, json!({"deleted_at": self.now(), "value": null})).await?;
        let details = format!("deleted the template variable {}", variable.name);
        self.note(by, "variable.delete", details, about([("templatevar_id", id)])).await;
        Ok(self.caught_up().await?)
    }
}

fn refuse(complaints: Vec<Complaint>) -> Result<(), Refusal> {
    if complaints.is_empty() { Ok(()) } else { Err(Refusal::Complaints(complaints)) }
}

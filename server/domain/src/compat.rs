//! The methods by which releases have read templates and spaces from the [`Directory`]. knot itself does not call them.

use std::borrow::Cow;

use crate::accounts::{Caller, Directory, Refusal};
use crate::spaces::{Known, space_index};
use crate::templates::{self, Template, TemplateVariable, template_index};

impl Directory {
    /// The index of spaces, their reports and their servers.
    #[deprecated(note = "use `spaces::space_index`")]
    #[must_use]
    pub fn spaces(&self) -> &Known {
        space_index(self)
    }

    /// All templates in the order of their ids, with the names that they claim.
    #[deprecated(note = "use `TemplateIndex::templates`")]
    pub fn templates(&self) -> impl ExactSizeIterator<Item = &Template> {
        template_index(self).templates()
    }

    /// Finds a template by id, whether active or not.
    #[deprecated(note = "use `TemplateIndex::get`")]
    #[must_use]
    pub fn template(&self, id: &str) -> Option<&Template> {
        template_index(self).get(id)
    }

    /// Returns a copy of the template that has its effective name.
    #[deprecated(note = "use `TemplateIndex::named`")]
    #[must_use]
    pub fn named_template(&self, template: &Template) -> Template {
        template_index(self).named(template)
    }

    /// The effective name, which has a suffix if the template lost a name conflict.
    #[deprecated(note = "use `TemplateIndex::name`")]
    #[must_use]
    pub fn template_name<'a>(&self, template: &'a Template) -> Cow<'a, str> {
        template_index(self).name(template)
    }

    /// A copy to give to the caller: with its effective name, and without secrets unless the caller manages templates.
    #[deprecated(note = "use `TemplateIndex::copy_for`")]
    #[must_use]
    pub fn template_for(&self, by: &Caller, template: &Template) -> Template {
        template_index(self).copy_for(by, template)
    }

    /// Fails if another template holds this name.
    #[deprecated(note = "use `TemplateIndex::check_name`")]
    pub fn check_template_name(&self, template: &Template) -> Result<(), Refusal> {
        template_index(self).check_name(template)
    }

    /// The variables of all zones, with their values, including protected ones.
    #[deprecated(note = "use `TemplateIndex::variables`")]
    pub fn variables(&self) -> impl ExactSizeIterator<Item = &TemplateVariable> {
        template_index(self).variables()
    }

    /// Finds a variable by id. Its value is present even if it is protected.
    #[deprecated(note = "use `TemplateIndex::variable`")]
    #[must_use]
    pub fn variable(&self, id: &str) -> Option<&TemplateVariable> {
        template_index(self).variable(id)
    }

    /// Whether the template is active, allowed in `zone` and open to the caller's groups. It checks no permission.
    #[deprecated(note = "use `templates::may_use`")]
    #[must_use]
    pub fn may_use(&self, by: &Caller, template: &Template, zone: &str) -> bool {
        templates::may_use(self, by, template, zone)
    }

    /// Whether the caller manages templates, or may create a space from this one in `zone`.
    #[deprecated(note = "use `templates::may_see`")]
    #[must_use]
    pub fn may_see(&self, by: &Caller, template: &Template, zone: &str) -> bool {
        templates::may_see(self, by, template, zone)
    }
}

#[cfg(test)]
#[expect(deprecated, reason = "the released methods are under test")]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::spaces::SERVERS;
    use crate::templates::{TEMPLATE_VARIABLES, TEMPLATES};

    #[test]
    fn the_released_methods_read_what_the_directory_has_applied() {
        let mut directory = Directory::default();
        assert_eq!((directory.templates().len(), directory.spaces()), (0, &Known::default()));

        directory.apply(TEMPLATES, "1", Some(&json!({"name": "php", "name_at": 1})));
        directory.apply(TEMPLATES, "2", Some(&json!({"name": "php", "name_at": 2})));
        directory.apply(TEMPLATE_VARIABLES, "3", Some(&json!({"name": "host"})));
        assert_eq!(directory.template_name(directory.template("2").unwrap()), "php~2");
        assert_eq!(directory.variable("3").unwrap().name, "host");

        directory.apply(TEMPLATES, "1", Some(&json!({"name": "php", "name_at": 1, "deleted_at": 3})));
        assert_eq!(directory.template("1"), None);
        assert_eq!(directory.spaces().deleted_template("1").unwrap().name, "php");
    }

    #[test]
    fn directories_with_the_same_records_are_equal() {
        let records = [(TEMPLATE_VARIABLES, json!({"name": "host"})), (SERVERS, json!({"platform": "podman"}))];
        let (mut forwards, mut backwards) = (Directory::default(), Directory::default());
        for (collection, value) in &records {
            forwards.apply(collection, "1", Some(value));
        }
        assert_ne!(forwards, backwards);
        assert_ne!(backwards, forwards);

        for (collection, value) in records.iter().rev() {
            backwards.apply(collection, "1", Some(value));
        }
        assert_eq!(forwards, backwards);

        for (collection, _) in &records {
            forwards.apply(collection, "1", None);
        }
        assert_eq!(forwards, Directory::default());
    }
}

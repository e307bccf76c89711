//! Declares the system collections of templates and variables: which permission reads the raw records, how the
//! in-memory directory indexes them, and which open pages refresh when one changes.

use knot_spaces::index::Known;
use knot_spaces::templates::definition::Rules;
use knot_spaces::templates::{TEMPLATE_VARIABLES, TEMPLATES, Template, TemplateVariable};

use super::index::TemplateIndex;
use crate::accounts::kind::{Index, Kind};
use crate::accounts::kinds::TEMPLATE_PAGES;
use crate::accounts::permission::Permission::ManageTemplates;
use crate::records::store::TypedRecord;

pub(crate) const KINDS: &[Kind] = &[
    Kind {
        read: Some(ManageTemplates),
        index: Index::Custom(|directory, key, value| {
            directory.feature_mut::<TemplateIndex>().set_template(key, value);
            // The index of spaces keeps the last version of a deleted template, from which its spaces still start.
            directory.feature_mut::<Known>().apply(TEMPLATES, key, value);
        }),
        topics: &[TEMPLATE_PAGES],
        ..Kind::new(TEMPLATES)
    },
    Kind {
        // Raw documents would expose protected values.
        read: None,
        index: Index::Custom(|directory, key, value| directory.feature_mut::<TemplateIndex>().set_variable(key, value)),
        topics: &[TEMPLATE_PAGES],
        ..Kind::new(TEMPLATE_VARIABLES)
    },
];

impl TypedRecord for Template {
    const COLLECTION: &'static str = TEMPLATES;
}

impl TypedRecord for TemplateVariable {
    const COLLECTION: &'static str = TEMPLATE_VARIABLES;
}

impl TypedRecord for Rules {
    const COLLECTION: &'static str = TEMPLATES;
}

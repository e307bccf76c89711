//! Declares the system collections of templates and variables: which permission reads the raw records, how the
//! in-memory [`Directory`] indexes them, and which open pages refresh when one changes.

use knot_spaces::templates::definition::Rules;
use knot_spaces::templates::{TEMPLATE_VARIABLES, TEMPLATES, Template, TemplateVariable};

use crate::accounts::directory::Directory;
use crate::accounts::kind::{Index, Kind};
use crate::accounts::kinds::TEMPLATE_PAGES;
use crate::accounts::permission::Permission::ManageTemplates;
use crate::records::store::TypedRecord;

pub(crate) const KINDS: &[Kind] = &[
    Kind {
        read: Some(ManageTemplates),
        index: Index::Custom(|directory, key, value| {
            directory.set_template(key, value);
            directory.spaces_mut().apply(TEMPLATES, key, value);
        }),
        topics: &[TEMPLATE_PAGES],
        ..Kind::new(TEMPLATES)
    },
    Kind {
        // Raw documents would expose protected values.
        read: None,
        index: Index::Custom(Directory::set_variable),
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

//! Decides which callers may see and use a template.

use knot_spaces::templates::Template;

use crate::accounts::{Caller, Directory, Permission};

/// Whether the template is active, allowed in `zone` and open to the caller's groups. It checks no permission.
#[must_use]
pub fn may_use(directory: &Directory, by: &Caller, template: &Template, zone: &str) -> bool {
    if !template.active || !template.is_allowed_in(zone) {
        return false;
    }
    match by.user().and_then(|id| directory.user(id)) {
        Some(user) => directory.is_in_groups(user, &template.groups),
        None => template.groups.is_empty(),
    }
}

/// Whether the caller manages templates, or may create a space from this one in `zone`.
#[must_use]
pub fn may_see(directory: &Directory, by: &Caller, template: &Template, zone: &str) -> bool {
    by.may(Permission::ManageTemplates) || (by.may(Permission::UseSpaces) && may_use(directory, by, template, zone))
}

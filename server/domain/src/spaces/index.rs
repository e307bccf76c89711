//! Finds spaces, and the templates that they start from, in the directory.

use std::sync::LazyLock;

use knot_spaces::index::Known;
use knot_spaces::record::SpaceRecord;

use crate::accounts::Directory;
use crate::accounts::directory::FeatureIndex;
use crate::templates::{Template, template_index};

/// The spaces, their reports and their servers that the directory holds.
#[must_use]
pub fn space_index(directory: &Directory) -> &Known {
    directory.feature()
}

/// The template from which a space starts.
pub(super) fn template_of<'a>(directory: &'a Directory, record: &SpaceRecord) -> Option<&'a Template> {
    template_even_if_deleted(directory, &record.template_id)
}

/// Spaces keep using a deleted template. No server could refuse the deletion instead, because it does not know the
/// spaces that are resident in other zones or that were created behind a partition.
pub(super) fn template_even_if_deleted<'a>(directory: &'a Directory, id: &str) -> Option<&'a Template> {
    template_index(directory).get(id).or_else(|| space_index(directory).deleted_template(id))
}

impl FeatureIndex for Known {
    fn empty() -> &'static Self {
        static EMPTY: LazyLock<Known> = LazyLock::new(Known::default);
        &EMPTY
    }
}

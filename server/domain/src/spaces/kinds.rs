//! The record kinds of spaces.
//!
//! A *kind* declares one system collection: the permission that reads it, whether zones can store it, how the in-memory
//! directory indexes it, and the *topics* whose open pages refresh when it changes.

use knot_spaces::index::{Facts, Known, SERVERS, SPACE_STUBS, Stub};
use knot_spaces::record::{SPACE_STATES, SPACES, SpaceRecord};

use crate::accounts::kind::{Index, Kind, Topic};
use crate::accounts::permission::Permission::{ClusterInfo, ManageSpaces, UseSpaces};
use crate::records::store::TypedRecord;

const SPACE_PAGES: Topic = Topic::new("spaces", &[UseSpaces, ManageSpaces]);

pub(crate) const KINDS: &[Kind] = &[
    Kind {
        read: Some(ClusterInfo),
        index: Index::Custom(|directory, key, value| directory.feature_mut::<Known>().apply(SERVERS, key, value)),
        topics: &[SPACE_PAGES],
        ..Kind::new(SERVERS)
    },
    Kind {
        is_zonal: true,
        read: Some(ManageSpaces),
        index: Index::Custom(|directory, key, value| directory.feature_mut::<Known>().apply(SPACES, key, value)),
        topics: &[SPACE_PAGES],
        ..Kind::new(SPACES)
    },
    Kind {
        is_zonal: true,
        read: Some(ManageSpaces),
        index: Index::Custom(|directory, key, value| directory.feature_mut::<Known>().apply(SPACE_STATES, key, value)),
        topics: &[SPACE_PAGES],
        ..Kind::new(SPACE_STATES)
    },
    Kind {
        read: Some(ManageSpaces),
        index: Index::Custom(|directory, key, value| directory.feature_mut::<Known>().apply(SPACE_STUBS, key, value)),
        topics: &[SPACE_PAGES],
        ..Kind::new(SPACE_STUBS)
    },
];

impl TypedRecord for Facts {
    const COLLECTION: &'static str = SERVERS;
}

impl TypedRecord for SpaceRecord {
    const COLLECTION: &'static str = SPACES;
}

impl TypedRecord for Stub {
    const COLLECTION: &'static str = SPACE_STUBS;
}

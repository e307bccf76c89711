//! A replica on the released engine.

#[path = "replica.rs"]
#[expect(clippy::duplicate_mod, reason = "the same source drives both engines")]
mod replica;

use released_engine as engine;

pub(crate) use self::replica::Replica;

/// A lineage has no public fields, so we compare its debug output. These names in it have changed since the release.
const RENAMED: [(&str, &str); 2] = [("Birth", "OperationId"), ("births", "created_by")];

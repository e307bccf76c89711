//! A replica on the released engine.

#[path = "replica.rs"]
#[expect(clippy::duplicate_mod, reason = "the same source drives both engines")]
mod replica;

use released_engine as engine;

pub(crate) use self::replica::Replica;

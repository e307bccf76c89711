//! The three libraries behind one interface.

mod automerge;
mod knot;
mod loro;

use bytes::Bytes;
use serde_json::Value;

pub(crate) use self::automerge::Automerge;
pub(crate) use self::knot::Knot;
pub(crate) use self::loro::Loro;
use crate::Result;

pub(crate) const COUNTER: &str = "count";
pub(crate) const LIST: &str = "log";

/// An edit of a top-level field.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Set(&'static str, i64),
    /// Adds to the end of [`LIST`].
    Append(i64),
    /// Adds 1 to [`COUNTER`].
    Increment,
}

/// One copy of a document in memory.
pub(crate) trait Replica: Sized {
    /// The library's own form of a whole value.
    type Content;

    /// Creates an empty replica whose author follows from `index`.
    fn new(index: u8) -> Result<Self>;

    /// Writes `body` so that each object and array in it can merge. Strings are plain values.
    fn create(&mut self, body: &Value) -> Result<()>;

    /// Creates [`COUNTER`] with the value 1.
    fn create_counter(&mut self) -> Result<()>;

    /// Commits one edit.
    fn edit(&mut self, step: Step) -> Result<()>;

    /// Encodes this replica's edits since the last call. The caller takes them before it merges.
    fn take_changes(&mut self) -> Result<Vec<Bytes>>;

    /// Decodes and applies the changes of another replica.
    fn merge(self, changes: &[Bytes]) -> Result<Self>;

    fn read(&mut self) -> Result<Self::Content>;

    /// Converts a value for the check, which is not timed.
    fn to_json(content: Self::Content) -> Result<Value>;

    /// Whether `field` has different concurrent values. Returns `None` if the library reports only the winner.
    fn has_conflict(&mut self, field: &str) -> Result<Option<bool>>;
}

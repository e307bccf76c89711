//! Turns a request into the operations and the note of one change.
//!
//! A client's request takes the first path. A replay takes the second, and so does the correction of one:
//!
//! ```text
//!   request --edit--> changed view --writer--> Written
//!   writes to stored values ---------draft---> Drafted, which holds a Written
//! ```
//!
//! [`Written`] is the result of both: the operations and their note. [`Drafted`] adds what the note says about a
//! replay. If the result has to wait for the engine, it travels in a [`Plan`].
//!
//! | Module | Job |
//! |---|---|
//! | [`align`] | decides which old element each element of a new array is |
//! | [`edit`] | applies a request to a view, and so decides what it means |
//! | [`written`] | collects operations and their note |
//! | [`writer`] | finds the operations that store a changed view in both trees |
//! | [`whole_arrays`] | rewrites a request whose exact operations would not fit into a change |
//! | [`cost`] | estimates whether a request is so slow that it needs a job |
//! | [`request`] | runs `edit` and then `writer` for one request, and checks the limits |
//! | [`draft`] | collects operations that name stored values directly |
//! | [`plan`] | holds finished operations until the engine has chosen their author |
//!
//! Nothing here changes the document. The [`document`](super::document) encodes the operations, and applies the change.

mod align;
pub(super) mod cost;
mod draft;
mod edit;
pub(super) mod plan;
mod request;
mod whole_arrays;
mod writer;
mod written;

pub(crate) use self::cost::QUICK_OPS_MAX;
pub(crate) use self::draft::{Draft, Drafted};
pub use self::plan::Plan;
pub(crate) use self::plan::PlannedEdit;
pub(crate) use self::request::{EditToWrite, RequestWriter, Style};
pub(crate) use self::written::{ANY_AUTHOR, Written};

//! Chooses among the concurrent values of the merged tree, and gives the document's JSON and its conflicts.
//!
//! | Module | Job |
//! |---|---|
//! | [`groups`](mod@groups) | decides which concurrent values read as one, and which win |
//! | [`shown`] | reads the winners as JSON |
//! | [`view`] | reads the winners together with their rivals, for an edit or for the list of conflicts |
//!
//! Concurrent values *unite* if they read as one. For example, if A sets a field to `{"a": 1}` and B sets it to
//! `{"b": 2}`, it reads as `{"a": 1, "b": 2}`.
//!
//! Of values that do not unite, one wins. A *rival* is a value that is neither shown nor overwritten: it has lost, or
//! it holds a stranded write. A read reports a field or element with a rival as a conflict.
//!
//! A *view* is the document as JSON in which each part remembers where it is stored, and which rivals it has. An edit
//! changes a view, and never the tree itself.

mod groups;
mod shown;
mod view;

pub(crate) use self::groups::{are_interchangeable, groups};
pub(crate) use self::shown::{Equality, Shown};
pub(crate) use self::view::{
    Array, Content, Element, ElementOrigin, Field, Item, Object, Peek, Piece, Rival, StoredElement, ViewReader,
};

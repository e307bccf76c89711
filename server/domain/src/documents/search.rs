//! The query language of lists and feeds: the parameters `where`, `order` and `fields`.
//!
//! `docs/develop/queries.md` defines it. This module parses and evaluates it, and reads nothing from the store.
//!
//! | Module | Job |
//! |---|---|
//! | `syntax` | field paths, literals, and errors that point at their place |
//! | `scalar` | how values compare |
//! | `filter`, `filter_set` | `where`; which of many filters a document matches |
//! | `attribute` | a field, `key()` or `modified()` |
//! | `order` | `order`, and the cursor of an ordered list |
//! | `projection` | `fields` |
//! | `outline` | the fields that a query names, and the parts that look mistyped |
//! | `index` | finds or counts the keys that match a `where`, and those that come first in an `order` |

mod attribute;
mod filter;
mod filter_set;
mod index;
mod order;
mod outline;
mod projection;
mod scalar;
mod syntax;
#[cfg(test)]
mod tests;

pub(crate) use self::attribute::Subject;
pub(crate) use self::filter::Filter;
pub(crate) use self::filter_set::FilterSet;
pub use self::index::IndexedField;
pub(crate) use self::index::{Candidates, Counted, Index, Leading, LeadingQuery};
pub(crate) use self::order::{SortKey, SortOrder};
pub use self::outline::Outline;
pub(crate) use self::projection::Projection;
pub use self::syntax::SyntaxError;

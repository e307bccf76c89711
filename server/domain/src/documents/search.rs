//! The query language of lists and feeds: the parameters `where`, `order` and `fields`.
//!
//! `docs/queries.md` defines it. This module parses and evaluates it, and reads nothing from the store.
//!
//! | Module | Job |
//! |---|---|
//! | `syntax` | field paths, literals, and errors that point at their place |
//! | `scalar` | how values compare |
//! | `filter` | `where` |
//! | `order` | `order`, and the cursor of an ordered list |
//! | `projection` | `fields` |
//! | `index` | finds the keys that may match a `where`, or come first in an `order` |

mod filter;
mod index;
mod order;
mod projection;
mod scalar;
mod syntax;
#[cfg(test)]
mod tests;

pub(crate) use self::filter::Filter;
pub use self::index::IndexedField;
pub(crate) use self::index::{Candidates, Index, Leading};
pub(crate) use self::order::{SortKey, SortOrder};
pub(crate) use self::projection::Projection;
pub use self::syntax::SyntaxError;

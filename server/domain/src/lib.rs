//! Accounts, documents, leaves, templates and spaces: typed records on top of replicated documents.
//!
//! A *record* is a document in a system collection, such as a user, a token or a space. The crate has six layers,
//! listed here from the lowest. A module imports only lower modules, and `tests/repository/tidy.rs` has their exact
//! order.
//!
//! | Layer | Modules | Job |
//! |---|---|---|
//! | records | `clock`, `records`, `audit`, `elapsed` | stores and follows records of any kind; it knows no users |
//! | accounts | `accounts` | callers, rights, and the `Directory`, which is the in-memory index of records |
//! | documents | `collections`, `documents` | the documents of applications |
//! | operation | `coordinator`, `leaves`, `backup`, `certificates` | shared tasks, and copies of the store |
//! | spaces | `templates`, `spaces` | development containers, and the templates that describe them |
//! | assembly | `registry`, `service`, `wiring`, `compat` | lists all kinds, builds the parts, keeps released names |
//!
//! The first four layers are the store, and you can read them without the spaces. They know only the names of the
//! spaces' collections, their permissions and their quotas. Where the spaces take part in a lower layer's work, that
//! layer defines a type for it, and the assembly passes it in:
//!
//! | Type | What the spaces provide |
//! |---|---|
//! | `Kind` | their system collections |
//! | `FeatureIndex` | the indexes of templates and of spaces, which the `Directory` carries |
//! | `FeatureRecords` | the templates and variables that a leaf may hold |
//! | `StarterRecord` | the example template of a new installation |
//!
//! Some released paths re-export a name of a higher layer, such as `accounts::Accounts` and `records::kind`. Code in
//! this crate imports such a name from the module that defines it. One call does go upwards: the released
//! `Caller::may_read` takes no list of kinds, so `registry` implements it.

#![deny(missing_docs)]

pub mod accounts;
mod audit;
pub mod backup;
pub mod certificates;
mod clock;
pub mod collections;
mod compat;
pub mod coordinator;
mod defects;
pub mod documents;
pub mod durations;
mod elapsed;
pub mod excerpt;
#[cfg(test)]
mod fixture;
pub mod leaves;
#[doc(hidden)]
pub mod marks;
pub mod records;
mod registry;
mod service;
pub mod spaces;
pub mod templates;
mod unicode;
mod wiring;

#[doc(hidden)]
pub use self::defects::GrantDefect;
pub use knot_records::{nearest, zones};

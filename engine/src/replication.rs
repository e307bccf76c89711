//! Replicates documents to every server of their scope.
//!
//! The stored log of changes is the source of truth. An in-memory [`index`] holds each document's heads; logs and
//! content load on demand ([`open`]). The index changes only when a [`batch`] is durable, so no peer or client sees a
//! change that a crash could undo.
//!
//! Push and repair live in [`crate::engine`]. Repair compares the sums in [`tree`], and [`serve`] answers its requests.
//!
//! To bound history, [`rounds`] find the changes that all members hold. After [`expiry`], [`trim`] replaces them with a
//! [`base`] and [`purge`] removes tombstones. A node [`rebuild`]s an outdated or [`damage`]d log. It [`replay`]s the
//! edits that no longer fit, or keeps them as [`unplaced`]. The [`scrub`] checks snapshots and the cache against the log.

pub(crate) mod actors;
mod admit;
pub mod archive;
pub(crate) mod base;
pub(crate) mod batch;
mod causal;
mod compaction;
mod content;
mod damage;
mod edit;
mod expiry;
pub(crate) mod export;
mod history;
pub(crate) mod index;
mod job;
mod late;
pub(crate) mod leaf;
mod maintenance;
mod missing;
mod open;
pub(crate) mod orphans;
mod purge;
mod rebuild;
pub(crate) mod records;
pub(crate) mod replay;
mod replica;
mod retained;
mod review;
pub(crate) mod rounds;
mod scrub;
pub(crate) mod serve;
mod stored;
mod timeline;
pub(crate) mod tree;
mod trim;
mod unplaced;
mod version;

pub use self::job::{Job, Verdict};
pub(crate) use self::open::Origin;
pub use self::records::{Corrupt, Recovered};
pub(crate) use self::replica::{Author, DurableEdit, Effect, Replica, Ticket};
pub(crate) use self::retained::Newcomer;
pub use self::tree::Sum;

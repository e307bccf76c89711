//! Tasks that one server runs for the cluster or a zone.
//!
//! A task runs on the live server with the lowest id among those that offer it. There is no election or lease, so a
//! partition has a coordinator on each side and every task must be idempotent.

pub(crate) mod offer;
pub(crate) mod run;
pub(crate) mod schedule;
pub(crate) mod status;

pub use self::run::{Run, TASKS};
pub use self::schedule::Task;
pub use self::status::{Coordination, TaskStatus};
pub use crate::wiring::coordinate;

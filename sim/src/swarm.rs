//! The swarm: whole servers and leaves, under workloads, request options and faults that each seed draws anew.
//!
//! A feature that is always on hides bugs in others, so each seed switches on a random subset (Groce et al., "Swarm
//! Testing", 2012).
//!
//! ```text
//! seed --draw--> scenario --clients--> history --checkers--> verdicts
//! ```
//!
//! | Module | Job | Uses |
//! |---|---|---|
//! | [`scenario`] | the input of a run, and its file | |
//! | [`draw`] | turns a seed into a scenario | scenario |
//! | [`history`] | what clients and operators have seen | scenario |
//! | [`site`] | what a level provides: connections, machines, backups | history |
//! | [`clients`] | carries out the steps over HTTP, and judges nothing | scenario, history, site |
//! | [`checkers`] | one for each promise; they read only the history | scenario, history |
//! | [`features`] | which features have met | scenario, history |
//! | [`timeline`] | the log and the page | scenario, history |
//! | [`outcome`] | joins these into a report | all but draw, site and clients |

pub(crate) mod checkers;
pub(crate) mod clients;
pub(crate) mod draw;
pub(crate) mod features;
pub(crate) mod history;
pub(crate) mod outcome;
pub(crate) mod scenario;
pub(crate) mod site;
pub(crate) mod timeline;

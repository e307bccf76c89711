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
//! | [`clients`] | carries out the steps over HTTP, and judges nothing | scenario, history |
//! | [`checkers`] | one for each promise; they read only the history | scenario, history |
//! | [`features`] | which features have met | scenario, history |
//! | [`timeline`] | the log and the page | scenario, history |
//! | [`outcome`] | joins these into a report | all but draw and clients |
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | machine | a server or a leaf; `node` is its index in the scenario |
//! | plain scenario | one without the table `[swarm]`; its `operations` are one more workload |
//! | step | one request of a client, or one action of the operator |
//! | mark | the number of an edit, which the edit [leaves in its document](history::marks) |
//! | attempt | one request for an edit; a retry is another attempt with the same mark |
//! | listed edit | an edit that is not in its document, but that a server lists as unplaced or a leaf as refused |
//! | loss | an interval whose writes a machine may have lost with its disk |
//! | promise | a guarantee of the manual, which one checker tests |
//! | excuse | an exception to a promise that the manual allows, such as a lost disk |
//!
//! Each workload is named for its documents: ledgers, jobs, boards, leases, notes and shelves. The constants of
//! [`scenario`] describe them, and the workloads of logins, accounts and spaces.

#![cfg_attr(
    not(feature = "l2"),
    expect(dead_code, unused_imports, unreachable_pub, reason = "level 3 alone runs only plain scenarios")
)]

pub(crate) mod checkers;
pub(crate) mod clients;
pub(crate) mod draw;
pub(crate) mod features;
pub(crate) mod history;
pub(crate) mod outcome;
pub(crate) mod scenario;
pub(crate) mod timeline;

//! What surrounds an engine in a run: its machine, the network, its clients and unusual peers.
//!
//! The engine does no I/O, so the simulator supplies a model of everything that it talks to. Each model owns its state,
//! and takes its randomness from the seed. A level connects the models and advances the time.
//!
//! | Modules | Job |
//! |---|---|
//! | [`node`], [`disk`] | a machine with its clock, and a disk that loses unsynced data |
//! | [`network`], [`wire`] | datagrams and streams on faulty links, and the names of their frames |
//! | [`workload`], [`edits`] | what the clients write |
//! | [`hostile`], [`later`] | what a malicious member and a later release send |
//! | [`triggers`] | faults that wait for a coverage mark |
//! | [`ledger`], [`tap`] | what the clients wrote and what the disks hold, recorded independently of the engine |

pub(crate) mod disk;
pub(crate) mod edits;
pub(crate) mod hostile;
pub(crate) mod later;
pub(crate) mod ledger;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod tap;
pub(crate) mod triggers;
pub(crate) mod wire;
pub(crate) mod workload;

//! Servers among their peers: replication, membership, transports and their security.

mod circuits;
mod evict;
mod hostile;
mod keys;
mod mangled;
mod members;
mod netcheck;
mod recording;
mod replication;
mod supervision;
mod wss;

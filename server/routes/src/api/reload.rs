//! Asks the process to reload its configuration.

use tokio::sync::{mpsc, oneshot};

/// Requests a configuration reload.
pub type Reload = mpsc::Sender<oneshot::Sender<Result<Reloaded, String>>>;

/// How much of a reload took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reloaded {
    /// The running server now matches the configuration.
    Whole,
    /// Only the cluster keys were applied. The other changes need a restart.
    Keys,
}

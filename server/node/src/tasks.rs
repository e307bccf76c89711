//! Watches the tasks that run beside a node.

use tokio::task::{JoinError, JoinSet};

/// Waits until one of `tasks` panics. A task may also finish.
///
/// The caller stops the node. Restarting only the task would reuse state that the panic may have left inconsistent.
#[doc(hidden)]
pub async fn first_panic(tasks: &mut JoinSet<()>) -> JoinError {
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended
            && error.is_panic()
        {
            return error;
        }
    }
    std::future::pending().await
}

//! Stops a server: in order after a request, and at once after a panic.

use std::time::Duration;

use knot_node::Stop;
use knot_node::handle::Handle;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle, JoinSet};

use super::RunError;

/// Waits until one of `tasks` panics. A task may also finish.
///
/// The caller stops the server. Restarting only the task would reuse state that the panic may have left inconsistent.
pub(crate) async fn first_panic(tasks: &mut JoinSet<()>) -> RunError {
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended
            && error.is_panic()
        {
            return RunError::Panicked(error.to_string());
        }
    }
    std::future::pending().await
}

/// Waits for shutdown, then gives load balancers time to notice.
pub(super) async fn drain(mut shutdown: watch::Receiver<bool>, handle: Handle, delay: Duration) {
    // A dropped sender also means shutdown.
    let _ = shutdown.wait_for(|stop| *stop).await;
    if !delay.is_zero() {
        tracing::info!(?delay, "draining: /readyz fails, and requests are still served");
        handle.drain();
        tokio::time::sleep(delay).await;
    }
}

/// Waits for `shutdown` or the end of the driver, and then stops the HTTP server before the driver.
///
/// `stop_http` ends the task `http`, and `stop_node` ends the task `node_task`.
pub(super) async fn stop_in_order(
    shutdown: impl Future<Output = ()>,
    stop_http: watch::Sender<bool>,
    mut http: JoinHandle<()>,
    stop_node: watch::Sender<bool>,
    mut node_task: JoinHandle<Stop>,
) -> Result<Stop, RunError> {
    let panicked = |error: JoinError| RunError::Panicked(error.to_string());
    let stop = tokio::select! {
        biased;
        stop = &mut node_task => Some(stop.map_err(panicked)?),
        () = shutdown => None,
        ended = &mut http => return Err(RunError::Panicked(format!("the HTTP server ended: {ended:?}"))),
    };

    // Requests in flight still need the driver.
    stop_http.send_replace(true);
    http.await.map_err(panicked)?;
    stop_node.send_replace(true);
    match stop {
        Some(stop) => Ok(stop),
        None => node_task.await.map_err(panicked),
    }
}

//! Stops a server in order: first its traffic, then its HTTP server, and then its node.

use std::time::Duration;

use knot_node::Stop;
use knot_node::handle::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::RunError;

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
    let stop = tokio::select! {
        biased;
        stop = &mut node_task => Some(stop.map_err(RunError::from_panic)?),
        () = shutdown => None,
        ended = &mut http => return Err(RunError::Panicked(format!("the HTTP server ended: {ended:?}"))),
    };

    // Requests in flight still need the driver.
    stop_http.send_replace(true);
    http.await.map_err(RunError::from_panic)?;
    stop_node.send_replace(true);
    match stop {
        Some(stop) => Ok(stop),
        None => node_task.await.map_err(RunError::from_panic),
    }
}

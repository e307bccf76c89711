//! Tells a waiting operator that a check still runs.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

const FIRST_AFTER: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(10);

/// Runs `check`, and passes a line to `tell` after 2 s and then every 10 s.
pub async fn with_progress<T>(check: impl Future<Output = T>, mut tell: impl FnMut(&str)) -> T {
    let mut check = pin!(check);
    let started = Instant::now();
    let mut elapsed = FIRST_AFTER;

    loop {
        if let Ok(result) = timeout_at(started + elapsed, &mut check).await {
            return result;
        }
        tell(&format!("Still checking after {} s: waiting for probes to finish or time out", elapsed.as_secs()));
        elapsed += INTERVAL;
    }
}

//! Retries a read that the engine has refused because too many requests are waiting.

use std::time::Duration;

use knot_engine::ReadError;
use tokio::time::{Instant, sleep};

use super::Stopped;

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const WAIT_MAX: Duration = Duration::from_secs(5);

/// How long a read waits for a busy engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BusyWait {
    /// The read fails with [`ReadError::Busy`] after five seconds. Requests use this, because they may hold locks.
    Bounded,
    /// The read waits until the node stops. Background tasks use this, because they must not skip a document.
    Unbounded,
}

pub(super) async fn retry<T, F>(wait: BusyWait, mut read: impl FnMut() -> F) -> Result<Result<T, ReadError>, Stopped>
where
    F: Future<Output = Result<Result<T, ReadError>, Stopped>>,
{
    let began = Instant::now();
    loop {
        match read().await? {
            Err(ReadError::Busy) if wait == BusyWait::Unbounded || began.elapsed() < WAIT_MAX => {}
            answer => return Ok(answer),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_bounded_wait_gives_up() {
        for (wait, busy_for, expected) in [
            (BusyWait::Bounded, WAIT_MAX / 2, Ok(())),
            (BusyWait::Bounded, WAIT_MAX * 2, Err(ReadError::Busy)),
            (BusyWait::Unbounded, WAIT_MAX * 2, Ok(())),
        ] {
            let free_at = Instant::now() + busy_for;
            let read = || std::future::ready(Ok(if Instant::now() < free_at { Err(ReadError::Busy) } else { Ok(()) }));
            assert_eq!(retry(wait, read).await.unwrap(), expected);
        }
    }
}

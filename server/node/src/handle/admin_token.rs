//! Reloads `admin.token` without a restart.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use super::Handle;
use crate::storage::read_admin_token;

/// A token takes effect after two equal reads, because the first may see a partial write.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls the token file until dropped, and passes each new token to `handle`. Ignores a missing or empty file.
pub async fn follow_admin_token(handle: Handle, data_dir: PathBuf) {
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut last_read = None;
    let mut current = None;
    loop {
        ticks.tick().await;
        let data_dir = data_dir.clone();
        let read = tokio::task::spawn_blocking(move || read_admin_token(&data_dir)).await;
        let Ok(Ok(Some(token))) = read else { continue };

        let hash = blake3::hash(token.as_bytes());
        if last_read == Some(hash) && current != Some(hash) {
            if current.is_some() {
                tracing::info!("reloaded admin.token; the previous token is no longer valid");
            }
            current = Some(hash);
            handle.set_admin_token(hash);
        }
        last_read = Some(hash);
    }
}

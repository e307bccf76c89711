//! Remembers where this server's checks have just connected, since that can trip a firewall's limit on new connections.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use knot_netcheck::internal::Probed;
use tokio::time::Instant;

/// `ufw limit` counts connections for 30 s.
const COUNTED_FOR: Duration = Duration::from_secs(35);
const ADDRESSES_MAX: usize = 1_024;

/// When each address was last probed, in a series of probes that has begun with a working one.
#[derive(Default)]
pub(crate) struct RecentProbes(Mutex<HashMap<SocketAddr, Instant>>);

impl RecentProbes {
    /// Tells a finished probe whether it follows such a series.
    pub(super) fn record(&self, probed: &mut Probed) {
        let Some(attempt) = probed.seen.attempts.last() else { return };
        let address = attempt.address;
        let has_connected = attempt.error.is_none();

        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|_, at| at.elapsed() < COUNTED_FOR);
        let is_in_series = recent.contains_key(&address);
        if is_in_series && !has_connected {
            probed.note_own_connections();
        }

        // A rejected attempt counts against the limit too.
        if is_in_series || (has_connected && recent.len() < ADDRESSES_MAX) {
            recent.insert(address, Instant::now());
        }
    }
}

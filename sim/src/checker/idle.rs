//! Traffic budgets for an idle cluster, in bytes per server and second.

use std::time::Duration;

use super::{Context, Invariant};

/// The wait between settling and measuring.
pub const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The measurement window.
pub const IDLE_FOR: Duration = Duration::from_secs(10);
/// The wait without a full mesh, where unused streams close after a minute.
pub(crate) const IDLE_AFTER_LARGE: Duration = Duration::from_secs(90);
/// The window for large clusters, which probe unevenly and contact a seed once a minute.
pub(crate) const IDLE_FOR_LARGE: Duration = Duration::from_secs(60);
/// Minimum datagram bytes per second: a server with peers keeps probing.
pub const IDLE_DATAGRAM_BYTES_MIN: u64 = 40;
/// Maximum datagram bytes per second, at any cluster size.
pub const IDLE_DATAGRAM_BYTES_MAX: u64 = 300;
/// Extra bytes per second for pinging failed members.
pub const KNOCKS_BYTES_MAX: u64 = 200;
/// Maximum frame bytes per second.
pub const IDLE_FRAME_BYTES_MAX: u64 = 300;

/// What one server has sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sent {
    pub(crate) datagram_bytes: u64,
    pub(crate) frame_bytes: u64,
    pub(crate) repairs: u64,
}

impl Sent {
    /// The traffic since an earlier sample.
    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            datagram_bytes: self.datagram_bytes - before.datagram_bytes,
            frame_bytes: self.frame_bytes - before.frame_bytes,
            repairs: self.repairs - before.repairs,
        }
    }
}

/// The conditions under which idle traffic was measured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdleWindow {
    pub(crate) length: Duration,
    pub(crate) running_servers: usize,
    pub(crate) has_failed_members: bool,
}

/// Checks that a server has sent enough to probe its peers, and no more than its budget.
pub(crate) fn check_idle(cx: &mut Context<'_>, node: usize, sent: Sent, window: IdleWindow) {
    let seconds = window.length.as_secs();
    let datagrams = sent.datagram_bytes / seconds;
    let frames = sent.frame_bytes / seconds;

    if window.running_servers > 1 && datagrams < IDLE_DATAGRAM_BYTES_MIN {
        cx.report(Invariant::HeardInTime, node, || {
            format!("sends {datagrams} B/s of datagrams, too little for probing")
        });
    }

    let datagrams_max = IDLE_DATAGRAM_BYTES_MAX + if window.has_failed_members { KNOCKS_BYTES_MAX } else { 0 };
    if datagrams > datagrams_max || frames > IDLE_FRAME_BYTES_MAX || sent.repairs > 0 {
        let repairs = sent.repairs;
        cx.report(Invariant::Idle, node, || {
            format!("sends {datagrams} B/s of datagrams and {frames} B/s of frames, and began {repairs} repairs")
        });
    }
}

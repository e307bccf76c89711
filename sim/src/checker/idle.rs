//! Traffic budgets for an idle cluster, in bytes per server and second.

use std::time::Duration;

use super::{Context, Invariant};

/// The wait between settling and measuring.
pub const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The measurement window.
pub const IDLE_FOR: Duration = Duration::from_secs(10);
/// Without a full mesh, unused streams close after a minute.
pub(crate) const IDLE_AFTER_LARGE: Duration = Duration::from_secs(90);
/// Large clusters probe unevenly and contact a seed once a minute.
pub(crate) const IDLE_FOR_LARGE: Duration = Duration::from_secs(60);
/// Minimum datagram bytes per second: a server with peers keeps probing.
pub const IDLE_DATAGRAM_BYTES_MIN: u64 = 40;
/// Maximum datagram bytes per second, at any cluster size.
pub const IDLE_DATAGRAM_BYTES_MAX: u64 = 300;
/// Extra bytes per second for pinging failed members.
pub const KNOCKS_BYTES_MAX: u64 = 200;
/// Maximum frame bytes per second.
pub const IDLE_FRAME_BYTES_MAX: u64 = 300;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sent {
    pub(crate) datagram_bytes: u64,
    pub(crate) frame_bytes: u64,
    pub(crate) repairs: u64,
}

impl Sent {
    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            datagram_bytes: self.datagram_bytes - before.datagram_bytes,
            frame_bytes: self.frame_bytes - before.frame_bytes,
            repairs: self.repairs - before.repairs,
        }
    }
}

pub(crate) fn check_idle(
    cx: &mut Context<'_>,
    node: usize,
    sent: Sent,
    lasting: Duration,
    (some_failed, active): (bool, usize),
) {
    let seconds = lasting.as_secs();
    let (datagrams, frames) = (sent.datagram_bytes / seconds, sent.frame_bytes / seconds);
    let datagrams_max = IDLE_DATAGRAM_BYTES_MAX + if some_failed { KNOCKS_BYTES_MAX } else { 0 };
    if active > 1 && datagrams < IDLE_DATAGRAM_BYTES_MIN {
        cx.report(Invariant::HeardInTime, node, || {
            format!("sends {datagrams} B/s of datagrams, too little for probing")
        });
    }
    if datagrams > datagrams_max || frames > IDLE_FRAME_BYTES_MAX || sent.repairs > 0 {
        let repairs = sent.repairs;
        cx.report(Invariant::Idle, node, || {
            format!("sends {datagrams} B/s of datagrams and {frames} B/s of frames, and began {repairs} repairs")
        });
    }
}

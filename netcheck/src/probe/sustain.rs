//! The sustained transfer that a healthy verdict needs, and the bandwidth test.
//!
//! A slow link and a frozen connection both let a large message time out. The transfer therefore begins with small
//! messages, and doubles them only while they are fast. A slow link then keeps answering, and a frozen one stops.
//!
//! The results go into the probe: measurements into `seen`, and the details of a failure into `clues`.

use std::time::Duration;

use tokio::time::Instant;

use super::Probe;
use crate::clues::Stop;
use crate::observation::{Cut, micros};
use crate::wire::Channel;

/// How much a healthy path must carry in each direction.
#[doc(hidden)]
pub const SUSTAINED_BYTES: u64 = 128 << 10;
/// How much a thorough check carries. A responder answers 256 requests on one stream. These messages share them
/// with the *hold*, the later test of how long the stream stays open.
const THOROUGH_BYTES: u64 = 1 << 20;
const MESSAGE_BYTES_MIN: u16 = 2 << 10;
const MESSAGE_BYTES_MAX: u16 = 16 << 10;
/// The message size doubles after an exchange that took less than this.
const FAST: Duration = Duration::from_millis(500);
/// The time limit of the transfer, without the round trips. A link that needs longer is far below the limit for
/// bandwidth.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(8);
/// After this time, a thorough check is content with [`SUSTAINED_BYTES`].
const THOROUGH_TIME_MAX: Duration = Duration::from_secs(5);
const BANDWIDTH_BYTES: u16 = 32 << 10;

impl Probe<'_> {
    /// Runs the sustained transfer, and then the bandwidth test if it is needed. Returns `None` if the channel broke.
    pub(super) async fn sustain(&mut self, channel: &mut Channel) -> Option<()> {
        let started = Instant::now();
        let mut transfer_time = Duration::ZERO;
        let mut carried = 0;
        let mut bytes = MESSAGE_BYTES_MIN;

        while self.needs_more_bytes(carried, started) {
            let took = self.carry(channel, bytes, bytes).await?;
            carried += u64::from(bytes);
            transfer_time += took;

            if transfer_time > TRANSFER_TIME_MAX && carried < SUSTAINED_BYTES {
                // The link is too slow to finish. The time covers both directions, so the bytes count twice.
                self.seen.bytes_per_s = Some(rate(2 * carried, transfer_time));
                self.seen.is_incomplete = true;
                return Some(());
            }
            if took < FAST {
                bytes = MESSAGE_BYTES_MAX.min(bytes * 2);
            }
        }

        if self.prober.thorough || rate(carried, transfer_time) < self.prober.limits.bytes_per_s {
            self.seen.bytes_per_s = Some(self.measure_upload_rate(channel).await?);
        }
        Some(())
    }

    fn needs_more_bytes(&self, carried: u64, started: Instant) -> bool {
        if carried < SUSTAINED_BYTES {
            return true;
        }
        self.prober.thorough && carried < THOROUGH_BYTES && started.elapsed() < THOROUGH_TIME_MAX
    }

    /// Times three uploads, and returns bytes per second.
    async fn measure_upload_rate(&mut self, channel: &mut Channel) -> Option<u64> {
        let mut times = [Duration::ZERO; 3];
        for time in &mut times {
            *time = self.carry(channel, BANDWIDTH_BYTES, 0).await?;
        }

        // The median counts, since a busy CPU can delay any one round.
        times.sort_unstable();
        Some(rate(BANDWIDTH_BYTES.into(), times[1]))
    }

    /// Sends `bytes` and receives `reply_bytes`. Returns the time beyond one round trip, or records the failure.
    async fn carry(&mut self, channel: &mut Channel, bytes: u16, reply_bytes: u16) -> Option<Duration> {
        let after_bytes = channel.carried_bytes();
        match self.exchange(channel, bytes, reply_bytes).await {
            Ok(took) => Some(took),
            Err(how) => {
                self.clues.stop = Some(Stop { after_bytes, how });
                // `after_s` counts from the start of the hold, which has not begun.
                self.seen.cut = Some(Cut { after_s: 0, when_idle: false });
                None
            }
        }
    }
}

/// Computes bytes per second. A time below one millisecond counts as one.
fn rate(bytes: u64, time: Duration) -> u64 {
    bytes * 1_000_000 / u64::from(micros(time).max(1_000))
}

//! Asks a member that is out of sync whether the data that it is sent gets stored in time.
//!
//! A busy stream proves nothing: the member's disk may be full, or the link slower than the writes. A *pulse* is a
//! frame that queues behind the data, and that the member answers at once with the state of its disk.
//!
//! ```text
//! question  68 | 0
//! answer    68 | 1 | disk is full u8 | waits for its cap u8, since 0.1.2
//! arriving  68 | 2, since 0.1.2
//! ```
//!
//! Each stream begins with a question. An earlier release skips it, and is then asked no more on that stream.
//!
//! The *cap* is the configured limit on catch-up traffic. A member that waits for it is slow on purpose.

use std::time::Duration;

use bytes::Bytes;

const FRAME_KIND: u8 = 68;
pub(super) const QUESTION: Bytes = Bytes::from_static(&[FRAME_KIND, 0]);
/// Sent unasked while a large frame arrives. Its sender cannot tell a slow link from a dead one.
pub(super) const ARRIVING: Bytes = Bytes::from_static(&[FRAME_KIND, 2]);
/// An answer that takes this long shows a backlog: data waits too long in the stream.
const BACKLOG_MAX: Duration = Duration::from_secs(20);
/// A member has recovered once it stays in sync for this long. One match is not enough, because roots that have waited
/// in a backlog are old.
const IN_SYNC_MIN: Duration = Duration::from_secs(5);
/// A server retries a full disk, so single answers in between can say that it has room.
const DISK_FULL_FOR: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Question,
    Answer { is_disk_full: bool, waits_for_cap: bool },
    Arriving,
}

/// One member's answers. Its clocks run only while the member is alive.
#[derive(Debug, Default)]
pub(super) struct Pulse {
    has_answered: bool,
    is_stream_new: bool,
    in_sync_for: Duration,
    /// The age of the open question.
    waiting_for: Option<Duration>,
    /// How long the latest answer took.
    delay: Duration,
    /// What is left of [`DISK_FULL_FOR`].
    disk_full_for: Duration,
}

impl Frame {
    pub(super) fn decode(frame: &[u8]) -> Option<Self> {
        match frame {
            [FRAME_KIND, 0, ..] => Some(Self::Question),
            [FRAME_KIND, 1, is_disk_full, rest @ ..] => {
                Some(Self::Answer { is_disk_full: *is_disk_full != 0, waits_for_cap: rest.first() == Some(&1) })
            }
            [FRAME_KIND, 2, ..] => Some(Self::Arriving),
            _ => None,
        }
    }
}

pub(super) fn answer(is_disk_full: bool, waits_for_cap: bool) -> Bytes {
    Bytes::copy_from_slice(&[FRAME_KIND, 1, u8::from(is_disk_full), u8::from(waits_for_cap)])
}

impl Pulse {
    /// A question on the previous stream gets no answer.
    pub(super) fn handle_new_stream(&mut self) {
        self.is_stream_new = true;
        self.waiting_for = None;
    }

    /// Returns whether to send a [`QUESTION`].
    pub(super) fn handle_tick(&mut self, is_in_sync: bool, elapsed: Duration) -> bool {
        self.in_sync_for = if is_in_sync { self.in_sync_for + elapsed } else { Duration::ZERO };
        let has_recovered = self.in_sync_for >= IN_SYNC_MIN;
        if has_recovered {
            self.delay = Duration::ZERO;
            self.disk_full_for = Duration::ZERO;
        }

        // Only one question is open at a time.
        if let Some(waited) = &mut self.waiting_for {
            *waited = if has_recovered { Duration::ZERO } else { *waited + elapsed };
            return false;
        }

        self.disk_full_for = self.disk_full_for.saturating_sub(elapsed);
        let is_due = std::mem::take(&mut self.is_stream_new) || !is_in_sync;
        self.waiting_for = is_due.then_some(Duration::ZERO);
        is_due
    }

    pub(super) fn handle_answer(&mut self, is_disk_full: bool) {
        let Some(waited) = self.waiting_for.take() else { return };
        self.has_answered = true;
        self.delay = waited;
        if is_disk_full {
            self.disk_full_for = DISK_FULL_FOR;
        }
    }

    /// Whether the member has ever answered, which an earlier release does not.
    pub(super) fn has_answered(&self) -> bool {
        self.has_answered
    }

    pub(super) fn is_disk_full(&self) -> bool {
        !self.disk_full_for.is_zero()
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_answered && self.delay.max(self.waiting_for.unwrap_or_default()) >= BACKLOG_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of questions.
    fn pass(pulse: &mut Pulse, is_in_sync: bool, seconds: usize) -> usize {
        (0..seconds).filter(|_| pulse.handle_tick(is_in_sync, Duration::from_secs(1))).count()
    }

    #[test]
    fn late_answers_are_a_backlog_until_one_is_in_time() {
        let mut pulse = Pulse::default();
        pulse.handle_new_stream();
        assert_eq!(pass(&mut pulse, true, 1), 1);
        pulse.handle_answer(false);
        assert_eq!(pass(&mut pulse, true, 60), 0, "a member that is in sync costs no traffic");
        assert_eq!((pass(&mut pulse, false, 20), pulse.has_backlog()), (1, false));
        assert_eq!((pass(&mut pulse, false, 1), pulse.has_backlog()), (0, true));
        assert_eq!((pass(&mut pulse, true, 1), pulse.has_backlog()), (0, true), "an old root has matched");
        pulse.handle_answer(false);
        assert_eq!((pass(&mut pulse, false, 5), pulse.has_backlog()), (1, true));
        pulse.handle_answer(false);
        assert!(!pulse.has_backlog());
    }

    #[test]
    fn the_silence_of_an_earlier_release_is_no_backlog() {
        let mut pulse = Pulse::default();
        pulse.handle_new_stream();
        assert_eq!((pass(&mut pulse, false, 600), pulse.has_backlog()), (1, false));
    }
}

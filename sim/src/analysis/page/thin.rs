//! Samples events to keep a page small.
//!
//! The end of the run, which contains any violation, is kept whole, and so is the time around the write that it names.
//! Other messages are sampled, with replication favoured over membership.

use std::ops::Range;
use std::time::Duration;

use knot_engine::Instant;
use serde::Serialize;

use crate::results::recording::{Fate, Message};

/// Candidate lengths of the unsampled end; the longest that fits is used.
const TAILS: [Duration; 8] = [
    Duration::from_secs(60),
    Duration::from_secs(30),
    Duration::from_secs(15),
    Duration::from_secs(8),
    Duration::from_secs(4),
    Duration::from_secs(2),
    Duration::from_secs(1),
    Duration::from_millis(250),
];

/// How long before and after the write of a violation all messages are kept. The script shows as much at first.
const AROUND_US: u64 = 1_000_000;

/// The sampling step stops doubling once it has reached this length.
const STEP_LIMIT_US: u64 = 60_000_000;

/// How the messages of a page were sampled.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct SamplingRule {
    /// The number of messages in the run.
    pub(super) sent: usize,
    /// The number of messages on the page.
    pub(super) drawn: usize,
    /// Sampling stops at this time, in microseconds.
    pub(super) all_from: u64,
    /// No message in this earlier time is left out either.
    pub(super) around: Option<Range<u64>>,
    /// One in this many replication messages is kept.
    pub(super) documents: usize,
    /// One in this many other messages is kept.
    pub(super) rest: usize,
}

/// Keeps about `most` of the messages, which must be sorted by the time of sending.
pub(super) fn messages(
    messages: &[Message],
    most: usize,
    write_at: Option<Instant>,
    end: Instant,
) -> (Vec<Message>, SamplingRule) {
    // The time around the write gets up to a third of the budget.
    let count_in = |time: &Range<u64>| count_since(messages, time.start) - count_since(messages, time.end);
    let around = write_at.map(|at| at.as_micros().saturating_sub(AROUND_US)..at.as_micros() + AROUND_US);
    let around = around.filter(|time| messages.len() > most && count_in(time) <= most / 3);
    let rule = rule(messages, most - around.as_ref().map_or(0, count_in), end);

    let mut documents_seen: usize = 0;
    let mut rest_seen: usize = 0;
    let mut drawn = Vec::new();
    for message in messages {
        let sent_us = message.sent.as_micros();
        let is_kept = if sent_us >= rule.all_from || around.as_ref().is_some_and(|time| time.contains(&sent_us)) {
            true
        } else if is_about_documents(message) {
            documents_seen += 1;
            documents_seen.is_multiple_of(rule.documents)
        } else {
            rest_seen += 1;
            rest_seen.is_multiple_of(rule.rest)
        };
        if is_kept {
            drawn.push(*message);
        }
    }

    let rule = SamplingRule { drawn: drawn.len(), around, ..rule };
    (drawn, rule)
}

/// Chooses how to reduce `messages` to about `most`.
fn rule(messages: &[Message], most: usize, end: Instant) -> SamplingRule {
    let sent = messages.len();
    if sent <= most {
        return SamplingRule { sent, drawn: sent, all_from: 0, around: None, documents: 1, rest: 1 };
    }

    // The unsampled end gets up to half of the budget.
    let all_from = tail_start_us(messages, most / 2, end);
    let tail_count = count_since(messages, all_from);
    let earlier = &messages[..sent - tail_count];
    let room = most.saturating_sub(tail_count);

    // Replication gets up to two thirds of the remainder, and the other messages what it leaves.
    let about_documents = earlier.iter().filter(|message| is_about_documents(message)).count();
    let documents = sampling_interval(about_documents, room * 2 / 3);
    let room_left = room.saturating_sub(about_documents / documents);
    let rest = sampling_interval(earlier.len() - about_documents, room_left);
    SamplingRule { sent, drawn: 0, all_from, around: None, documents, rest }
}

/// The start of the longest of the [`TAILS`] that has at most `most` messages, or `end` if none is short enough.
fn tail_start_us(messages: &[Message], most: usize, end: Instant) -> u64 {
    for tail in TAILS {
        let start_us = end.as_micros().saturating_sub(u64::try_from(tail.as_micros()).unwrap_or(u64::MAX));
        if count_since(messages, start_us) <= most {
            return start_us;
        }
    }
    end.as_micros()
}

fn count_since(messages: &[Message], start_us: u64) -> usize {
    messages.len() - messages.partition_point(|message| message.sent.as_micros() < start_us)
}

/// Returns an n such that every n-th of `count` messages fits into `room`.
fn sampling_interval(count: usize, room: usize) -> usize {
    count.div_ceil(room.max(1)).max(1)
}

fn is_about_documents(message: &Message) -> bool {
    message.kind.is_replication() || matches!(message.fate, Fate::StreamEnded(_))
}

/// The smallest time step at which [`kept_at`] keeps about `most` points.
pub(super) fn sampling_step_us<T>(series: &[&[(Instant, T)]], most: usize, all_from: u64) -> u64 {
    let count = |step: u64| -> usize {
        let kept = series.iter().map(|times| kept_at(times, step, all_from).len());
        kept.sum()
    };
    let mut step = 1;
    while count(step) > most && step < STEP_LIMIT_US {
        step = if step == 1 { 1_000 } else { step * 2 };
    }
    step
}

/// Indices of the last point in each step and of all points from `all_from` on.
pub(super) fn kept_at<T>(series: &[(Instant, T)], step: u64, all_from: u64) -> Vec<usize> {
    let mut kept = Vec::new();
    for (index, (time, _)) in series.iter().enumerate() {
        let at_us = time.as_micros();
        let is_last_in_step = series.get(index + 1).is_none_or(|(next, _)| next.as_micros() / step != at_us / step);
        if at_us >= all_from || is_last_in_step {
            kept.push(index);
        }
    }
    kept
}

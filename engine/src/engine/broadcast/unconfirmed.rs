//! Keeps the latest relays to each head, so that another head can take them over if this one turns out to have failed.
//!
//! The sender notices a failed head only by a [probe](super::heads), more than a second later. Repair would deliver the
//! relays of that time too, but only after several more seconds.

use std::collections::{BTreeMap, VecDeque};

use super::SpanSend;
use crate::identity::{NodeId, Span};

/// Beyond these limits for all heads together, further relays are left to repair.
const RELAYS_MAX: usize = 1_024;
const BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    /// The relays since each head's last acknowledged probe, oldest first.
    by_head: BTreeMap<NodeId, VecDeque<SpanSend>>,
    relays: usize,
    bytes: usize,
}

impl Unconfirmed {
    pub(super) fn push(&mut self, head: NodeId, send: SpanSend) {
        if self.relays < RELAYS_MAX && self.bytes + send.push.bytes <= BYTES_MAX {
            self.relays += 1;
            self.bytes += send.push.bytes;
            self.by_head.entry(head).or_default().push_back(send);
        }
    }

    pub(super) fn heads(&self) -> impl Iterator<Item = NodeId> {
        self.by_head.keys().copied()
    }

    /// The span of the latest relay to the head.
    pub(super) fn last_span(&self, head: NodeId) -> Option<Span> {
        Some(self.by_head.get(&head)?.back()?.to.span)
    }

    /// The head has acknowledged the relay `seq`, and so has passed on the earlier ones too.
    pub(super) fn confirm(&mut self, head: NodeId, seq: u64) {
        for send in self.take(head) {
            if send.push.seq > seq {
                self.push(head, send);
            }
        }
    }

    pub(super) fn take(&mut self, head: NodeId) -> VecDeque<SpanSend> {
        let sends = self.by_head.remove(&head).unwrap_or_default();
        self.relays -= sends.len();
        self.bytes -= sends.iter().map(|send| send.push.bytes).sum::<usize>();
        sends
    }
}

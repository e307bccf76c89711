//! Keeps the latest relays to each forwarder, so that another forwarder can take them over if this one turns out to
//! have failed.
//!
//! The sender notices a failed forwarder only by a [missed acknowledgement](super::forwarders), more than a second
//! later. Repair would deliver the relays of that time too, but only after several more seconds.

use std::collections::{BTreeMap, VecDeque};

use super::SpanSend;
use crate::identity::{NodeId, Span};

/// Beyond these limits for all forwarders together, further relays are left to repair.
const RELAYS_MAX: usize = 1_024;
const BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    /// The relays since each forwarder's last acknowledgement, oldest first.
    by_forwarder: BTreeMap<NodeId, VecDeque<SpanSend>>,
    relays: usize,
    bytes: usize,
}

impl Unconfirmed {
    pub(super) fn push(&mut self, forwarder: NodeId, send: SpanSend) {
        if self.relays < RELAYS_MAX && self.bytes + send.push.bytes <= BYTES_MAX {
            self.relays += 1;
            self.bytes += send.push.bytes;
            self.by_forwarder.entry(forwarder).or_default().push_back(send);
        }
    }

    pub(super) fn forwarders(&self) -> impl Iterator<Item = NodeId> {
        self.by_forwarder.keys().copied()
    }

    /// The span of the latest relay to the forwarder.
    pub(super) fn last_span(&self, forwarder: NodeId) -> Option<Span> {
        Some(self.by_forwarder.get(&forwarder)?.back()?.to.span)
    }

    /// The forwarder has acknowledged the relay `seq`, and so has passed on the earlier ones too.
    pub(super) fn confirm(&mut self, forwarder: NodeId, seq: u64) {
        for send in self.take(forwarder) {
            if send.push.seq > seq {
                self.push(forwarder, send);
            }
        }
    }

    pub(super) fn take(&mut self, forwarder: NodeId) -> VecDeque<SpanSend> {
        let sends = self.by_forwarder.remove(&forwarder).unwrap_or_default();
        self.relays -= sends.len();
        self.bytes -= sends.iter().map(|send| send.push.bytes).sum::<usize>();
        sends
    }
}

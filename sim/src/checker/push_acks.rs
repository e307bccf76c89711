//! A server acknowledges a push only when all its changes are durable.
//!
//! The acknowledgement is the frame `Held`. It is compared with the *tap*, the simulator's record of each disk.

use std::collections::BTreeMap;

use bytes::Bytes;
use knot_engine::wire::Frame;

use super::{Context, Facts, Invariant};
use crate::models::tap::ChangeNo;

/// The changes of unacknowledged pushes, by sender, receiver and sequence number.
#[derive(Debug, Default)]
pub(crate) struct PendingPushes(BTreeMap<(usize, usize, u64), Vec<Bytes>>);

impl PendingPushes {
    /// Inspects a frame. It remembers a push that asks for an acknowledgement, and checks an acknowledgement against
    /// its sender's disk.
    pub(crate) fn check_held(&mut self, cx: &mut Context<'_>, from: usize, to: usize, frame: &Bytes) {
        match Frame::decode(frame) {
            Ok(Some(Frame::Push { seq, ack: true, changes } | Frame::Relay { seq, ack: true, changes, .. })) => {
                let changes = changes.into_iter().flat_map(|document| document.changes).collect();
                self.0.insert((from, to, seq), changes);
            }
            Ok(Some(Frame::Held { seq })) => {
                let changes = self.0.remove(&(to, from, seq)).unwrap_or_default();
                let numbers = changes.iter().filter_map(|bytes| cx.facts.tap.number_of_bytes(bytes));
                let early = numbers.filter(|number| !holds(cx.facts, from, *number)).count();
                if early > 0 {
                    cx.report(Invariant::DurableBeforeAcknowledged, from, || {
                        format!("acknowledges to n{to} {early} changes that are not durable here")
                    });
                }
            }
            _ => {}
        }
    }
}

/// Whether the server may acknowledge a change. A push can arrive after the base or the purge that has replaced it.
fn holds(facts: &Facts, node: usize, number: ChangeNo) -> bool {
    if facts.tap.nodes[node].durable.contains(&number) {
        return true;
    }
    let Some(trimmed) = &facts.trimmed else { return false };
    trimmed.lasting.is_in_base(facts.machines.server_on(node), number) || trimmed.lasting.is_purged(number)
}

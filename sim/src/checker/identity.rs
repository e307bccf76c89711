//! An (actor, seq) pair identifies exactly one change.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Context, Invariant};
use crate::models::tap::ChangeNo;

#[derive(Debug, Default)]
pub(crate) struct Identity {
    /// The first change that any server stored with each actor and sequence number.
    first_changes: BTreeMap<(Bytes, u64), ChangeNo>,
}

impl Identity {
    /// Checks a change that a server stores. Forged changes reuse sequence numbers on purpose.
    pub(super) fn check_identity(&mut self, cx: &mut Context<'_>, node: usize, number: ChangeNo) {
        let change = cx.facts.tap.change(number);
        if change.is_forged {
            return;
        }

        let key = (change.actor.clone(), change.seq);
        let first = *self.first_changes.entry(key).or_insert(number);
        if first != number {
            let one = cx.facts.tap.change(first).hash;
            let other = change.hash;
            let seq = change.seq;
            cx.report(Invariant::ActorSeqUnique, node, || format!("seq {seq} names both {one} and {other}"));
        }
    }
}

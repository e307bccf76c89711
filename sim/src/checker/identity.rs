//! An (actor, seq) pair identifies exactly one change.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Context, Invariant};
use crate::models::tap::ChangeNo;

#[derive(Debug, Default)]
pub(crate) struct Identity {
    named: BTreeMap<(Bytes, u64), ChangeNo>,
}

impl Identity {
    pub(super) fn check_identity(&mut self, cx: &mut Context<'_>, node: usize, number: ChangeNo) {
        let change = cx.facts.tap.change(number);
        if change.is_forged {
            return;
        }
        let key = (change.actor.clone(), change.seq);
        let first = *self.named.entry(key).or_insert(number);
        if first != number {
            let (one, other) = (cx.facts.tap.change(first).hash, change.hash);
            let seq = change.seq;
            cx.report(Invariant::ActorSeqUnique, node, || format!("seq {seq} names both {one} and {other}"));
        }
    }
}

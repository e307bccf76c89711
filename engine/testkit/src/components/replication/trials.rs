//! Changes that have valid metadata but do not apply are quarantined while further changes arrive.

use std::collections::BTreeSet;

use bytes::Bytes;
use knot_engine::documents::{ChangeKind, Document, ModelDocument};
use knot_engine::wire::{DocumentChanges, Frame};
use knot_engine::{ChangeHash, Limits, ReadError};

use crate::Backend;
use crate::components::fixtures::{hash_of, note, value_of};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::forge::ForgedHistory;
use crate::node::{TestNode, ZONE};
use crate::rules::{Changes, breaks, condemned};

const DOCUMENTS: usize = 4;
const CHANGES: usize = 60;
/// The most I/O completions between two pushes.
const STEPS: usize = 5;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut server = TestNode::shuffled(draw, Limits::default());
    let peer = server.connect(ZONE);
    let me = server.peer_of(peer).node;
    let mut quarantined = 0;

    for number in 0..DOCUMENTS {
        let target = note(None, &format!("k{number}"));
        let mut history = ForgedHistory::new(Backend::Model, &target, me);
        let mut changes = Changes::new();
        let mut chunks = Vec::new();
        let mut fails: BTreeSet<ChangeHash> = BTreeSet::new();

        for seq in 0..CHANGES as u64 {
            let Some((chunk, applies)) = history.write_any(draw, Backend::Model, me) else { continue };
            let header = ModelDocument::header(&chunk).map_err(|why| format!("malformed change: {why}"))?;
            if header.kind == ChangeKind::Delete || breaks(&changes, &header).is_some() {
                continue;
            }

            if !applies {
                fails.insert(header.hash);
            }
            changes.insert(header.hash, header.clone());
            history.add(header, chunk.clone());
            chunks.push(chunk.clone());

            let document = DocumentChanges { document: target.clone(), changes: vec![chunk] };
            server.deliver(peer, &Frame::Push { seq, ack: false, changes: vec![document] });
            if draw.chance(500) {
                // A read starts a trial.
                let now = server.now;
                server.engine.read(&target, false, now);
            }
            for _ in 0..draw.index(STEPS) {
                server.step();
            }
        }
        server.settle();

        // A read shows exactly the changes that the reference rules accept.
        let condemned = condemned(&changes, |hash| fails.contains(hash));
        let is_accepted = |chunk: &&Bytes| !condemned.contains_key(&hash_of(chunk));
        let counted: Vec<Bytes> = chunks.iter().filter(is_accepted).cloned().collect();
        let read = server.read(&target);
        let expected = value_of(&target, &counted)?;
        let is_expected =
            if counted.is_empty() { matches!(read, Err(ReadError::Gone { .. })) } else { read == Ok(expected.clone()) };
        check!(is_expected, chunks.len(), counted.len(), expected, read)?;

        quarantined += condemned.len() as u64;
        let counted = server.engine.stats().quarantined;
        check!(counted == quarantined, quarantined, counted)?;
    }
    Ok(())
}

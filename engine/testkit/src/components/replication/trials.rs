//! Changes that have valid metadata but do not apply are quarantined while further changes arrive.
//!
//! A *trial* is the first application of a peer's change. A peer pushes forged changes one by one, while random reads
//! start trials and I/O completes in between. In the end, the value and the number of quarantined changes must match
//! the reference model in `rules`, which calls the changes that belong in quarantine *condemned*.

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
const DRAFTS_PER_DOCUMENT: usize = 60;
/// Fewer I/O operations than this complete between two pushes.
const STEPS_BOUND: usize = 5;
const READ_PER_MILLE: u64 = 500;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut server = TestNode::shuffled(draw, Limits::default());
    let peer = server.connect(ZONE);
    let peer_node = server.peer_of(peer).node;
    let mut quarantined = 0;

    for number in 0..DOCUMENTS {
        let target = note(None, &format!("k{number}"));
        let mut history = ForgedHistory::new(Backend::Model, &target, peer_node);
        let mut changes = Changes::new();
        let mut chunks = Vec::new();
        let mut inapplicable: BTreeSet<ChangeHash> = BTreeSet::new();

        for seq in 0..DRAFTS_PER_DOCUMENT as u64 {
            let Some((chunk, applies)) = history.write_any(draw, Backend::Model, peer_node) else { continue };
            let header = ModelDocument::header(&chunk).map_err(|why| format!("malformed change: {why}"))?;
            let has_invalid_metadata = || breaks(&changes, &header).is_some();
            if header.kind == ChangeKind::Delete || has_invalid_metadata() {
                continue;
            }

            if !applies {
                inapplicable.insert(header.hash);
            }
            changes.insert(header.hash, header.clone());
            history.add(header, chunk.clone());
            chunks.push(chunk.clone());

            let document = DocumentChanges { document: target.clone(), changes: vec![chunk] };
            server.deliver(peer, &Frame::Push { seq, ack: false, changes: vec![document] });
            if draw.chance(READ_PER_MILLE) {
                // A read starts a trial.
                let now = server.now;
                server.engine.read(&target, false, now);
            }
            for _ in 0..draw.index(STEPS_BOUND) {
                server.step();
            }
        }
        server.settle();

        // A read shows exactly the changes that the reference rules accept.
        let condemned = condemned(&changes, |hash| inapplicable.contains(hash));
        let is_accepted = |chunk: &&Bytes| !condemned.contains_key(&hash_of(chunk));
        let accepted: Vec<Bytes> = chunks.iter().filter(is_accepted).cloned().collect();
        let read = server.read(&target);
        let expected = value_of(&target, &accepted)?;
        let is_expected = if accepted.is_empty() {
            matches!(read, Err(ReadError::Gone { .. }))
        } else {
            read == Ok(expected.clone())
        };
        check!(is_expected, chunks.len(), accepted.len(), expected, read)?;

        quarantined += condemned.len() as u64;
        let reported = server.engine.stats().quarantined;
        check!(reported == quarantined, quarantined, reported)?;
    }
    Ok(())
}

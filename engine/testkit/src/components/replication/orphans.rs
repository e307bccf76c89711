//! Changes with missing dependencies are buffered within limits and trigger a repair.
//!
//! Such a change is an *orphan*. The check draws a history, and withholds one change. A peer pushes the changes that do
//! not depend on it, and then its descendants. The server must buffer those, ask for a repair, and end with the whole
//! history. A push returns whether the server has acknowledged it. Chances are per mille.

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::wire::{DocumentChanges, Frame, Wanted};
use knot_engine::{Limits, SessionId};

use crate::components::fixtures::{Generated, hash_of, note};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};
use crate::rules::ancestors;

const CHANGES: usize = 20;
const REPAIRS_MAX: usize = 3;

pub(super) fn run(draw: &mut Draw) -> Checked {
    if draw.chance(100) {
        return check_repair_limit(draw);
    }
    let target = note(None, "k");
    let written = Generated::new(draw, &target, CHANGES);

    // Withholding one change orphans its descendants.
    let held_back = hash_of(draw.pick(&written.chunks));
    let builds_on_it = |chunk: &Bytes| {
        let hash = hash_of(chunk);
        hash != held_back && ancestors(&written.changes, &[hash]).contains(&held_back)
    };
    let (mut descendants, mut independent): (Vec<_>, Vec<_>) = written.chunks.iter().cloned().partition(builds_on_it);
    independent.retain(|chunk| hash_of(chunk) != held_back);
    draw.shuffle(&mut descendants);

    let usual = Limits::default();
    // Limit the number of orphans, or their bytes. In the last case, the latest orphans fill the limit exactly.
    let (orphans_max, bytes_max) = match draw.index(4) {
        0 | 1 => (1 + draw.index(CHANGES), usual.orphan_bytes),
        2 => (usual.orphans, 100 + draw.index(2_000)),
        _ => (usual.orphans, descendants.iter().rev().take(1 + draw.index(CHANGES)).map(Bytes::len).sum()),
    };
    let mut server = TestNode::shuffled(draw, Limits { orphans: orphans_max, orphan_bytes: bytes_max, ..usual });
    let peer = server.connect(ZONE);
    if !independent.is_empty() {
        check!(server.push(peer, &written.id, independent))?;
    }
    if descendants.is_empty() {
        return Ok(());
    }

    // The server must keep the latest orphans that fit both limits.
    let mut count = 0;
    let mut bytes = 0;
    for chunk in descendants.iter().rev() {
        if count == orphans_max || bytes + chunk.len() > bytes_max {
            break;
        }
        count += 1;
        bytes += chunk.len();
    }

    server.frames.clear();
    check!(!server.push(peer, &written.id, descendants.clone()))?;
    let kept = (server.depth("orphans"), server.depth("orphan_bytes"));
    let expected = (Some(count), Some(bytes));
    check!(kept == expected, kept, expected)?;
    let dropped = server.engine.stats().drops.get("orphans without room").copied().unwrap_or(0);
    let expected = (descendants.len() - count) as u64;
    check!(dropped == expected, expected, dropped)?;

    // If the response is still incomplete, the server retries once.
    if draw.chance(500) {
        answer_repair(&mut server, peer, &written.id, &descendants)?;
        answer_repair(&mut server, peer, &written.id, &[])?;
        let repairs = server.depth("repairs");
        check!(repairs == Some(0), repairs)?;
        server.push(peer, &written.id, written.chunks.clone());
    } else {
        answer_repair(&mut server, peer, &written.id, &written.chunks)?;
    }

    let stored = server.engine.summary(&written.id).map_or(0, |summary| summary.changes as usize);
    let all = written.chunks.len();
    check!(stored == all, stored, all)?;
    let kept = (server.depth("orphans"), server.depth("orphan_bytes"));
    check!(kept == (Some(0), Some(0)), kept)
}

/// Answers the server's repair request for `target` with `changes`.
fn answer_repair(server: &mut TestNode, peer: SessionId, target: &DocumentId, changes: &[Bytes]) -> Checked {
    let asked = server.frames.drain(..).find_map(|(_, frame)| {
        let Frame::Want { request, wanted: Wanted::Documents { documents, .. } } = frame else { return None };
        documents.iter().any(|(id, _)| *id == *target).then_some(request)
    });
    let request = asked.ok_or("no repair request")?;
    let document = DocumentChanges { document: target.clone(), changes: changes.to_vec() };
    let changes = if changes.is_empty() { Vec::new() } else { vec![document] };
    server.receive(peer, &Frame::Window { request, changes, next: None });
    Ok(())
}

/// Orphans from many peers start at most `REPAIRS_MAX` repairs at once.
fn check_repair_limit(draw: &mut Draw) -> Checked {
    let mut server = TestNode::shuffled(draw, Limits::default());
    for number in 0..2 * REPAIRS_MAX {
        let peer = server.connect(ZONE);
        let document = Generated::by_two(draw, &note(None, &format!("k{number}")), 4);
        let has_dependency = |chunk: &&Bytes| ancestors(&document.changes, &[hash_of(chunk)]).len() > 1;
        let orphan = document.chunks.iter().rfind(has_dependency).ok_or("no dependent change")?;
        server.push(peer, &document.id, vec![orphan.clone()]);
        let repairs = server.depth("repairs");
        let expected = (number + 1).min(REPAIRS_MAX);
        check!(repairs == Some(expected), repairs, number + 1, expected)?;
    }
    Ok(())
}

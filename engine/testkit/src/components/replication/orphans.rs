//! Changes with missing dependencies are buffered within limits and trigger a repair.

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
    let (mut waiting, mut known): (Vec<_>, Vec<_>) = written.chunks.iter().cloned().partition(builds_on_it);
    known.retain(|chunk| hash_of(chunk) != held_back);
    draw.shuffle(&mut waiting);

    let usual = Limits::default();
    let (orphans, orphan_bytes) = match draw.index(4) {
        0 | 1 => (1 + draw.index(CHANGES), usual.orphan_bytes),
        2 => (usual.orphans, 100 + draw.index(2_000)),
        _ => (usual.orphans, waiting.iter().rev().take(1 + draw.index(CHANGES)).map(Bytes::len).sum()),
    };
    let mut server = TestNode::shuffled(draw, Limits { orphans, orphan_bytes, ..usual });
    let peer = server.connect(ZONE);
    if !known.is_empty() {
        check!(server.push(peer, &written.id, known))?;
    }
    if waiting.is_empty() {
        return Ok(());
    }

    // The server must keep the latest orphans that fit both limits.
    let mut count = 0;
    let mut bytes = 0;
    for chunk in waiting.iter().rev() {
        if count == orphans || bytes + chunk.len() > orphan_bytes {
            break;
        }
        count += 1;
        bytes += chunk.len();
    }

    server.frames.clear();
    let early = waiting.clone();
    check!(!server.push(peer, &written.id, waiting))?;
    let kept = (server.depth("orphans"), server.depth("orphan_bytes"));
    let expected = (Some(count), Some(bytes));
    check!(kept == expected, kept, expected)?;
    let given_up = server.engine.stats().drops.get("orphans without room").copied().unwrap_or(0);
    let expected = (early.len() - count) as u64;
    check!(given_up == expected, expected, given_up)?;

    // If the response is still incomplete, the server retries once.
    if draw.chance(500) {
        answer_repair(&mut server, peer, &written.id, &early)?;
        answer_repair(&mut server, peer, &written.id, &[])?;
        let repairs = server.depth("repairs");
        check!(repairs == Some(0), repairs)?;
        server.push(peer, &written.id, written.chunks.clone());
    } else {
        answer_repair(&mut server, peer, &written.id, &written.chunks)?;
    }

    let known = server.engine.summary(&written.id).map_or(0, |summary| summary.changes as usize);
    let all = written.chunks.len();
    check!(known == all, known, all)?;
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
        let is_late = |chunk: &&Bytes| ancestors(&document.changes, &[hash_of(chunk)]).len() > 1;
        let late = document.chunks.iter().rfind(is_late).ok_or("no dependent change")?;
        server.push(peer, &document.id, vec![late.clone()]);
        let repairs = server.depth("repairs");
        let expected = (number + 1).min(REPAIRS_MAX);
        check!(repairs == Some(expected), repairs, number + 1, expected)?;
    }
    Ok(())
}

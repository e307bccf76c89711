//! With tiny caches and a faulty disk, a read returns the right value or fails.

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::{Limits, ReadError, Table};
use serde_json::Value;

use crate::components::fixtures::{Generated, note, value_of};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};

const DOCUMENTS: usize = 8;
const CHANGES: usize = 10;
const STEPS: usize = 60;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let [document_cache_bytes, log_cache_bytes] = [0, 1].map(|_| *draw.pick(&[0, 2_000, 20_000]));
    let mut server = TestNode::shuffled(draw, Limits { document_cache_bytes, log_cache_bytes, ..Limits::default() });
    let peer = server.connect(ZONE);
    let documents: Vec<Generated> = (0..DOCUMENTS)
        .map(|number| {
            let count = 1 + draw.index(CHANGES);
            Generated::by_two(draw, &note(None, &format!("k{number}")), count)
        })
        .collect();

    let mut held = [0; DOCUMENTS];
    for _ in 0..STEPS {
        let at = draw.index(DOCUMENTS);
        let Generated { id, chunks, .. } = &documents[at];
        if held[at] < chunks.len() && draw.chance(400) {
            let up_to = held[at] + 1 + draw.index(chunks.len() - held[at]);
            check!(server.push(peer, id, chunks[held[at]..up_to].to_vec()), id)?;
            held[at] = up_to;
        } else {
            server.faults.reads_fail = draw.chance(200);
            let read = server.read(id);
            let expected = expected_read(id, &chunks[..held[at]])?;
            let is_excused = server.faults.reads_fail && read == Err(ReadError::Unreadable);
            check!(is_excused || read == expected, id, read, expected)?;
            if read.is_ok() {
                let other = &documents[(at + 1 + draw.index(DOCUMENTS - 1)) % DOCUMENTS].id;
                check_cached(&mut server, id, other)?;
            }
            server.faults.reads_fail = false;
        }
    }

    let counted = server.engine.stats().changes_received;
    let expected = held.iter().sum::<usize>();
    check!(counted == expected as u64, expected, counted)?;
    check_misplaced(draw, &mut server, &documents, &held)
}

/// The document in use is cached at any size. A cache that exceeds its limit holds no other document.
fn check_cached(server: &mut TestNode, used: &DocumentId, other: &DocumentId) -> Checked {
    let exceeded = server.engine.caches().into_iter().find(|cache| cache.depth > cache.limit);
    server.faults.reads_fail = true;
    check!(server.read(used).is_ok(), used)?;
    let Some(cache) = exceeded else { return Ok(()) };
    check!(server.read(other).is_err(), cache, other)
}

/// A lost or swapped change makes only its own document unreadable and unwritable.
fn check_misplaced(draw: &mut Draw, server: &mut TestNode, documents: &[Generated], held: &[usize]) -> Checked {
    let mut changes: Vec<_> =
        server.disk.clone().into_iter().filter(|((table, _), _)| *table == Table::Changes).collect();
    draw.shuffle(&mut changes);
    let Some([(key, _), (_, other)]) = changes.first_chunk() else { return Ok(()) };
    if draw.chance(500) {
        server.disk.insert(key.clone(), other.clone());
    } else {
        server.disk.remove(key);
    }
    server.restart();
    let peer = server.connect(ZONE);

    let mut lost = 0;
    for (Generated { id, chunks, .. }, held) in documents.iter().zip(held) {
        let expected = expected_read(id, &chunks[..*held])?;
        let read = server.read(id);
        let is_lost = read == Err(ReadError::Unreadable);
        lost += usize::from(is_lost);
        check!(is_lost || read == expected, id, read, expected)?;
        let is_held = server.push(peer, id, chunks.clone());
        check!(is_held != is_lost, id, is_lost, is_held)?;
    }
    check!(lost == 1, lost)
}

/// The result of reading a document that consists of `chunks`. The outer error is a failed replay.
fn expected_read(id: &DocumentId, chunks: &[Bytes]) -> Result<Result<Value, ReadError>, String> {
    if chunks.is_empty() { Ok(Err(ReadError::NotFound)) } else { value_of(id, chunks).map(Ok) }
}

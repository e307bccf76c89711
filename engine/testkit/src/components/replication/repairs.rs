//! A repair sends every change that the peer lacks and may see, once, in full windows.
//!
//! The server holds random documents. One peer of its own zone and one of another ask for them, by name or by a range
//! of storage keys. A *chunk* is an encoded change. Chances are per mille.

use std::collections::BTreeMap;

use bytes::Bytes;
use knot_engine::documents::{COLLECTION_BYTES_MAX, DocumentId, KEY_BYTES_MAX, Scope, ZONE_BYTES_MAX};
use knot_engine::membership::Closed;
use knot_engine::wire::{DocumentChanges, DocumentHeads, Frame, Wanted};
use knot_engine::{ChangeHash, Limits, SessionEvent, SessionId, Table};

use crate::components::fixtures::{Generated, hash_of, note};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};
use crate::rules::ancestors;

const DOCUMENTS: u64 = 7;
const CHANGES: usize = 14;
const REQUEST_ROUNDS: usize = 6;
const MANY_RUNS_PER_MILLE: u64 = 200;
/// A *run* is a stretch of the log that the peer lacks. The server tracks this many, and extends the last over the
/// rest.
const RUNS_MAX: usize = 32;
const WINDOWS_MAX: usize = 200;

/// The size of a document's storage key. Its first `SCOPE_BYTES` stand for the scope.
const DOCUMENT_KEY_BYTES: usize = 24;
const SCOPE_BYTES: usize = 8;
/// The format and the quarantine reason, which precede the chunk in its row.
const ROW_HEADER_BYTES: usize = 2;
/// What storage adds to a chunk: the document's key, the index in the log, and the header.
const STORED_BYTES: usize = DOCUMENT_KEY_BYTES + size_of::<u32>() + ROW_HEADER_BYTES;
/// The most that a document's name takes in a window.
const NAME_BYTES: usize = ZONE_BYTES_MAX + COLLECTION_BYTES_MAX + KEY_BYTES_MAX + 16;

type Window = Vec<DocumentChanges>;

struct Repairs {
    server: TestNode,
    written: Vec<Generated>,
    window_bytes: usize,
    requests: u32,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let window_bytes = *draw.pick(&[900, 2_500, Limits::default().window_bytes]);
    let serves_per_peer = 1 + draw.index(3);
    let limits = Limits { window_bytes, serves_per_peer, ..Limits::default() };
    let mut server = TestNode::shuffled(draw, limits);
    let [same_zone, other_zone] = [ZONE, "us"].map(|zone| server.connect(zone));

    let mut written = Vec::new();
    for number in 0..draw.between(1, DOCUMENTS) {
        let target = note(draw.chance(300).then_some(ZONE), &format!("k{number}"));
        let count = 1 + draw.index(CHANGES);
        let document = Generated::new(draw, &target, count);
        let held = server.push(same_zone, &document.id, document.chunks.clone());
        check!(held, document.id)?;
        written.push(document);
    }

    let mut repairs = Repairs { server, written, window_bytes, requests: 0 };
    for _ in 0..REQUEST_ROUNDS {
        let peer = *draw.pick(&[same_zone, other_zone]);
        repairs.ask_for_documents(draw, peer, peer == same_zone)?;
        repairs.ask_for_range(draw, peer, peer == same_zone)?;
    }
    repairs.check_concurrent_requests(same_zone, serves_per_peer)?;
    if draw.chance(MANY_RUNS_PER_MILLE) { check_many_runs(draw, window_bytes) } else { Ok(()) }
}

/// The peer has one of two interleaved authors, so its gaps form many runs.
fn check_many_runs(draw: &mut Draw, window_bytes: usize) -> Checked {
    let mut server = TestNode::shuffled(draw, Limits { window_bytes, ..Limits::default() });
    let peer = server.connect(ZONE);
    let length = 50 + draw.index(600);
    let document = Generated::by_two(draw, &note(None, "long"), length);
    check!(server.push(peer, &document.id, document.chunks.clone()))?;

    let heads = vec![hash_of(&document.chunks[length / 2 + draw.index(length / 2)])];
    let held = ancestors(&document.changes, &heads);
    let lacks: Vec<bool> = document.chunks.iter().map(|chunk| !held.contains(&hash_of(chunk))).collect();
    let begins_run = |index: &usize| lacks[*index] && (*index == 0 || !lacks[index - 1]);
    let last_run_start = (0..length).filter(begins_run).nth(RUNS_MAX - 1).unwrap_or(length);
    let last_run_end = lacks.iter().rposition(|lacks| *lacks).map_or(0, |index| index + 1);
    let is_expected = |index: &usize| lacks[*index] || (last_run_start..last_run_end).contains(index);
    let expected: Vec<Bytes> = (0..length).filter(is_expected).map(|index| document.chunks[index].clone()).collect();

    let documents = vec![(document.id.clone(), heads)];
    let mut repairs = Repairs { server, written: vec![document], window_bytes, requests: 0 };
    let windows = repairs.windows(peer, Wanted::Documents { documents, after: None })?;
    let sent: Vec<Bytes> = windows.into_iter().flatten().flat_map(|document| document.changes).collect();
    check!(sent == expected, length, sent.len(), expected.len())
}

/// The heads that a peer claims to hold. One of them may be unknown to the server.
fn random_heads(draw: &mut Draw, document: &Generated) -> Vec<ChangeHash> {
    let all: Vec<ChangeHash> = document.changes.keys().copied().collect();
    let mut heads: Vec<ChangeHash> = (0..draw.index(4)).map(|_| *draw.pick(&all)).collect();
    if draw.chance(250) {
        heads = all;
    }
    if draw.chance(200) {
        heads.push(ChangeHash(draw.bytes()));
    }
    heads
}

impl Repairs {
    /// Requests documents with random heads. If the peer lacks nothing, the server must not read its disk.
    fn ask_for_documents(&mut self, draw: &mut Draw, peer: SessionId, is_same_zone: bool) -> Checked {
        let mut documents: Vec<DocumentHeads> = Vec::new();
        let mut expected: BTreeMap<DocumentId, Vec<Bytes>> = BTreeMap::new();
        for document in &self.written {
            if draw.chance(300) {
                continue;
            }
            let heads = random_heads(draw, document);
            let held = ancestors(&document.changes, &heads);
            let lacks = |chunk: &&Bytes| !held.contains(&hash_of(chunk));
            let lacking: Vec<Bytes> = document.chunks.iter().filter(lacks).cloned().collect();
            if !lacking.is_empty() && (is_same_zone || *document.id.scope() == Scope::Global) {
                expected.insert(document.id.clone(), lacking);
            }
            documents.push((document.id.clone(), heads));
        }

        let missing = note(None, "missing");
        documents.push((missing, Vec::new()));
        draw.shuffle(&mut documents);

        self.server.load_bytes.clear();
        // An invalid cursor restarts from the beginning.
        let after = draw.chance(200).then(|| Bytes::copy_from_slice(&draw.bytes()[..5]));
        let windows = self.windows(peer, Wanted::Documents { documents, after })?;
        let reads = self.server.load_bytes.len();
        check!(!expected.is_empty() || reads == 0, reads)?;

        let mut sent: BTreeMap<DocumentId, Vec<Bytes>> = BTreeMap::new();
        for DocumentChanges { document, changes } in windows.iter().flatten() {
            sent.entry(document.clone()).or_default().extend(changes.iter().cloned());
        }
        let lengths =
            |of: &BTreeMap<DocumentId, Vec<Bytes>>| format!("{:?}", of.values().map(Vec::len).collect::<Vec<_>>());
        check!(sent == expected, lengths(&sent), lengths(&expected))
    }

    /// Requests a range of keys. A peer of another zone gets an answer only for the global scope.
    fn ask_for_range(&mut self, draw: &mut Draw, peer: SessionId, is_same_zone: bool) -> Checked {
        let stored = self.stored();
        let document = draw.pick(&self.written);
        let first_change = stored.iter().find(|(_, chunk)| self.id_of(chunk) == Some(&document.id));
        let document_key = first_change.map(|(key, _)| key.clone()).unwrap_or_default();
        let scope = document.id.scope().clone();
        let prefix_end = SCOPE_BYTES + draw.index(3);
        let prefix = document_key.slice(SCOPE_BYTES..prefix_end).to_vec();
        let is_expected = |(key, _): &&(Bytes, Bytes)| key.starts_with(&document_key[..prefix_end]);
        let expected: Vec<Bytes> = stored.iter().filter(is_expected).map(|(_, chunk)| chunk.clone()).collect();

        // A forged cursor must not reach another scope.
        let after = draw.chance(200).then(|| Bytes::copy_from_slice(&draw.bytes()[..DOCUMENT_KEY_BYTES]));
        let wanted = Wanted::Range { scope: scope.clone(), prefix, after };
        if scope != Scope::Global && !is_same_zone {
            let answer = self.window(peer, wanted);
            return check!(answer.is_none());
        }

        let windows = self.windows(peer, wanted)?;
        let sent: Vec<Bytes> = windows.iter().flatten().flat_map(|document| document.changes.clone()).collect();
        let is_named = |document: &DocumentChanges| {
            document.changes.iter().all(|chunk| self.id_of(chunk) == Some(&document.document))
        };
        check!(windows.iter().flatten().all(is_named))?;
        check!(sent == expected, sent.len(), expected.len())
    }

    /// Of more requests at once, the server answers only `serves_per_peer`.
    fn check_concurrent_requests(&mut self, peer: SessionId, serves_per_peer: usize) -> Checked {
        let documents: Vec<DocumentHeads> =
            self.written.iter().map(|document| (document.id.clone(), Vec::new())).collect();
        self.server.frames.clear();
        for request in 0..5 {
            let wanted = Wanted::Documents { documents: documents.clone(), after: None };
            self.server.deliver(peer, &Frame::Want { request, wanted });
        }
        self.server.settle();
        let answers = self.server.frames.iter().filter(|(_, frame)| matches!(frame, Frame::Window { .. })).count();
        check!(answers == serves_per_peer, answers, serves_per_peer)?;

        // Closing the session cancels pending responses.
        self.server.deliver(peer, &Frame::Want { request: 5, wanted: Wanted::Documents { documents, after: None } });
        let before = self.server.depth("repair_answers");
        self.server.engine.handle_session(peer, SessionEvent::Closed(Closed::Reset), self.server.now);
        let after = self.server.depth("repair_answers");
        check!((before, after) == (Some(1), Some(0)), before, after)
    }

    /// Follows the cursor until the server has sent all that is `wanted`.
    fn windows(&mut self, peer: SessionId, mut wanted: Wanted) -> Result<Vec<Window>, String> {
        let mut windows: Vec<Window> = Vec::new();
        loop {
            let (changes, next) = self.window(peer, wanted.clone()).ok_or("a request has no answer")?;
            if let Some(before) = windows.last() {
                self.check_full(before, &changes)?;
            }
            windows.push(changes);
            let (Wanted::Range { after, .. } | Wanted::Documents { after, .. }) = &mut wanted;
            *after = next;
            if after.is_none() {
                return Ok(windows);
            }
            check!(windows.len() < WINDOWS_MAX)?;
        }
    }

    fn window(&mut self, peer: SessionId, wanted: Wanted) -> Option<(Window, Option<Bytes>)> {
        self.requests += 1;
        let asked = self.requests;
        self.server.frames.clear();
        self.server.receive(peer, &Frame::Want { request: asked, wanted });
        self.server.frames.drain(..).find_map(|(_, frame)| {
            let Frame::Window { request, changes, next } = frame else { return None };
            (request == asked).then_some((changes, next))
        })
    }

    /// A window respects its limit and had no room for the next change.
    fn check_full(&self, window: &Window, next: &Window) -> Checked {
        let changes = || window.iter().flat_map(|document| &document.changes);
        let count = changes().count();
        let bytes = changes().map(Bytes::len).sum::<usize>();
        let most = self.window_bytes;
        check!(count <= 1 || bytes <= most, bytes, most)?;
        let following = next.first().and_then(|document| document.changes.first()).map_or(most, Bytes::len);
        let names = NAME_BYTES * (window.len() + 1);
        let bytes_with_next = bytes + following + names + STORED_BYTES * (count + 1);
        check!(bytes_with_next > most, most, bytes, following)
    }

    /// Every change on disk, after its document's storage key.
    fn stored(&self) -> Vec<(Bytes, Bytes)> {
        let image = &self.server.disk;
        let changes = image.iter().filter(|((table, _), _)| *table == Table::Changes);
        changes.map(|((_, key), value)| (key.slice(..DOCUMENT_KEY_BYTES), value.slice(ROW_HEADER_BYTES..))).collect()
    }

    fn id_of(&self, chunk: &Bytes) -> Option<&DocumentId> {
        self.written.iter().find(|document| document.chunks.contains(chunk)).map(|document| &document.id)
    }
}

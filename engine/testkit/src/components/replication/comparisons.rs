//! Two diverged servers compare sums, and each fetches only the changes that it lacks.
//!
//! The check carries every frame between the servers, numbered 0 and 1, and compares it with its own model:
//!
//! | Frame | Content |
//! |---|---|
//! | `Compare` | a prefix of storage keys, and a digest, or *sum*, of each *child*: that prefix with one more byte |
//! | `Differences` | for each child that differs: its documents, or the advice to fetch it whole or compare deeper |
//! | `Want` | the documents to fetch, with the requester's heads |
//! | `Window` | the changes that follow those heads |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{DocumentId, Scope, ZONE_BYTES_MAX};
use knot_engine::wire::{Differences, DocumentChanges, DocumentHeads, Frame, Wanted};
use knot_engine::{ChangeHash, Event, Limits, PeerIdentity, SessionId, Sum, Table};

use crate::components::fixtures::{Generated, hash_of, note};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};
use crate::rules::ancestors;

const DOCUMENTS: u64 = 30;
const CHANGES: usize = 6;
/// Every nth seed has enough documents for several levels of comparison.
const MANY_ONE_IN: u64 = 64;
const MANY_REMAINDER: u64 = 7;
const MANY_DOCUMENTS: u64 = 18_000;
/// In such a run, the share of documents that a server may lack.
const LACKED_PER_MILLE: u64 = 150;

/// The length of a document's storage key, whose first `SCOPE_BYTES` stand for its scope.
const KEY_BYTES: usize = 24;
const SCOPE_BYTES: usize = 8;
/// The row of a change has its format and its quarantine code before the change itself.
const ROW_HEADER_BYTES: usize = 2;
const CHILDREN: usize = 256;
/// Above this many documents, a child that the peer lacks entirely is fetched as a range.
const WHOLE_MIN: usize = 8;
/// A child is split further above this many documents, or once `LISTED_BYTES` are listed.
const LISTED_MAX: usize = 64;
const LISTED_BYTES: usize = 256 << 10;
const CONVERGED_AFTER: Duration = Duration::from_secs(8);
const QUIET: Duration = Duration::from_secs(3);
const STEP: Duration = Duration::from_millis(100);

/// The changes that one server holds.
type Held = BTreeMap<DocumentId, BTreeSet<ChangeHash>>;

struct Comparisons {
    servers: [TestNode; 2],
    streams: [SessionId; 2],
    written: BTreeMap<DocumentId, Generated>,
    /// The documents by their storage keys, which are equal on all servers.
    by_key: BTreeMap<Bytes, DocumentId>,
    held: [Held; 2],
    /// The answers that each server must get to its pending comparisons.
    expected: [BTreeMap<u32, Differences>; 2],
    /// The heads in pending requests, restricted to those known to the responder.
    wanted: [BTreeMap<u32, Vec<DocumentHeads>>; 2],
}

/// A comparison: its key prefix, and the heads that the sender had under it.
struct Comparison {
    key_prefix: Bytes,
    heads: BTreeMap<DocumentId, Vec<ChangeHash>>,
}

pub(super) fn run(draw: &mut Draw, seed: u64) -> Checked {
    let many = seed % MANY_ONE_IN == MANY_REMAINDER;
    let mut written = BTreeMap::new();
    for number in 0..if many { MANY_DOCUMENTS } else { draw.between(1, DOCUMENTS) } {
        let target = note(draw.chance(100).then_some(ZONE), &format!("k{number}"));
        let count = if many { 1 } else { 1 + draw.index(CHANGES) };
        written.insert(target.clone(), Generated::new(draw, &target, count));
    }

    let servers = [(); 2].map(|()| TestNode::shuffled(draw, Limits::default()));
    let mut comparisons = Comparisons {
        servers,
        streams: [SessionId(0); 2],
        written,
        by_key: BTreeMap::new(),
        held: [Held::new(), Held::new()],
        expected: [BTreeMap::new(), BTreeMap::new()],
        wanted: [BTreeMap::new(), BTreeMap::new()],
    };
    for side in [0, 1] {
        comparisons.fill(draw, side, if many { 1_000 - LACKED_PER_MILLE } else { 500 });
    }
    comparisons.read_storage_keys();

    let before = Duration::from_millis(draw.between(0, 2_000));
    for server in &mut comparisons.servers {
        server.wait(before);
    }
    comparisons.check_convergence()
}

impl Comparisons {
    /// Gives server `side` the whole history of some documents, and a random part of the others.
    fn fill(&mut self, draw: &mut Draw, side: usize, whole_per_mille: u64) {
        let source = self.servers[side].connect(ZONE);
        for (id, document) in &self.written {
            let mut held: BTreeSet<ChangeHash> = document.changes.keys().copied().collect();
            if !draw.chance(whole_per_mille) {
                let all: Vec<ChangeHash> = held.iter().copied().collect();
                let heads: Vec<ChangeHash> =
                    (0..draw.index(3)).filter_map(|_| all.get(draw.index(all.len()))).copied().collect();
                held = ancestors(&document.changes, &heads);
            }
            let is_held = |chunk: &&Bytes| held.contains(&hash_of(chunk));
            let chunks: Vec<Bytes> = document.chunks.iter().filter(is_held).cloned().collect();
            if !chunks.is_empty() {
                self.servers[side].push(source, id, chunks);
                self.held[side].insert(id.clone(), held);
            }
        }
    }

    /// Reads the storage key of each document from the servers' disks.
    fn read_storage_keys(&mut self) {
        let mut documents: BTreeMap<Bytes, DocumentId> = BTreeMap::new();
        for (id, document) in &self.written {
            documents.extend(document.chunks.iter().map(|chunk| (chunk.clone(), id.clone())));
        }

        for server in &self.servers {
            let changes = server.disk.iter().filter(|((table, _), _)| *table == Table::Changes);
            let keyed = changes.filter_map(|((_, key), value)| {
                Some((key.slice(..KEY_BYTES), documents.get(&value.slice(ROW_HEADER_BYTES..))?.clone()))
            });
            self.by_key.extend(keyed);
        }
    }

    /// Both converge, and then start no more repairs.
    fn check_convergence(&mut self) -> Checked {
        // The first wire version has no hints, so every repair compares.
        let identities = [0, 1].map(|side| PeerIdentity { wire: 1, ..self.servers[1 - side].engine.identity() });
        let [one, other] = identities;
        self.streams = [self.servers[0].accept(one), self.servers[1].accept(other)];
        self.run_for(CONVERGED_AFTER)?;

        for (id, document) in &self.written {
            let is_held = self.held.iter().any(|held| held.contains_key(id));
            let union: BTreeSet<ChangeHash> =
                self.held.iter().filter_map(|held| held.get(id)).flatten().copied().collect();
            let stored =
                |side: usize| self.servers[side].engine.summary(id).map_or(0, |summary| summary.changes as usize);
            let has_all = !is_held || (stored(0), stored(1)) == (union.len(), union.len());
            check!(has_all, stored(0), stored(1), union.len(), document.id)?;
        }

        for server in &mut self.servers {
            server.events.clear();
        }
        self.run_for(QUIET)?;
        let repairs = |event: &&Event| matches!(event, Event::RepairStarted { .. });
        let again = self.servers.iter().flat_map(|server| &server.events).filter(repairs).count();
        check!(again == 0, again)
    }

    fn run_for(&mut self, time: Duration) -> Checked {
        let end = self.servers[0].now + time;
        while self.servers[0].now < end {
            for server in &mut self.servers {
                server.wait(STEP);
            }
            // `|` forwards in both directions each time, until neither server has more to say.
            while self.forward(0)? | self.forward(1)? {}
        }
        Ok(())
    }

    /// Forwards pending frames and returns whether there were any.
    fn forward(&mut self, from: usize) -> Result<bool, String> {
        let frames: Vec<(SessionId, Frame)> = std::mem::take(&mut self.servers[from].frames);
        let mut any = false;
        let stream = self.streams[from];
        for (_, frame) in frames.into_iter().filter(|(session, _)| *session == stream) {
            any = true;
            self.check_frame(from, &frame)?;
            self.servers[1 - from].deliver(self.streams[1 - from], &frame);
            self.servers[1 - from].settle();
        }
        Ok(any)
    }

    fn check_frame(&mut self, from: usize, frame: &Frame) -> Checked {
        let to = 1 - from;
        match frame {
            Frame::Compare { request, scope, prefix, sums } => self.check_compare(from, *request, scope, prefix, sums),
            Frame::Differences { request, differences } => {
                let Some(expected) = self.expected[to].remove(request) else { return Ok(()) };
                let summary = |all: &Differences| (all.documents.len(), all.deeper.clone(), all.whole.clone());
                check!(*differences == expected, summary(differences), summary(&expected))
            }
            Frame::Want { request, wanted: Wanted::Documents { documents, .. } } => {
                self.check_want(from, *request, documents)
            }
            Frame::Window { request, changes, .. } => {
                let wanted = self.wanted[to].remove(request).unwrap_or_default();
                changes.iter().try_for_each(|changes| self.check_window(to, &wanted, changes))
            }
            Frame::Membership(..)
            | Frame::Push { .. }
            | Frame::Relay { .. }
            | Frame::Held { .. }
            | Frame::Roots(_)
            | Frame::Want { .. }
            | Frame::Adopt { .. }
            | Frame::Evicted
            | Frame::Circuit { .. } => Ok(()),
        }
    }

    /// The sums must count every document that the sender holds under the prefix.
    fn check_compare(&mut self, from: usize, request: u32, scope: &Scope, prefix: &[u8], sums: &[Sum]) -> Checked {
        let is_in_scope = |(_, id): &(&Bytes, &DocumentId)| id.scope() == scope;
        let Some((key_in_scope, _)) = self.by_key.iter().find(is_in_scope) else { return Ok(()) };
        let key_prefix: Bytes = [&key_in_scope[..SCOPE_BYTES], prefix].concat().into();
        let heads = self.heads_below(from, &key_prefix);
        let count = sums.iter().map(|sum| sum.count).sum::<u64>();
        check!(count == heads.len() as u64, count, heads.len())?;

        // The peer answers at once. It may get more changes before its answer is forwarded.
        let differences = self.differences(1 - from, &Comparison { key_prefix, heads });
        self.expected[from].insert(request, differences);
        Ok(())
    }

    /// A server must request only documents of which it lacks changes, and must name its own heads.
    fn check_want(&mut self, from: usize, request: u32, documents: &[DocumentHeads]) -> Checked {
        let to = 1 - from;
        let mut known: Vec<DocumentHeads> = Vec::new();
        for (id, heads) in documents {
            let is_known = |head: &ChangeHash| self.held[to].get(id).is_some_and(|held| held.contains(head));
            known.push((id.clone(), heads.iter().copied().filter(is_known).collect()));
        }
        self.wanted[from].insert(request, known);

        for (id, heads) in documents {
            let lacks = self.held[to].get(id).is_some_and(|theirs| {
                self.held[from].get(id).is_none_or(|ours| theirs.iter().any(|change| !ours.contains(change)))
            });
            let expected = self.heads(from, id);
            check!(lacks && *heads == expected, id, heads, expected)?;
        }
        Ok(())
    }

    /// A window must hold no ancestor of the requested heads.
    fn check_window(&mut self, to: usize, wanted: &[DocumentHeads], sent: &DocumentChanges) -> Checked {
        let DocumentChanges { document, changes } = sent;
        let heads = wanted.iter().find(|(id, _)| id == document).map(|(_, heads)| &heads[..]).unwrap_or_default();
        let named = ancestors(&self.written[document].changes, heads);
        let held = self.held[to].entry(document.clone()).or_default();
        held.extend(changes.iter().map(hash_of));
        let is_lacked = changes.iter().all(|chunk| !named.contains(&hash_of(chunk)));
        check!(is_lacked, document)
    }

    /// The answer that server `side` must give to a comparison.
    fn differences(&self, side: usize, theirs: &Comparison) -> Differences {
        let mut differences = Differences::default();
        let mut listed_bytes = 0;
        for child in 0..CHILDREN {
            let child = u8::try_from(child).unwrap_or(0);
            let key_prefix: Bytes = [&theirs.key_prefix[..], &[child]].concat().into();
            let ours: Vec<DocumentHeads> = self.heads_in_key_order(side, &key_prefix);
            let named = self.by_key.range(key_prefix.clone()..).take_while(|(key, _)| key.starts_with(&key_prefix));
            let of_theirs: BTreeMap<&DocumentId, &Vec<ChangeHash>> =
                named.filter_map(|(_, id)| theirs.heads.get_key_value(id)).collect();
            let same = ours.len() == of_theirs.len()
                && ours.iter().all(|(id, heads)| of_theirs.get(id).is_some_and(|theirs| *theirs == heads));
            if same || ours.is_empty() {
                continue;
            }

            if of_theirs.is_empty() && ours.len() > WHOLE_MIN {
                differences.whole.push(child);
            } else if ours.len() > LISTED_MAX || listed_bytes >= LISTED_BYTES {
                differences.deeper.push(child);
            } else {
                // All changes predate the session, so even recent ones are listed.
                let bytes = |(id, heads): &DocumentHeads| {
                    id.collection().len() + id.key().len() + ZONE_BYTES_MAX + size_of::<ChangeHash>() * heads.len()
                };
                listed_bytes += ours.iter().map(bytes).sum::<usize>();
                differences.documents.extend(ours);
            }
        }
        differences
    }

    fn heads_below(&self, side: usize, key_prefix: &Bytes) -> BTreeMap<DocumentId, Vec<ChangeHash>> {
        self.heads_in_key_order(side, key_prefix).into_iter().collect()
    }

    fn heads_in_key_order(&self, side: usize, key_prefix: &Bytes) -> Vec<DocumentHeads> {
        let below = self.by_key.range(key_prefix.clone()..).take_while(|(key, _)| key.starts_with(key_prefix));
        let held = below.filter(|(_, id)| self.held[side].contains_key(id));
        held.map(|(_, id)| (id.clone(), self.heads(side, id))).collect()
    }

    /// The heads of a document on one server, according to the model.
    fn heads(&self, side: usize, id: &DocumentId) -> Vec<ChangeHash> {
        let Some(held) = self.held[side].get(id) else { return Vec::new() };
        let changes = &self.written[id].changes;
        let seen: BTreeSet<&ChangeHash> =
            held.iter().filter_map(|hash| changes.get(hash)).flat_map(|change| &change.deps).collect();
        held.iter().filter(|hash| !seen.contains(hash)).copied().collect()
    }
}

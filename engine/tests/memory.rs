//! Counts the bytes that an engine allocates for each document, and for an edit. The count covers the process, so this
//! binary has one test.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::alloc::System;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use cap::Cap;
use knot_engine::documents::{AutomergeDocument, Document, DocumentId, Edit, ModelDocument, Scope};
use knot_engine::transfer::Transfer;
use knot_engine::{
    Config, EditOptions, EditRequest, Engine, Faults, Instant, Limits, NodeKey, Output, Recovered, StorageEvent, Table,
    Wall, membership,
};
use knot_testkit::replica::{self, Replica};
use serde_json::{Value, json};

#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

const DOCUMENTS: usize = 20_000;
/// For each document with a short key.
const DOCUMENT_BYTES_MAX: usize = 140;
/// The same, while a start sorts the documents.
const START_BYTES_MAX: usize = 150;
/// What an engine with small caches needs besides.
const ENGINE_BYTES_MAX: usize = 192 << 10;

type Disk = BTreeMap<(Table, Bytes), Bytes>;

struct Node<'a> {
    engine: Engine<ModelDocument>,
    disk: &'a mut Disk,
    now: Instant,
}

impl<'a> Node<'a> {
    fn start(disk: &'a mut Disk) -> Self {
        let mut recovered = Recovered::new(false);
        disk.iter().for_each(|((table, key), value)| recovered.push(*table, key, value).unwrap());
        let config = Config {
            node_key: NodeKey::from_bytes([1; 32]),
            name: "one".to_owned(),
            zone: "au".to_owned(),
            addresses: Vec::new(),
            version: String::new(),
            url: String::new(),
            cluster_name: "memory".to_owned(),
            cluster_keys: None,
            membership: membership::Config::default(),
            limits: Limits { document_cache_bytes: 16 << 10, log_cache_bytes: 16 << 10, ..Limits::default() },
        };
        let seed = *blake3::hash(&disk.len().to_le_bytes()).as_bytes();
        let engine = Engine::new(config, recovered, seed, Faults::default(), Instant::ZERO);
        let mut node = Self { engine, disk, now: Instant::ZERO };
        node.settle();
        node
    }

    fn edit(&mut self, number: usize, edit: Edit) {
        self.engine.edit_with(EditRequest::new(id(number), edit), EditOptions::default(), Wall(0), self.now);
        self.settle();
    }

    fn purge(&mut self, number: usize) {
        self.edit(number, Edit::Delete);
        let etag = self.engine.summary(&id(number)).map(|summary| summary.etag);
        let transfer = self.engine.transfer(id(number), Transfer::Forget(etag), self.now);
        self.settle();
        assert_eq!(self.engine.poll_transfer(), Some((transfer, true)));
    }

    fn settle(&mut self) {
        self.now = self.now + Duration::from_secs(1);
        while let Some(output) = self.engine.poll_output() {
            if let Output::Persist { batch, writes, .. } = output {
                for write in writes {
                    match write.value {
                        Some(value) => self.disk.insert((write.table, write.key), value),
                        None => self.disk.remove(&(write.table, write.key)),
                    };
                }
                self.engine.handle_storage(StorageEvent::Persisted(batch), self.now);
            } else if let Output::Load { load, query } = output {
                let rows = self.disk.range((query.table, query.start)..(query.table, query.end));
                let entries = rows.map(|((_, key), value)| (key.clone(), value.clone())).collect();
                self.engine.handle_storage(StorageEvent::Loaded { load, entries, complete: true }, self.now);
            } else if let Output::Verify(job) = output {
                self.engine.handle_verdict(job.run(), self.now);
            }
        }
    }

    fn assert_size(self, documents: usize) {
        assert_eq!(self.engine.collections(&Scope::Global), [("users".into(), documents)]);
        let before = ALLOCATOR.allocated();
        drop(self);
        let bytes = before - ALLOCATOR.allocated();
        assert!(bytes <= ENGINE_BYTES_MAX + documents * DOCUMENT_BYTES_MAX, "{bytes} bytes for {documents} documents");
    }
}

/// Keys arrive in no order.
fn id(number: usize) -> DocumentId {
    DocumentId::new(Scope::Global, "users", &format!("user-{:010}", number * 7_919 % DOCUMENTS)).unwrap()
}

#[test]
fn documents_and_edits_take_few_bytes() {
    a_document_takes_few_bytes_after_an_import_and_at_a_start_and_none_after_its_purge();
    an_edit_allocates_no_more_in_a_hundred_times_the_document();
    a_merge_allocates_no_more_in_ten_times_the_document();
    an_append_allocates_no_more_in_ten_times_an_array_with_moves_or_equal_elements();
}

/// What the author and a replica allocate for each of the usual edits. A first round opens the containers.
fn bytes_of_edits(items: usize) -> [usize; 5] {
    let item = |id: usize| json!({"id": id, "tags": ["a", "b"], "n": 0});
    let value = json!({"visits": 0, "items": (0..items).map(item).collect::<Vec<_>>()});
    let (mut author, mut replica) = (Replica::<AutomergeDocument>::new(1), AutomergeDocument::new(&replica::id()));
    replica.apply(&[author.put(value).unwrap()]).unwrap();
    let mut round = |turn: usize| {
        let mut whole = author.doc.value();
        whole["version"] = json!(turn);
        let edits = [
            Edit::Put(whole),
            Edit::MergePatch(json!({"note": turn})),
            Edit::JsonPatch(json!([{"op": "add", "path": "/items/-", "value": {"id": items + turn}}])),
            Edit::JsonPatch(json!([{"op": "replace", "path": format!("/items/{}/n", items / 2), "value": turn}])),
            Edit::Increment { pointer: "/visits".to_owned(), by: 1 },
        ];
        edits.map(|edit| {
            let before = ALLOCATOR.total_allocated();
            replica.apply(&[author.edit(&edit).unwrap()]).unwrap();
            ALLOCATOR.total_allocated() - before
        })
    };
    // An array grows by a fraction of its size, but rarely.
    let rounds = [1, 2, 3, 4].map(&mut round);
    std::array::from_fn(|edit| rounds.iter().map(|bytes| bytes[edit]).min().unwrap())
}

fn an_edit_allocates_no_more_in_a_hundred_times_the_document() {
    let (small, large) = (bytes_of_edits(50), bytes_of_edits(5_000));
    assert!(small.iter().zip(large).all(|(small, large)| large < small + small / 4), "{small:?} {large:?}");
}

/// How two replicas share a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EditPattern {
    OneWriter,
    ConflictElsewhere,
    DuplicateCreations,
    ConcurrentFields,
    ConcurrentAppends,
    Counter,
}

impl EditPattern {
    /// Two replicas in sync, before the measured edits.
    fn replicas(self, items: usize) -> [Replica<AutomergeDocument>; 2] {
        let items: Vec<_> = (0..items).map(|id| json!({"id": id, "tags": ["a", "b"], "n": 0})).collect();
        let body = json!({"visits": 0, "items": items});
        let [mut a, mut b] = [1, 2].map(Replica::<AutomergeDocument>::new);
        a.put(body.clone());
        if self == Self::DuplicateCreations {
            b.put(body);
        }
        replica::exchange(&mut a, &mut b);

        if self == Self::ConflictElsewhere {
            a.edit(&Edit::MergePatch(json!({"owner": "a"})));
            b.edit(&Edit::MergePatch(json!({"owner": "b"})));
            replica::exchange(&mut a, &mut b);
        }
        [a, b]
    }

    /// The edit of a replica in a round, if it writes.
    fn edit(self, writer: usize, round: usize) -> Option<Edit> {
        let patch = json!({writer.to_string(): round});
        match self {
            Self::OneWriter | Self::ConflictElsewhere | Self::DuplicateCreations => {
                (writer == 0).then_some(Edit::MergePatch(patch))
            }
            Self::ConcurrentFields => Some(Edit::MergePatch(patch)),
            Self::ConcurrentAppends => {
                Some(Edit::JsonPatch(json!([{"op": "add", "path": "/items/-", "value": patch}])))
            }
            Self::Counter => Some(Edit::Increment { pointer: "/visits".to_owned(), by: 1 }),
        }
    }

    /// What a round of edits and their trials allocates. The median leaves out the rounds in which an array grows.
    fn median_bytes(self, items: usize) -> usize {
        const ROUNDS: usize = 15;
        const CHANGE_BYTES_MAX: usize = 600;

        let mut replicas = self.replicas(items);
        let mut bytes = Vec::new();
        for round in 0..ROUNDS {
            let before = ALLOCATOR.total_allocated();
            let mut sent = Vec::new();
            for (writer, Replica { doc, actor, .. }) in replicas.iter_mut().enumerate() {
                let Some(edit) = self.edit(writer, round) else { continue };
                let chunk = doc.edit(actor, &edit, false, Wall(0)).unwrap().unwrap().chunk;
                // Not even the first edit after duplicate creations may copy the array.
                assert!(chunk.len() <= CHANGE_BYTES_MAX, "{self:?}, round {round}: {} bytes", chunk.len());
                sent.push((1 - writer, chunk));
            }

            // `Replica::receive` would clone the document.
            for (peer, chunk) in sent {
                let document = std::mem::replace(&mut replicas[peer].doc, AutomergeDocument::new(&replica::id()));
                replicas[peer].doc = document.trial(&[chunk]).unwrap().document;
            }
            bytes.push(ALLOCATOR.total_allocated() - before);
        }

        let [a, b] = &mut replicas;
        assert_eq!(a.doc.value(), b.doc.value(), "{self:?}");
        assert_eq!(a.doc.conflicts().len(), usize::from(self == Self::ConflictElsewhere), "{self:?}");
        bytes.sort_unstable();
        bytes[ROUNDS / 2]
    }
}

fn a_merge_allocates_no_more_in_ten_times_the_document() {
    let workloads = [
        EditPattern::OneWriter,
        EditPattern::ConflictElsewhere,
        EditPattern::DuplicateCreations,
        EditPattern::ConcurrentFields,
        EditPattern::ConcurrentAppends,
        EditPattern::Counter,
    ];
    let bytes = workloads.map(|workload| (workload, workload.median_bytes(200), workload.median_bytes(2_000)));
    assert!(bytes.iter().all(|&(_, small, large)| large < small + small / 4), "{bytes:?}");
}

/// Gives the edits of two replicas, from their document with one more element.
type ConcurrentEdits = fn(Value) -> [Vec<Edit>; 2];

/// What two concurrent appends and their merges allocate, after the `earlier` edits.
fn bytes_of_append(elements: usize, earlier: ConcurrentEdits) -> usize {
    let mut replicas = [1, 2].map(Replica::<AutomergeDocument>::new);
    let mut body = json!({"list": (0..elements).collect::<Vec<_>>()});
    replicas[0].put(body.clone());
    body["list"].as_array_mut().unwrap().insert(1, json!("new"));
    let [a, b] = &mut replicas;
    b.pull(a);
    for (replica, edits) in [&mut *a, &mut *b].into_iter().zip(earlier(body)) {
        edits.iter().for_each(|edit| drop(replica.edit(edit).unwrap()));
    }
    replica::exchange(a, b);

    let append = Edit::JsonPatch(json!([{"op": "add", "path": "/list/-", "value": 0}]));
    let round = |_| {
        let before = ALLOCATOR.total_allocated();
        let changes = [&mut *a, &mut *b].map(|Replica { doc, actor, .. }| doc.edit(actor, &append, false, Wall(0)));
        for (peer, change) in [&mut *b, &mut *a].into_iter().zip(changes) {
            peer.doc.apply(&[change.unwrap().unwrap().chunk]).unwrap();
        }
        ALLOCATOR.total_allocated() - before
    };
    (0..8).map(round).min().unwrap()
}

fn an_append_allocates_no_more_in_ten_times_an_array_with_moves_or_equal_elements() {
    let moved = |_| [vec![Edit::JsonPatch(json!([{"op": "move", "from": "/list/0", "path": "/list/2"}]))], Vec::new()];
    let equal_insertions = |body: Value| [body.clone(), body].map(|body| vec![Edit::Put(body)]);
    let united = |body: Value| [body.clone(), body].map(|body| vec![Edit::Put(json!({})), Edit::Put(body)]);

    let histories: [ConcurrentEdits; 3] = [moved, equal_insertions, united];
    let bytes = histories.map(|earlier| (bytes_of_append(200, earlier), bytes_of_append(2_000, earlier)));
    assert!(bytes.iter().all(|&(small, large)| large < small + small / 4), "{bytes:?}");
}

fn a_document_takes_few_bytes_after_an_import_and_at_a_start_and_none_after_its_purge() {
    let mut disk = Disk::new();
    let mut node = Node::start(&mut disk);
    (0..DOCUMENTS).for_each(|number| node.edit(number, Edit::Put(json!({"a": 1}))));
    node.assert_size(DOCUMENTS);

    // The allocator cannot forget its peak, so the start must begin there.
    let ballast = std::hint::black_box(Vec::<u8>::with_capacity(ALLOCATOR.max_allocated()));
    let before = ALLOCATOR.allocated();
    let node = Node::start(&mut disk);
    let peak = ALLOCATOR.max_allocated() - before;
    assert!(peak <= ENGINE_BYTES_MAX + DOCUMENTS * START_BYTES_MAX, "{peak} bytes at the start");
    drop(ballast);
    node.assert_size(DOCUMENTS);

    let mut node = Node::start(&mut disk);
    (0..DOCUMENTS).filter(|number| number % 10 > 0).for_each(|number| node.purge(number));
    node.assert_size(DOCUMENTS / 10);
}

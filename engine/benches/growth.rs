//! Times edits whose cost must not grow with a document or its history: `cargo bench -p knot-engine --bench growth`.
//!
//! The exponent compares a row with the one before it. It is 0 for a constant cost, and 1 for a proportional one.

#![expect(clippy::disallowed_methods, reason = "a bench reads the clock")]
#![expect(clippy::print_stdout, reason = "a table on stdout is the product")]

mod engines;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, Scope, Ttl};
use knot_engine::{
    Boot, EditOptions, EditRequest, Engine, Event, Limits, NodeId, Output, Recovered, StorageEvent, Table, Wall,
};
use knot_measure::{Counters, is_cargo_bench};
use serde_json::json;

/// A document holds at most 99,000 values.
const ELEMENTS: [usize; 3] = [5_000, 35_000, 95_000];
/// Both copies count towards that limit.
const UNITED_ELEMENTS: [usize; 3] = [500, 5_000, 35_000];
const APPENDS: usize = 201;

const RENEWALS: [usize; 3] = [10, 100, 1_000];
const MEASURED_RENEWALS_MIN: usize = 2_000;
/// So many documents overflow a cache of [`CACHE_BYTES`], as 10,000 do the default one.
const REGISTRATIONS_MIN: usize = 20;
const CACHE_BYTES: usize = 16 << 10;
/// A size is measured over a fifth as many rounds, so that the mean includes the snapshots.
const MEASURED_SHARE: usize = 5;

fn main() {
    if !is_cargo_bench() {
        return;
    }
    println!("{:<52} {:>7} {:>8}  exponent", "case", "size", "ms");
    for history in [ArrayHistory::None, ArrayHistory::Move, ArrayHistory::EqualInsertions, ArrayHistory::Union] {
        let lengths = if let ArrayHistory::Union = history { UNITED_ELEMENTS } else { ELEMENTS };
        print_rows(history.name(), lengths, |elements| append(history, elements));
    }
    print_rows("one renewal of an uncached, untrimmed document", RENEWALS, renewal);
}

fn print_rows(case: &str, sizes: [usize; 3], measure: impl Fn(usize) -> Duration) {
    let mut previous: Option<(f64, f64)> = None;
    for size in sizes {
        let ms = measure(size).as_secs_f64() * 1e3;
        let exponent = |(earlier_size, earlier_ms): (f64, f64)| (ms / earlier_ms).log(size as f64 / earlier_size);
        let exponent = previous.map(|previous| format!("{:.1}", exponent(previous))).unwrap_or_default();
        println!("{case:<52} {size:>7} {ms:>8.4}  {exponent}");
        previous = Some((size as f64, ms));
    }
}

fn id(number: usize) -> DocumentId {
    DocumentId::new(Scope::Global, "things", &number.to_string()).expect("a valid name")
}

/// What has happened to an array before the measured appends.
#[derive(Clone, Copy)]
enum ArrayHistory {
    None,
    Move,
    EqualInsertions,
    Union,
}

impl ArrayHistory {
    const fn name(self) -> &'static str {
        match self {
            Self::None => "one append",
            Self::Move => "one append after a move",
            Self::EqualInsertions => "one append after two equal concurrent insertions",
            Self::Union => "one append to two arrays that read as one",
        }
    }
}

fn edit(document: &mut AutomergeDocument, author: u8, edit: &Edit) -> Bytes {
    let actor = Actor::new(NodeId([author; 16]), &Boot([1; 16]), &id(0), 0);
    let is_new = matches!(edit, Edit::MergePatch(_));
    document.edit(&actor, edit, is_new, Wall(0)).expect("a valid edit").expect("a difference").chunk
}

/// The median time of an append.
fn append(history: ArrayHistory, elements: usize) -> Duration {
    let list = |len: usize| json!({"list": (0..len).collect::<Vec<_>>()});
    let mut document = AutomergeDocument::new(&id(0));
    let mut other = AutomergeDocument::new(&id(0));
    let creation = edit(&mut document, 1, &Edit::MergePatch(list(elements)));

    match history {
        ArrayHistory::None => {}
        ArrayHistory::Move => {
            edit(&mut document, 1, &Edit::JsonPatch(json!([{"op": "move", "from": "/list/0", "path": "/list/1"}])));
        }
        ArrayHistory::EqualInsertions => {
            other.apply(&[creation]).expect("a valid change");
            edit(&mut document, 1, &Edit::Put(list(elements + 1)));
            document.apply(&[edit(&mut other, 2, &Edit::Put(list(elements + 1)))]).expect("a valid change");
        }
        ArrayHistory::Union => {
            document.apply(&[edit(&mut other, 2, &Edit::MergePatch(list(elements)))]).expect("a valid change");
        }
    }

    let append = Edit::JsonPatch(json!([{"op": "add", "path": "/list/-", "value": 0}]));
    let mut times = Vec::new();
    for _ in 0..APPENDS {
        let start = Instant::now();
        edit(&mut document, 1, &append);
        times.push(start.elapsed());
    }
    times.sort_unstable();
    times[APPENDS / 2]
}

/// The mean processor time of a renewal after so many. The engine has no retention, so it trims nothing, as while a
/// member is down.
fn renewal(renewals: usize) -> Duration {
    let limits = Limits { document_cache_bytes: CACHE_BYTES, log_cache_bytes: CACHE_BYTES, ..Limits::default() };
    let mut node = Node { engine: engines::node(1, Recovered::new(false), limits), disk: BTreeMap::new() };
    node.settle();

    let rounds = renewals / MEASURED_SHARE;
    let registrations = (MEASURED_RENEWALS_MIN / rounds).max(REGISTRATIONS_MIN);
    node.renew(registrations, renewals - rounds / 2);
    let processor_time = || Duration::from_millis(Counters::OWN.cpu_ms().expect("Linux"));
    let before = processor_time();
    node.renew(registrations, rounds);
    (processor_time() - before).div_f64((rounds * registrations) as f64)
}

/// An engine with instant storage.
struct Node {
    engine: Engine<AutomergeDocument>,
    disk: BTreeMap<(Table, Bytes), Bytes>,
}

impl Node {
    fn renew(&mut self, registrations: usize, rounds: usize) {
        for number in (0..rounds).flat_map(|_| 0..registrations) {
            let request = EditRequest::new(id(number), Edit::Put(json!({"host": "10.0.0.7", "port": 8080})));
            let mut options = EditOptions::default();
            options.ttl = Ttl::For(Duration::from_secs(30));
            self.engine.edit_with(request, options, Wall(0), knot_engine::Instant::ZERO);
            self.settle();
        }
    }

    fn settle(&mut self) {
        let now = knot_engine::Instant::ZERO;
        while let Some(output) = self.engine.poll_output() {
            if let Output::Persist { batch, writes, .. } = output {
                for write in writes {
                    match write.value {
                        Some(value) => self.disk.insert((write.table, write.key), value),
                        None => self.disk.remove(&(write.table, write.key)),
                    };
                }
                self.engine.handle_storage(StorageEvent::Persisted(batch), now);
            } else if let Output::Load { load, query } = output {
                let rows = self.disk.range((query.table, query.start)..(query.table, query.end));
                let entries = rows.map(|((_, key), value)| (key.clone(), value.clone())).collect();
                self.engine.handle_storage(StorageEvent::Loaded { load, entries, complete: true }, now);
            } else if let Output::Verify(job) = output {
                self.engine.handle_verdict(job.run(), now);
            } else if let Output::Event(Event::Edited(_, result)) = output {
                result.expect("a valid renewal");
            }
        }
    }
}

//! Processor time and memory for many small documents: `cargo bench -p knot-engine --bench many -- [DOCUMENTS]`.
//!
//! One engine creates the documents and pushes them to another. A second process then starts from the rows, so that its
//! resident memory holds nothing else. The figures come from Linux's `/proc`.

#![expect(clippy::print_stdout, reason = "a table on stdout is the product")]

mod engines;

use std::hint::black_box;
use std::io::{BufRead, Read, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, Scope};
use knot_engine::{
    Boot, EditOptions, EditRequest, Engine, Instant, Limits, NodeId, Output, Recovered, SessionEvent, SessionId,
    StorageEvent, Table, Wall,
};
use knot_measure::{Counters, has_flag, is_cargo_bench};
use serde_json::{Value, json};

use self::engines::node;

/// The allocator of the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const DOCUMENTS: usize = 1_000_000;
/// The documents of one commit, and of one page of a list.
const BATCH: usize = 1_000;
/// The engines' clock advances as in an import of 100,000 documents a second.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
const ROW_BYTES_MAX: usize = 128;
const SESSION: SessionId = SessionId(1);
const TABLES: [Table; 2] = [Table::Meta, Table::Documents];

type Node = Engine<AutomergeDocument>;

fn main() {
    let documents = std::env::args().find_map(|argument| argument.parse().ok()).unwrap_or(DOCUMENTS);
    if has_flag("--start") {
        start(documents);
    } else if is_cargo_bench() {
        println!("{:<40} {:>12}", format!("{documents} documents"), "per document");
        first_changes(documents.min(DOCUMENTS / 10));
        let rows = import(documents);
        let mut command = Command::new(std::env::current_exe().expect("a running program"));
        let mut child =
            command.args(["--start", &documents.to_string()]).stdin(Stdio::piped()).spawn().expect("a child");
        child.stdin.take().expect("a pipe").write_all(&rows).expect("the child reads all rows");
        assert!(child.wait().expect("a child").success());
    }
}

/// Keys arrive in no order.
fn id(number: usize) -> DocumentId {
    let key = format!("user-{:010}", (number as u64 * 2_654_435_761) % (1 << 32));
    DocumentId::new(Scope::Global, "users", &key).expect("a valid name")
}

fn user(number: usize) -> Value {
    json!({
        "name": format!("User {number}"), "email": format!("user{number}@example.org"), "active": true, "quota": number,
        "tags": ["staff", "remote"], "address": {"city": "Melbourne", "postcode": "3000"}
    })
}

fn first_changes(documents: usize) {
    let actor = Actor::new(NodeId([1; 16]), &Boot([2; 16]), &id(0), 0);
    let (id, put) = (id(0), Edit::Put(user(0)));
    let created = || {
        let mut document = AutomergeDocument::new(&id);
        let made = document.edit(&actor, &put, true, Wall(0)).expect("a valid edit").expect("a change");
        (document, made.chunk)
    };
    let chunk = created().1;
    let trial = || AutomergeDocument::new(&id).trial(std::slice::from_ref(&chunk)).expect("a usable document");
    let operations: [(&str, &dyn Fn()); 5] = [
        ("document: create", &|| drop(black_box(created()))),
        ("document: create and read", &|| drop(black_box(created().0.value()))),
        ("first change: header", &|| drop(black_box(AutomergeDocument::header(&chunk)))),
        ("first change: first_value", &|| drop(black_box(AutomergeDocument::first_value(&chunk)))),
        ("first change: trial and read", &|| drop(black_box(trial().document.value()))),
    ];
    for (name, operation) in operations {
        let mut ns = 0;
        timed(&mut ns, || (0..documents).for_each(|_| operation()));
        row(name, ns, documents, "ns");
    }
}

/// Returns the rows for a start.
fn import(documents: usize) -> Vec<u8> {
    let [mut author, mut replica] = [1, 2].map(|number| node(number, Recovered::new(false), Limits::default()));
    let (mut rows, mut now) = (Vec::with_capacity(documents * ROW_BYTES_MAX), Instant::ZERO);
    let before = memory_bytes(Counters::resident_bytes);
    drain(&mut author, Some(&mut rows), now);
    drain(&mut replica, None, now);
    author.introduce(&[replica.me().record.clone()], now);
    replica.introduce(&[author.me().record.clone()], now);
    author.handle_session(SESSION, SessionEvent::Opened(replica.identity()), now);
    replica.handle_session(SESSION, SessionEvent::Opened(author.identity()), now);
    let (mut create_ns, mut receive_ns, mut answers) = (0, 0, Vec::new());
    for first in (0..documents).step_by(BATCH) {
        now = now + BATCH_INTERVAL;
        let numbers = first..documents.min(first + BATCH);
        let requests: Vec<_> = numbers.map(|number| EditRequest::new(id(number), Edit::Put(user(number)))).collect();
        let pushes = timed(&mut create_ns, || {
            for request in requests {
                author.edit_with(request, EditOptions::default(), Wall(1_800_000_000_000), now);
            }
            deliver(&mut author, answers, now);
            drain(&mut author, Some(&mut rows), now)
        });
        answers = timed(&mut receive_ns, || {
            deliver(&mut replica, pushes, now);
            drain(&mut replica, None, now)
        });
    }
    assert_eq!(replica.sequence(), documents as u64, "every push arrives");
    row("engine: create, persist and push", create_ns, documents, "ns");
    row("engine: receive and persist", receive_ns, documents, "ns");
    row(
        "engine: resident memory with caches",
        (memory_bytes(Counters::resident_bytes) - before - rows.len()) / 2,
        documents,
        "B",
    );
    rows
}

fn start(documents: usize) {
    let (before, mut ns) = (memory_bytes(Counters::resident_bytes), 0);
    let engine: Node = timed(&mut ns, || {
        let (mut input, mut recovered, mut bytes) = (std::io::stdin().lock(), Recovered::new(false), Vec::new());
        while !input.fill_buf().expect("a pipe").is_empty() {
            let mut header = [0; 4];
            input.read_exact(&mut header).expect("a header");
            let [table, key_bytes, value_bytes @ ..] = header;
            bytes.resize(usize::from(key_bytes) + usize::from(u16::from_le_bytes(value_bytes)), 0);
            input.read_exact(&mut bytes).expect("a row");
            let (key, value) = bytes.split_at(key_bytes.into());
            recovered.push(TABLES[usize::from(table)], key, value).expect("a valid row");
        }
        node(1, recovered, Limits::default())
    });
    row("start", ns, documents, "ns");
    row("start: peak resident memory", memory_bytes(Counters::peak_resident_bytes) - before, documents, "B");

    let (mut list_ns, mut feed_ns, mut listed) = (0, 0, 0);
    timed(&mut list_ns, || {
        let mut page = engine.list(&Scope::Global, "users", "", None, BATCH);
        while let Some(last) = page.last() {
            listed += page.len();
            page = engine.list(&Scope::Global, "users", "", Some(last.id.key()), BATCH);
        }
    });
    assert_eq!(listed, documents);
    timed(&mut feed_ns, || {
        (0..documents).step_by(BATCH).for_each(|after| drop(black_box(engine.changes_since(after as u64, BATCH))));
    });
    row("list", list_ns, documents, "ns");
    row("changes_since", feed_ns, documents, "ns");
    let (ids, mut ns): (Vec<_>, _) = ((0..documents).map(id).collect(), 0);
    timed(&mut ns, || ids.iter().for_each(|id| assert!(engine.summary(id).is_some())));
    row("summary by name", ns, documents, "ns");
}

fn deliver(node: &mut Node, frames: Vec<Bytes>, now: Instant) {
    for frame in frames {
        node.handle_session(SESSION, SessionEvent::Frame(frame), now);
    }
    node.handle_session(SESSION, SessionEvent::Writable { queued: 0 }, now);
    if node.poll_deadline().is_some_and(|(due, _)| due <= now) {
        node.handle_timeout(now);
    }
}

/// Performs storage requests and returns outgoing frames.
fn drain(node: &mut Node, mut rows: Option<&mut Vec<u8>>, now: Instant) -> Vec<Bytes> {
    let mut frames = Vec::new();
    while let Some(output) = node.poll_output() {
        match output {
            Output::Persist { batch, writes, .. } => {
                for write in writes {
                    let table = (0..).zip(TABLES).find(|(_, table)| *table == write.table);
                    let (Some(rows), Some((table, _)), Some(value)) = (&mut rows, table, write.value) else { continue };
                    rows.extend([table, u8::try_from(write.key.len()).expect("a short key")]);
                    rows.extend(u16::try_from(value.len()).expect("a short value").to_le_bytes());
                    rows.extend_from_slice(&write.key);
                    rows.extend_from_slice(&value);
                }
                node.handle_storage(StorageEvent::Persisted(batch), now);
            }
            Output::Load { load, .. } => {
                node.handle_storage(StorageEvent::Loaded { load, entries: Vec::new(), complete: true }, now);
            }
            Output::Verify(job) => node.handle_verdict(job.run(), now),
            Output::SendFrame { frame, .. } => frames.push(frame),
            Output::SendDatagram { .. }
            | Output::OpenSession { .. }
            | Output::OpenCircuit { .. }
            | Output::Circuit { .. }
            | Output::CloseSession { .. }
            | Output::Event(_) => {}
        }
    }
    frames
}

/// Adds the processor time of `work` to `total_ns`.
fn timed<T>(total_ns: &mut usize, work: impl FnOnce() -> T) -> T {
    let processor_ns = || {
        // The kernel updates the count when it schedules.
        std::thread::yield_now();
        first_number(&std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux"))
    };
    let before = processor_ns();
    let result = work();
    *total_ns += processor_ns() - before;
    result
}

fn memory_bytes(counter: fn(Counters) -> std::io::Result<u64>) -> usize {
    usize::try_from(counter(Counters::OWN).expect("Linux")).expect("the memory of this process")
}

fn first_number(text: &str) -> usize {
    text.split_whitespace().next().and_then(|word| word.parse().ok()).expect("a number")
}

fn row(name: &str, total: usize, documents: usize, unit: &str) {
    println!("{name:<40} {:>9} {unit}", total / documents);
}

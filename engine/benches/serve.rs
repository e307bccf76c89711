//! The cost of serving a long history: `cargo bench -p knot-engine --bench serve`.

#![expect(clippy::disallowed_methods, reason = "a bench reads the clock")]
#![expect(clippy::print_stdout, reason = "a table on stdout is the product")]

mod engines;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{DocumentId, Edit, ModelDocument, Scope};
use knot_engine::{
    EditOptions, EditRequest, Engine, Event, Instant, Limits, Output, Query, Recovered, SessionEvent, SessionId,
    StorageEvent, Table, Wall,
};
use knot_measure::is_cargo_bench;
use serde_json::json;

type Node = Engine<ModelDocument>;

fn main() {
    if !is_cargo_bench() {
        return;
    }
    println!("{:>9} {:>8} {:>10} {:>12} {:>14}", "changes", "windows", "server ms", "bytes read", "largest load");
    for changes in [1_000, 10_000, 100_000] {
        run(changes);
    }
}

#[derive(Default)]
struct Disk {
    entries: BTreeMap<(Table, Bytes), Bytes>,
    read: usize,
    largest: usize,
}

impl Disk {
    fn load(&mut self, query: &Query) -> (Vec<(Bytes, Bytes)>, bool) {
        let (mut found, mut bytes) = (Vec::new(), 0);
        let mut complete = true;
        let range = self.entries.range((query.table, query.start.clone())..(query.table, query.end.clone()));
        for ((_, key), value) in range {
            if bytes >= query.bytes_max {
                complete = false;
                break;
            }
            bytes += key.len() + value.len();
            found.push((key.clone(), value.clone()));
        }
        self.read += bytes;
        self.largest = self.largest.max(bytes);
        (found, complete)
    }
}

/// Performs storage requests and returns outgoing frames.
fn drain(node: &mut Node, disk: &mut Disk, now: Instant) -> Vec<Bytes> {
    let mut frames = Vec::new();
    while let Some(output) = node.poll_output() {
        match output {
            Output::Persist { batch, writes, .. } => {
                for write in writes {
                    let Some(value) = write.value else { continue };
                    disk.entries.insert((write.table, write.key), value);
                }
                node.handle_storage(StorageEvent::Persisted(batch), now);
            }
            Output::Load { load, query } => {
                let (entries, complete) = disk.load(&query);
                node.handle_storage(StorageEvent::Loaded { load, entries, complete }, now);
            }
            Output::Verify(job) => node.handle_verdict(job.run(), now),
            Output::SendFrame { frame, .. } => frames.push(frame),
            Output::Event(Event::StorageFailed) => unreachable!("memory does not fail"),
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

fn run(changes: u32) {
    let now = Instant::ZERO;
    let [mut server, mut asker]: [Node; 2] =
        [1, 2].map(|number| engines::node(number, Recovered::new(false), Limits::default()));
    let (mut disk, mut empty) = (Disk::default(), Disk::default());
    drain(&mut server, &mut disk, now);
    drain(&mut asker, &mut empty, now);
    let id = DocumentId::new(Scope::Global, "users", "ada").expect("a valid name");
    for count in 0..changes {
        let edit = Edit::MergePatch(json!({ "count": count }));
        server.edit_with(EditRequest::new(id.clone(), edit), EditOptions::default(), Wall(1), now);
        drain(&mut server, &mut disk, now);
    }
    (disk.read, disk.largest) = (0, 0);
    let session = SessionId(1);
    server.handle_session(session, SessionEvent::Opened(asker.identity()), now);
    asker.handle_session(session, SessionEvent::Opened(server.identity()), now);
    let mut now = now;
    let (mut took, mut windows) = (Duration::ZERO, 0);
    let mut to_server: VecDeque<Bytes> = VecDeque::new();
    while asker.summary(&id).is_none_or(|summary| summary.changes < changes) {
        now = now + Duration::from_millis(1);
        asker.handle_timeout(now);
        to_server.extend(drain(&mut asker, &mut empty, now));
        let started = std::time::Instant::now();
        for frame in to_server.drain(..) {
            server.handle_session(session, SessionEvent::Frame(frame), now);
        }
        server.handle_session(session, SessionEvent::Writable { queued: 0 }, now);
        let frames = drain(&mut server, &mut disk, now);
        took += started.elapsed();
        for frame in frames {
            // Kind 8 is a window.
            windows += u32::from(frame.first() == Some(&8));
            asker.handle_session(session, SessionEvent::Frame(frame), now);
        }
    }
    let (read, largest) = (disk.read, disk.largest);
    println!("{changes:>9} {windows:>8} {:>10} {read:>12} {largest:>14}", took.as_millis());
}

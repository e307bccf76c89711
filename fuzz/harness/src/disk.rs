//! Startup from a corrupt disk.
//!
//! An input mutates and adds entries. Recovery either rejects a record, or the node starts and answers every request.

use std::cell::OnceCell;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, Document, DocumentId, Edit, ModelDocument, Scope};
use knot_engine::wire::{Frame, Wanted};
use knot_engine::{EditRequest, Event, Limits, Recovered, Table};
use knot_testkit::{Disk, TestNode, id};
use serde_json::json;

use crate::{Script, Target};

/// Stored changes are applied without a trial and may claim 100,000 operations.
pub const TARGET: Target = Target { name: "disk", run, memory_bytes_max: 192 << 20, memory_bytes_per_byte: 256 };

const ALTERED_MAX: u8 = 8;
const KEYS: [&str; 3] = ["ada", "bob", "eve"];

thread_local! {
    static MODEL: OnceCell<Disk> = const { OnceCell::new() };
    static AUTOMERGE: OnceCell<Disk> = const { OnceCell::new() };
}

/// Returns the number of readable documents.
fn run(input: &[u8]) -> usize {
    let mut script = Script::new(input);
    if script.byte() & 1 == 0 {
        let disk = MODEL.with(|disk| disk.get_or_init(written::<ModelDocument>).clone());
        start::<ModelDocument>(alter(disk, &mut script))
    } else {
        let disk = AUTOMERGE.with(|disk| disk.get_or_init(written::<AutomergeDocument>).clone());
        start::<AutomergeDocument>(alter(disk, &mut script))
    }
}

/// An intact disk with three documents.
fn written<D: Document>() -> Disk {
    let mut node = TestNode::<D>::numbered(1, "au", Disk::new(), Limits::default());
    node.settle();
    for key in KEYS {
        node.write(&id(Scope::Global, key), 3);
    }
    node.connect_from(2, "au");
    node.now = node.now + Duration::from_secs(5);
    node.engine.handle_timeout(node.now);
    node.settle();
    node.disk
}

fn alter(mut disk: Disk, script: &mut Script<'_>) -> Disk {
    for _ in 0..script.byte() % (ALTERED_MAX + 1) {
        let at = script.index(disk.len());
        let Some(((table, key), value)) = disk.iter().nth(at).map(|(place, value)| (place.clone(), value.clone()))
        else {
            break;
        };
        match script.byte() % 6 {
            0 => drop(disk.remove(&(table, key))),
            1 => drop(disk.insert((table, key), Bytes::copy_from_slice(script.bytes()))),
            2 | 3 => drop(disk.insert((table, key), spliced(&value, script))),
            4 => drop(disk.insert((table, spliced(&key, script)), value)),
            _ => {
                let table = Table::ALL[script.index(Table::ALL.len())];
                let key = Bytes::copy_from_slice(script.bytes());
                disk.insert((table, key), Bytes::copy_from_slice(script.bytes()));
            }
        }
    }
    disk
}

fn spliced(bytes: &Bytes, script: &mut Script<'_>) -> Bytes {
    let mut bytes = bytes.to_vec();
    let at = script.index(bytes.len() + 1);
    let end = bytes.len().min(at + usize::from(script.byte() & 3));
    bytes.splice(at..end, script.bytes().iter().copied());
    bytes.into()
}

/// Starts a node from `disk`, and returns the number of documents that it can read.
fn start<D: Document>(disk: Disk) -> usize {
    let mut recovered = Recovered::new(true);
    for ((table, key), value) in &disk {
        if let Err(damage) = recovered.push(*table, key, value) {
            assert!(!damage.to_string().is_empty());
            return 0;
        }
    }

    let mut node = TestNode::<D>::numbered(1, "au", disk, Limits::default());
    node.settle();
    let session = node.connect_from(2, "au");

    let documents: Vec<DocumentId> = KEYS.map(|key| id(Scope::Global, key)).into();
    for document in &documents {
        node.engine.read(document, true, node.now);
        node.settle();
        node.engine.history(document, node.now);
        node.edit(EditRequest::new(document.clone(), Edit::MergePatch(json!({"after": 1}))));
    }

    // A peer repairs from the damaged disk, by document and by range.
    let wanted = documents.iter().map(|document| (document.clone(), Vec::new())).collect();
    node.receive(session, &Frame::Want { request: 1, wanted: Wanted::Documents { documents: wanted, after: None } });
    let range = Wanted::Range { scope: Scope::Global, prefix: Vec::new(), after: None };
    node.receive(session, &Frame::Want { request: 2, wanted: range });
    node.now = node.now + Duration::from_secs(5);
    node.engine.handle_timeout(node.now);
    node.settle();

    let answered = |of: fn(&Event) -> bool| node.events.iter().filter(|event| of(event)).count();
    assert_eq!(answered(|event| matches!(event, Event::Edited(..))), KEYS.len(), "an edit has no answer");
    assert_eq!(answered(|event| matches!(event, Event::Read(..))), KEYS.len(), "a read has no answer");
    assert_eq!(answered(|event| matches!(event, Event::History(..))), KEYS.len(), "a history has no answer");
    answered(|event| matches!(event, Event::Read(_, Ok(_))))
}

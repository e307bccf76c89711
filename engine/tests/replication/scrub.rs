//! The scrub compares what a node serves with its log.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{
    Actor, Authored, AutomergeDocument, ChangeHeader, Conflict, Cut, Document, DocumentId, Edit, EditRefused,
    Malformed, Quarantine, Scope, Trial,
};
use knot_engine::{ChangeHash, EditRequest, Event, Limits, Notice, Wall};
use knot_testkit::{Disk, TestNode, id};
use serde_json::{Value, json};

use super::values::{backfill, stored};

/// A document type with a fault in its snapshots: after loading one, it shows an extra field.
#[derive(Debug)]
struct Faulty {
    document: AutomergeDocument,
    is_resumed: bool,
}

impl Document for Faulty {
    const COMPACTS: bool = true;

    fn genesis_hash(id: &DocumentId) -> ChangeHash {
        AutomergeDocument::genesis_hash(id)
    }

    fn header(bytes: &Bytes) -> Result<ChangeHeader, Malformed> {
        AutomergeDocument::header(bytes)
    }

    fn new(id: &DocumentId) -> Self {
        Self { document: AutomergeDocument::new(id), is_resumed: false }
    }

    fn apply(&mut self, changes: &[Bytes]) -> Result<(), Quarantine> {
        self.document.apply(changes)
    }

    fn trial(self, candidates: &[Bytes]) -> Result<Trial<Self>, Quarantine> {
        let Trial { document, refused } = self.document.trial(candidates)?;
        Ok(Trial { document: Self { document, is_resumed: self.is_resumed }, refused })
    }

    fn edit(&mut self, actor: &Actor, edit: &Edit, deleted: bool, wall: Wall) -> Result<Option<Authored>, EditRefused> {
        self.document.edit(actor, edit, deleted, wall)
    }

    fn value(&mut self) -> Value {
        let mut value = self.document.value();
        if self.is_resumed {
            value["wrong"] = json!(true);
        }
        value
    }

    fn conflicts(&mut self) -> Vec<Conflict> {
        self.document.conflicts()
    }

    fn weight(&self) -> usize {
        self.document.weight()
    }

    fn compact(&mut self, cut: &Cut) -> Option<Bytes> {
        self.document.compact(cut)
    }

    fn resume(id: &DocumentId, cut: &Cut, kept: &Bytes) -> Option<Self> {
        AutomergeDocument::resume(id, cut, kept).map(|document| Self { document, is_resumed: true })
    }
}

fn read(node: &mut TestNode<Faulty>, document: &DocumentId) -> Value {
    node.events.clear();
    node.engine.read(document, false, node.now);
    node.settle();
    let view = node.events.drain(..).find_map(|event| if let Event::Read(_, view) = event { view.ok() } else { None });
    view.unwrap().value
}

/// Runs the first pass, and returns its notices.
fn scrub(node: &mut TestNode<Faulty>) -> Vec<Notice> {
    for _ in 0..70 {
        node.now = node.now + Duration::from_secs(1);
        node.engine.scrub(node.now);
        node.settle();
    }
    std::iter::from_fn(|| node.engine.poll_notice()).collect()
}

#[test]
fn a_value_that_differs_from_the_log_is_reported_and_healed() {
    let (mut node, document) = (TestNode::numbered(1, "au", Disk::new(), Limits::default()), id(Scope::Global, "ann"));
    node.settle();
    for _ in 0..200 {
        node.edit(EditRequest::new(document.clone(), Edit::Increment { pointer: "/n".to_owned(), by: 1 }));
    }
    assert_eq!(scrub(&mut node), []);

    node.restart();
    assert_eq!(read(&mut node, &document), json!({"n": 200, "wrong": true}));
    let position = node.engine.sequence();
    assert_eq!(scrub(&mut node), [Notice::Recomputed { document: document.clone() }]);
    assert_eq!(read(&mut node, &document), json!({"n": 200}));
    assert_eq!(node.engine.changes_since(position, 2).len(), 1);
}

#[test]
fn a_difference_removes_the_stored_value() {
    let (mut node, document) = (TestNode::numbered(1, "au", Disk::new(), Limits::default()), id(Scope::Global, "ann"));
    node.settle();
    for _ in 0..200 {
        node.edit(EditRequest::new(document.clone(), Edit::Increment { pointer: "/n".to_owned(), by: 1 }));
    }
    node.restart();
    node.engine.keep_values();
    backfill(&mut node, &document);
    assert_eq!(stored(&node, &document), Some(json!({"n": 200, "wrong": true})));
    scrub(&mut node);
    assert_eq!(stored(&node, &document), None);
}

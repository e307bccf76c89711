//! New documents that are stored without being opened. The oracle is a node without stored values, which opens each.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, Creations, DocumentId, Edit, Scope, Ttl};
use knot_engine::storage::VALUE_PREFIX;
use knot_engine::{EditError, EditOptions, EditRequest, Edited, Event, Limits, PutAll, Table, Wall};
use knot_json::Flat;
use knot_testkit::disk::chunks;
use knot_testkit::{Disk, TestNode, id};
use serde_json::{Value, json};

use super::values::{keeping, stored};

type Node = TestNode<AutomergeDocument>;

/// The same node as [`keeping`] returns, but it takes the general path.
fn opening() -> Node {
    let mut node = TestNode::numbered(1, "au", Disk::new(), Limits::default());
    node.settle();
    node
}

fn named(key: &str) -> DocumentId {
    id(Scope::Global, key)
}

fn samples() -> Vec<(&'static str, Value)> {
    vec![
        ("empty", json!({})),
        ("scalars", json!({"b": true, "f": -1.5, "i": -7, "n": null, "s": "é\n\"", "u": u64::MAX})),
        ("nested", json!({"z": {"y": [1, [2, {}], {"x": []}]}, "": {"a": "b"}})),
        ("long", json!({"text": "x".repeat(5_000), "list": (0..300).collect::<Vec<_>>()})),
    ]
}

fn prepare(documents: &[(&str, Value)]) -> Creations {
    let mut creations = Creations::new(Scope::Global, named("any").collection());
    let mut flat = Flat::default();
    for (key, value) in documents {
        assert!(flat.copy(value, 10, 10_000) && creations.push(key, &flat));
    }
    creations
}

fn submit(node: &mut Node, creations: Creations, only_creates: bool, options: &EditOptions) {
    let request = PutAll { creations, only_creates, replicas: 0, timeout: Duration::from_secs(1) };
    node.engine.put_all(request, options, Wall(1), node.now);
}

/// Settles, and takes the answers in the order of their requests.
fn answers(node: &mut Node) -> Vec<Result<Edited, EditError>> {
    node.settle();
    let edited = |event| if let Event::Edited(edit, result) = event { Some((edit, result)) } else { None };
    let mut answers: Vec<_> = node.events.drain(..).filter_map(edited).collect();
    answers.sort_by_key(|(edit, _)| *edit);
    answers.into_iter().map(|(_, result)| result).collect()
}

/// The changes and records of all documents.
fn document_rows(disk: &Disk) -> Vec<(Table, Bytes, Option<Bytes>)> {
    let keys = disk.keys().filter(|(table, _)| *table != Table::Meta);
    keys.map(|row| (row.0, row.1.clone(), disk.get(row).cloned())).collect()
}

fn has_values(disk: &Disk) -> bool {
    disk.keys().any(|(table, key)| *table == Table::Meta && key.starts_with(VALUE_PREFIX))
}

fn cached(node: &Node) -> usize {
    node.engine.caches().iter().map(|cache| cache.depth).sum()
}

#[test]
fn rows_and_answers_equal_those_of_open_documents() {
    for ttl in [Ttl::Keep, Ttl::For(Duration::from_secs(60)), Ttl::IfNew(Duration::from_secs(60)), Ttl::Forever] {
        let mut options = EditOptions::default();
        options.ttl = ttl;
        let (mut together, mut singly, mut oracle): (Node, Node, Node) =
            (keeping(Disk::new()), keeping(Disk::new()), opening());

        submit(&mut together, prepare(&samples()), false, &options);
        for node in [&mut singly, &mut oracle] {
            for (key, value) in samples() {
                let request = EditRequest::new(named(key), Edit::Put(value));
                node.engine.edit_with(request, options.clone(), Wall(1), node.now);
            }
        }

        let expected = answers(&mut oracle);
        assert!(expected.len() == samples().len() && cached(&oracle) > 0 && !has_values(&oracle.disk));
        for node in [&mut together, &mut singly] {
            assert_eq!(answers(node), expected, "{ttl:?}");
            assert_eq!(document_rows(&node.disk), document_rows(&oracle.disk), "{ttl:?}");
            assert_eq!(cached(node), 0);
            assert!(samples().into_iter().all(|(key, value)| stored(node, &named(key)) == Some(value)));
        }
    }
}

#[test]
fn a_peers_creations_get_the_rows_of_open_documents() {
    let first_change = |(key, value)| {
        let mut author: Node = TestNode::numbered(2, "au", Disk::new(), Limits::default());
        author.put(&named(key), value);
        (named(key), chunks(&author.disk))
    };
    let pushed: Vec<_> = samples().into_iter().map(first_change).collect();

    let (mut node, mut oracle): (Node, Node) = (keeping(Disk::new()), opening());
    for node in [&mut node, &mut oracle] {
        let peer = node.connect_from(2, "au");
        for (document, changes) in &pushed {
            assert!(node.push(peer, document, changes.clone()));
        }
    }

    assert_eq!(document_rows(&node.disk), document_rows(&oracle.disk));
    assert_eq!(cached(&node), 0);
    for (key, value) in samples() {
        assert_eq!(stored(&node, &named(key)).as_ref(), Some(&value));
        assert_eq!(node.read(&named(key)), Ok(value));
    }
}

#[test]
fn a_request_for_a_document_that_is_not_durable_yet_follows_its_creation() {
    let mut node: Node = keeping(Disk::new());
    let lines = [("a", json!({"n": 1})), ("b", json!({"n": 1})), ("a", json!({"n": 2})), ("c", json!({"n": 1}))];
    submit(&mut node, prepare(&lines), false, &EditOptions::default());
    submit(&mut node, prepare(&[("b", json!({"n": 3}))]), true, &EditOptions::default());
    node.edit(EditRequest::new(named("c"), Edit::Delete));

    let created: Vec<Option<bool>> = answers(&mut node).into_iter().map(|it| it.ok().map(|it| it.created)).collect();
    assert_eq!(created, [Some(true), Some(true), Some(false), Some(true), None, Some(false)]);

    node.restart();
    assert_eq!([node.read(&named("a")), node.read(&named("b"))], [Ok(json!({"n": 2})), Ok(json!({"n": 1}))]);
    assert!(node.read(&named("c")).is_err());
}

#[test]
fn a_read_waits_for_a_creation_that_is_not_durable_yet() {
    let mut node: Node = keeping(Disk::new());
    submit(&mut node, prepare(&[("a", json!({"n": 1}))]), false, &EditOptions::default());
    assert_eq!(node.read(&named("a")), Ok(json!({"n": 1})));
}

#[test]
fn the_last_line_for_a_document_wins_whichever_lines_equal_its_stored_value() {
    for numbers in (0..27).map(|code| [code % 3, code / 3 % 3, code / 9]) {
        let mut node: Node = keeping(Disk::new());
        node.put(&named("a"), json!({"n": 0}));
        node.events.clear();
        let sequence = node.engine.summary(&named("a")).unwrap().sequence;

        let mut creations = prepare(&numbers.map(|number| ("a", json!({"n": number}))));
        for index in 0..numbers.len() {
            creations.compare(index, br#"{"n":0}"#, sequence, true);
        }
        submit(&mut node, creations, false, &EditOptions::default());

        let changed: Vec<bool> = answers(&mut node).into_iter().map(|answer| answer.unwrap().changed).collect();
        assert_eq!(changed, [numbers[0] != 0, numbers[1] != numbers[0], numbers[2] != numbers[1]], "{numbers:?}");
        assert_eq!(node.read(&named("a")), Ok(json!({"n": numbers[2]})), "{numbers:?}");
    }
}

#[test]
fn a_full_disk_refuses_creations_and_leaves_their_names_unused() {
    let mut node: Node = keeping(Disk::new());
    node.faults.full = true;
    submit(&mut node, prepare(&samples()), true, &EditOptions::default());
    let refused = answers(&mut node);
    assert!(refused.len() == samples().len() && refused.iter().all(Result::is_err), "{refused:?}");
    assert!(node.read(&named("empty")).is_err() && document_rows(&node.disk).is_empty());

    node.faults.full = false;
    node.wait(Duration::from_secs(10));
    submit(&mut node, prepare(&samples()), true, &EditOptions::default());
    let accepted = answers(&mut node);
    assert!(accepted.len() == samples().len() && accepted.iter().flatten().all(|it| it.created), "{accepted:?}");
    assert!(samples().into_iter().all(|(key, value)| node.read(&named(key)) == Ok(value)));
}

#[test]
fn an_equal_stored_value_spares_the_load_only_while_it_is_current() {
    let mut node: Node = keeping(Disk::new());
    node.put(&named("a"), json!({"n": 1}));
    let sequence = node.engine.summary(&named("a")).unwrap().sequence;
    let repeat = |node: &mut Node| {
        let mut creations = prepare(&[("a", json!({"n": 1}))]);
        creations.compare(0, br#"{"n":1}"#, sequence, true);
        submit(node, creations, false, &EditOptions::default());
        answers(node).pop().unwrap().unwrap().changed
    };

    node.load_bytes.clear();
    assert!(!repeat(&mut node) && node.load_bytes.is_empty());

    // This edit overtakes the comparison. It is not durable yet for the first repetition, but for the second it is.
    for is_durable in [false, true] {
        let request = EditRequest::new(named("a"), Edit::Put(json!({"n": 2})));
        node.engine.edit_with(request, EditOptions::default(), Wall(1), node.now);
        if is_durable {
            node.settle();
        }
        assert!(repeat(&mut node));
        assert_eq!(node.read(&named("a")), Ok(json!({"n": 1})));
    }
}

#[test]
fn an_import_keeps_only_the_content_that_was_in_use() {
    let mut node: Node = keeping(Disk::new());
    let content_bytes = |node: &Node| {
        let [_logs, content] = node.engine.caches();
        content.depth
    };
    let import = |node: &mut Node, number: u32| {
        submit(node, prepare(&[("a", json!({"n": number}))]), false, &EditOptions::default());
        assert!(answers(node).pop().unwrap().unwrap().changed);
    };

    import(&mut node, 1);
    import(&mut node, 2);
    assert_eq!(content_bytes(&node), 0);

    // The log is still in the cache, which shows that the document is edited often.
    import(&mut node, 3);
    assert!(content_bytes(&node) > 0);
    assert_eq!(node.read(&named("a")), Ok(json!({"n": 3})));
}

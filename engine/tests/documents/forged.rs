//! Deletes among forged changes. Each case checks both the document and the oracle that the simulator uses.

use std::collections::BTreeMap;

use knot_engine::NodeId;
use knot_engine::documents::{AutomergeDocument, ChangeHeader, Document, Judgement, ModelDocument};
use knot_testkit::Backend;
use knot_testkit::forge::{Content, Draft, actor, encode, value_of};
use knot_testkit::replica::{Replica, id};
use knot_testkit::rules::{Changes, last_op};
use serde_json::{Value, json};

const DELETE: &str = "";

/// The indexes of a change's parents, and the field that it sets to 1, or [`DELETE`]. Later changes have greater actors.
type Step<'a> = (&'a [usize], &'a str);

fn read<D: Document + Clone>(kind: Backend, steps: &[Step<'_>]) -> Option<Value> {
    let (mut replica, mut headers, mut contents) = (Replica::<D>::new(1), Vec::<ChangeHeader>::new(), BTreeMap::new());
    for (number, (parents, field)) in (0..).zip(steps) {
        let parents = || parents.iter().map(|parent| &headers[*parent]);
        let draft = Draft {
            deps: parents().map(|parent| parent.hash).chain([D::genesis_hash(&id())]).collect(),
            actor: actor(NodeId([2; 16]), number, &[]),
            seq: 1,
            start_op: parents().map(last_op).max().unwrap_or(0) + 1,
            content: if *field == DELETE { Content::Delete } else { Content::Writes(vec![((*field).to_owned(), 1)]) },
        };
        let chunk = encode(kind, &draft).unwrap();
        assert_eq!(replica.receive(&chunk), Judgement::Admit);
        let header = D::header(&chunk).unwrap();
        contents.insert(header.hash, draft.content);
        headers.push(header);
    }
    let live: Changes = headers.into_iter().map(|header| (header.hash, header)).collect();
    let shown = (!replica.log.is_deleted()).then(|| replica.doc.value());
    assert_eq!(value_of(kind, &live, |hash| contents.get(hash)), shown, "the oracle differs from the document");
    shown
}

fn reads(steps: &[Step<'_>]) -> Option<Value> {
    read::<AutomergeDocument>(Backend::Automerge, steps)
}

#[test]
fn a_deleted_document_does_not_show_through_a_concurrent_creation() {
    let steps: [Step<'_>; 4] = [(&[], "old"), (&[0], "edit"), (&[1], DELETE), (&[], "new")];
    assert_eq!(reads(&steps[..3]), None);
    assert_eq!(reads(&steps), Some(json!({"new": 1})));
    assert_eq!(read::<ModelDocument>(Backend::Model, &steps), Some(json!({"old": 1, "edit": 1, "new": 1})));
}

#[test]
fn a_revived_document_is_whole_and_merges_with_a_concurrent_creation() {
    let steps: [Step<'_>; 5] = [(&[], "old"), (&[0], "unseen"), (&[1], DELETE), (&[0], "edit"), (&[], "new")];
    assert_eq!(reads(&steps), Some(json!({"old": 1, "unseen": 1, "edit": 1, "new": 1})));
}

#[test]
fn an_edit_of_merged_creations_is_revived_with_one_of_them() {
    let reviving =
        |creation| reads(&[(&[], "a"), (&[], "b"), (&[0, 1], "both"), (&[2], DELETE), (&[creation], "edit")]);
    assert_eq!(reviving(0), Some(json!({"a": 1, "edit": 1})));
    assert_eq!(reviving(1), Some(json!({"b": 1, "both": 1, "edit": 1})));
}

/// Earlier releases recreate a document by removing its fields, so their changes keep what they do not remove.
#[test]
fn a_write_of_an_earlier_release_continues_the_deleted_document_that_it_saw() {
    let steps: [Step<'_>; 5] = [(&[], "old"), (&[0], DELETE), (&[1], "deleted"), (&[2], DELETE), (&[1], "new")];
    assert_eq!(reads(&steps), Some(json!({"old": 1, "deleted": 1, "new": 1})));
}

//! A base lasts however many bytes were written since, and takes any body that a write without a base takes.

use std::cell::Cell;

use knot_engine::documents::{DocumentId, Edit, IdempotencyKey};
use knot_engine::{BaseVersion, EditOptions, EditRequest, Etag, Query, Table};
use knot_testkit::cluster::Cluster;
use knot_testkit::disk::scan;
use knot_testkit::returns::bases::{DAY, Route, write, write_on_kept};
use serde_json::{Map, Value, json};

use super::bases::assert_all_merge;
use crate::replication::late::named;

const NOTE_BYTES: usize = 100_000;
const SAVES: usize = 200;
const LOG_BYTES: usize = NOTE_BYTES * SAVES;

fn note(number: usize) -> String {
    format!("{number:010}").repeat(NOTE_BYTES / 10)
}

fn merge(id: &DocumentId, patch: Value) -> EditRequest {
    EditRequest::new(id.clone(), Edit::MergePatch(patch))
}

/// What the response to a retry names as the next base.
fn version_after(cluster: &mut Cluster, node: usize, request: EditRequest, key: &str) -> Option<Etag> {
    let server = &mut cluster.nodes[node];
    let options = EditOptions::default().with_key(IdempotencyKey::new(key.as_bytes()));
    let edit = server.engine.based_edit(&request.document, request.edit, &options);
    server.engine.stored(&request.document).version_after(&|query| Some(scan(&server.disk, query).0), &edit)
}

#[test]
fn a_base_and_its_branch_outlast_many_saves_of_a_long_note() {
    let mut cluster = Cluster::keeping(1, DAY);
    let id = named("note");
    let first = cluster.edit(0, &id, Edit::Put(json!({"text": ""}))).unwrap().etag;
    cluster.patch(0, &id, json!({"text": note(0)}));
    let mut kept = None;
    let ticked = write_on_kept(&mut cluster, 0, merge(&id, json!({"done": true})), first, "tick", &mut kept).unwrap();
    let etags: Vec<Etag> = (1..=SAVES)
        .map(|number| cluster.edit(0, &id, Edit::MergePatch(json!({"text": note(number)}))).unwrap().etag)
        .collect();

    assert_eq!(version_after(&mut cluster, 0, merge(&id, json!({"done": true})), "tick"), Some(ticked));
    let second = write_on_kept(&mut cluster, 0, merge(&id, json!({"done": 2})), ticked, "kept", &mut kept).unwrap();
    write(&mut cluster, 0, merge(&id, json!({"done": 3})), second, "rebuilt").unwrap();
    write(&mut cluster, 0, merge(&id, json!({"other": true})), first, "first").unwrap();
    assert_eq!(cluster.read(0, &id), Ok(json!({"text": note(SAVES), "done": 3, "other": true})));
    assert!(cluster.contested(0, &id).is_empty());

    // Without snapshots, a late version consists of nearly the whole log.
    let server = &mut cluster.nodes[0];
    let [largest_read, all_reads] = [(); 2].map(|()| Cell::new(0));
    let read = |query: &Query| {
        let (rows, _, bytes) = if query.table == Table::Meta { Default::default() } else { scan(&server.disk, query) };
        largest_read.set(largest_read.get().max(bytes));
        all_reads.set(all_reads.get() + bytes);
        Some(rows)
    };
    let edit = server.engine.based_edit(&id, Edit::MergePatch(json!({"done": 4})), &EditOptions::default());
    let rebase = server.engine.stored(&id).rebase(&read, BaseVersion::Etag(etags[SAVES - 2]), &edit, None);
    let weight = rebase.unwrap().unwrap().continuation().unwrap().weight();
    assert!(weight < LOG_BYTES / 2 && largest_read.get() < LOG_BYTES / 10, "{weight} {largest_read:?}");
    assert!(all_reads.get() < LOG_BYTES * 21 / 10, "{all_reads:?}");
}

#[test]
fn a_client_saves_a_long_note_many_times_on_its_own_branch() {
    let mut cluster = Cluster::keeping(1, DAY);
    let id = named("note");
    let mut base = cluster.edit(0, &id, Edit::Put(json!({"text": ""}))).unwrap().etag;
    cluster.patch(0, &id, json!({"other": true}));

    let mut kept = None;
    for number in 0..SAVES {
        // The last save finds its branch only in the log.
        kept.take_if(|_| number == SAVES - 1);
        let save = merge(&id, json!({"text": note(number)}));
        base = write_on_kept(&mut cluster, 0, save, base, &number.to_string(), &mut kept).unwrap();
        let weight = kept.as_ref().unwrap().weight();
        assert!(weight < LOG_BYTES / 2, "{weight} bytes after {number} saves");
    }
    assert_eq!(cluster.read(0, &id), Ok(json!({"text": note(SAVES - 1), "other": true})));
    assert!(cluster.contested(0, &id).is_empty());
}

#[test]
fn edits_merge_alike_with_the_smallest_pages_and_parts() {
    let knobs = [("outline_page_bytes", 1), ("branch_held_bytes", 1), ("carried_part_bytes", 100)];
    knot_engine::knobs::set(knobs.map(|(name, value)| (name.to_owned(), value)).into());
    assert_all_merge(&Route::ALL, 3, 10);
}

#[test]
fn a_large_body_is_not_refused_for_having_a_base() {
    let numbers = |range: std::ops::Range<usize>| range.collect::<Vec<_>>();
    let fields = |add: usize| (0..40_000).map(|n| (format!("{n:x}"), json!(n + add))).collect::<Map<_, _>>();
    let records = |ids: Vec<usize>| ids.into_iter().map(|id| json!({"id": id, "name": "n".repeat(40)})).collect();
    let cases: [(&str, Value, Value); _] = [
        ("a text", json!(""), json!("t".repeat(1_040_000))),
        (
            "appended elements",
            json!(["first"]),
            [json!("first")].into_iter().chain((0..60_000).map(Value::from)).collect(),
        ),
        ("new records", json!(null), records(numbers(0..14_000))),
        ("changed fields", fields(0).into(), fields(1).into()),
        ("a reversed array", json!(numbers(0..60_000)), (0..60_000).rev().collect()),
    ];

    let mut cluster = Cluster::keeping(1, DAY);
    let mut failures = Vec::new();
    for (name, before, after) in cases {
        let id = named(&name.replace(' ', "-"));
        let base = cluster.edit(0, &id, Edit::Put(json!({"body": before}))).unwrap().etag;
        cluster.patch(0, &id, json!({"other": true}));

        let put = EditRequest::new(id.clone(), Edit::Put(json!({"body": after})));
        match write(&mut cluster, 0, put.clone(), base, "large") {
            Ok(next) => {
                assert!(cluster.read(0, &id) == Ok(json!({"body": after, "other": true})), "{name}");
                assert_eq!(version_after(&mut cluster, 0, put, "large"), Some(next), "{name}");
                write(&mut cluster, 0, merge(&id, json!({"next": true})), next, "next").unwrap();
            }
            Err(refusal) => failures.push(format!("{name}: {refusal:?}")),
        }
    }
    assert_eq!(failures, [""; 0]);
}

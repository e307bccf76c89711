//! A write with a base merges like a concurrent one: every short history reads the same either way.
//!
//! In the oracle, the two away sides of a history are partitioned servers. Here they are clients that have read the first
//! version, and send their edits one by one after those of the cluster.

use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, EditRefused, IdempotencyKey};
use knot_engine::transfer::{Continuation, Rebased};
use knot_engine::{BaseVersion, EditBase, EditError, EditOptions, EditRequest, Edited, Etag, Event, Query, Wall};
use knot_testkit::disk::scan;
use knot_testkit::draw::Draw;
use serde_json::{Value, json};

use super::histories::{CLUSTER, History, Verb, start};
use super::readings::Reading;
use super::{HISTORIES_PER_CLUSTER, send};
use crate::replication::cluster::{Cluster, EXPIRY_MS};
use crate::replication::late::named;

const DAY: Duration = Duration::from_secs(86_400);

/// Where the clients send their edits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// To the server that has made the cluster's edits.
    OneServer,
    /// Each to a server of its own. These have the cluster's edits, but cannot reach each other, and keep no branch.
    OwnServers,
    /// Like `OneServer`, but each edit first goes to a partitioned server without the cluster's edits, whose response is lost.
    Retried,
    /// Like `Retried`, but the servers sync after each edit.
    RetriedAndSynced,
}

impl Route {
    pub(crate) const ALL: [Self; 4] = [Self::OneServer, Self::OwnServers, Self::Retried, Self::RetriedAndSynced];
}

/// Why a write with a base was not acknowledged.
#[derive(Debug, PartialEq)]
pub(super) enum Refusal {
    UnknownBase,
    LostDelete,
    Edit(EditError),
}

/// The clients of one history.
struct Clients<'a> {
    history: &'a History,
    id: &'a DocumentId,
    /// The version of each side.
    bases: [Etag; 3],
    /// The branch of each side, as the server of its last response has kept it.
    kept: [Option<Continuation>; 3],
    /// A server has refused a write that a merge would have taken, so the oracle does not apply.
    has_excuse: bool,
}

/// Checks `per_mille` of the histories with this many edits, for each of these routes.
pub(crate) fn assert_all_merge(routes: &[Route], edits: u32, per_mille: u64) {
    // Every write has a key of its own here, and no time passes.
    let left_out = [Verb::AddOnce, Verb::AppendOnce, Verb::PutOnce, Verb::Expire];
    let mut draw = Draw::new(u64::from(edits), "bases");
    let mut histories: Vec<History> = History::all(edits).filter(|it| it.nodes_with(&left_out).is_empty()).collect();
    histories.retain(|_| draw.chance(per_mille));

    let mut failures = Vec::new();
    let mut checked = 0;
    for batch in histories.chunks(HISTORIES_PER_CLUSTER) {
        let merged = run_concurrently(batch);
        for &route in routes {
            for ((history, merged), based) in batch.iter().zip(&merged).zip(run_with_bases(batch, route)) {
                let Some(based) = based else { continue };
                checked += 1;
                if let Err(law) = based.check_based(merged, history) {
                    failures.push(format!("{law}: {route:?} {history}\n  merged: {merged}\n  based:  {based}"));
                }
            }
        }
    }

    let excused = histories.len() * routes.len() - checked;
    assert!(failures.is_empty(), "{}\n{} of {checked} histories fail", failures.join("\n"), failures.len());
    assert!(checked > excused);
    println!("{checked} histories of {edits} edits merge alike with a base; {excused} have a refusal after a delete");
}

#[test]
fn all_pairs_of_edits_merge_alike_with_a_base() {
    assert_all_merge(&Route::ALL, 2, 1_000);
}

#[test]
fn some_histories_of_three_edits_merge_alike_with_a_base() {
    assert_all_merge(&Route::ALL, 3, 10);
}

#[test]
fn the_lost_attempt_of_a_move_does_not_undo_a_later_move() {
    let histories = [History::new(&[(1, Verb::MoveFirst); 3])];
    assert_eq!(run_with_bases(&histories, Route::Retried), [run_concurrently(&histories).pop()]);
}

#[test]
fn an_element_that_returns_from_a_conflict_keeps_its_place() {
    let edits = [(0, Verb::RemoveFirst), (2, Verb::EditFirst), (1, Verb::Insert), (1, Verb::ReplaceFirst)];
    let histories = [History::new(&edits)];
    let merged = run_concurrently(&histories).pop().unwrap();
    for route in Route::ALL {
        let based = run_with_bases(&histories, route).pop().flatten().unwrap();
        assert_eq!(based.check_based(&merged, &histories[0]), Ok(()), "{based}");
    }
}

#[test]
fn the_lost_attempts_of_a_recreation_do_not_undo_a_later_delete() {
    let (mut cluster, ids) = partitioned_cluster(&[History::new(&[])]);
    let request = |edit: Edit| EditRequest::new(ids[0].clone(), edit);
    let first = cluster.nodes[0].engine.summary(&ids[0]).unwrap().etag;
    let [recreated, _lost] = [0, 1].map(|node| {
        let deleted = write(&mut cluster, node, request(Edit::Delete), first, "delete").unwrap();
        write(&mut cluster, node, request(Edit::Put(json!({"new": 1}))), deleted, "create").unwrap()
    });

    write(&mut cluster, 0, request(Edit::Delete), recreated, "again").unwrap();
    cluster.converge();
    assert!(cluster.nodes.iter().all(|node| node.engine.summary(&ids[0]).unwrap().deleted));
}

#[test]
fn a_list_keeps_its_order_however_many_of_its_edits_each_server_has_taken() {
    const PARTITIONED_EDITS_MAX: usize = 6;
    let (mut cluster, ids) = partitioned_cluster(&vec![History::new(&[]); knot_measure::sampled(1_000)]);
    let mut draw = Draw::new(1, "orders");
    let mut copies = Vec::new();
    for id in &ids {
        let mut list = start()["list"].as_array().unwrap().clone();
        let first = cluster.nodes[0].engine.summary(id).unwrap().etag;

        // Each server gets the client's edits up to some number, as if its last response were lost.
        let taken = [(); 3].map(|()| draw.index(PARTITIONED_EDITS_MAX + 1));
        let mut bases = [first; 3];
        let mut kept = [None, None, None];
        let mut latest = first;
        for number in 0..taken.into_iter().max().unwrap() {
            let key = number.to_string();
            let request = EditRequest::new(id.clone(), edit_list(&mut list, &key, &mut draw));
            for node in (0..3).filter(|node| number < taken[*node]) {
                latest =
                    write_on_kept(&mut cluster, node, request.clone(), bases[node], &key, &mut kept[node]).unwrap();
                bases[node] = latest;
            }
        }
        copies.push((id, list, latest, taken));
    }

    // The first read of each server makes its correction, so these are concurrent too.
    sync_and_split(&mut cluster);
    let mut failures = Vec::new();
    for (id, list, _, taken) in &copies {
        for node in 0..3 {
            let read = cluster.read(node, id).unwrap()["list"].take();
            if read != json!(list) {
                failures.push(format!("{id} after {taken:?} edits: {read} is not {}", json!(list)));
            }
        }
    }

    cluster.converge();
    for (id, mut list, mut base, taken) in copies {
        for key in ["next", "last"] {
            let request = EditRequest::new(id.clone(), edit_list(&mut list, key, &mut draw));
            base = write(&mut cluster, 0, request, base, key).unwrap();
        }
        let read = cluster.read(0, id).unwrap()["list"].take();
        if read != json!(list) {
            failures.push(format!("{id} after {taken:?} and further edits: {read} is not {}", json!(list)));
        }
    }
    assert!(failures.is_empty(), "{}\n{} reads are wrong", failures.join("\n"), failures.len());
}

#[test]
fn a_server_finds_a_version_that_only_a_third_one_has_held() {
    let mut cluster = Cluster::keeping(3, DAY);
    let id = named("mixed");
    cluster.patch(0, &id, json!({"list": ["a", "b"]}));

    // Server 2 gets the first edit of each writer. The writers then continue without having seen each other.
    for writer in [0, 1] {
        cluster.split(&[&[0], &[1]]);
        cluster.patch(writer, &id, json!({ format!("by {writer}"): true }));
    }
    let disks = [0, 1].map(|writer| cluster.nodes[writer].disk.clone());
    cluster.converge();
    let base = cluster.nodes[2].engine.summary(&id).unwrap().etag;
    cluster.split(&[&[0], &[1]]);
    for (writer, disk) in disks.into_iter().enumerate() {
        cluster.start(writer, disk);
        cluster.count_to(writer, &id, 40);
    }
    cluster.edit(0, &id, Edit::JsonPatch(json!([{"op": "add", "path": "/list/0", "value": "c"}]))).unwrap();
    cluster.converge();

    let removal = Edit::JsonPatch(json!([{"op": "remove", "path": "/list/0"}]));
    write(&mut cluster, 0, EditRequest::new(id.clone(), removal), base, "key").unwrap();
    assert_eq!(cluster.read(0, &id).unwrap()["list"], json!(["c", "b"]));
}

#[test]
fn a_branch_outlives_snapshots_and_restarts_but_not_a_trim() {
    let mut cluster = Cluster::new(1);
    let id = named("long");
    let mut base = cluster.edit(0, &id, Edit::Put(json!({"own": 0}))).unwrap().etag;
    let set = |number: u32| EditRequest::new(id.clone(), Edit::MergePatch(json!({"own": number})));
    for number in 1..=5 {
        cluster.count_to(0, &id, 30);
        cluster.restart(0);
        base = write(&mut cluster, 0, set(number), base, &number.to_string()).unwrap();
    }
    assert_eq!(cluster.read(0, &id), Ok(json!({"own": 5, "count": 29})));
    assert!(cluster.contested(0, &id).is_empty());

    cluster.run(3 * EXPIRY_MS);
    assert_eq!(write(&mut cluster, 0, set(6), base, "6"), Err(Refusal::UnknownBase));
}

#[test]
fn a_kept_branch_gives_the_version_that_a_rebuilt_one_would() {
    let (mut cluster, ids) = partitioned_cluster(&[History::new(&[])]);
    let mut base = cluster.nodes[0].engine.summary(&ids[0]).unwrap().etag;
    let mut list = start()["list"].as_array().unwrap().clone();
    let mut draw = Draw::new(1, "kept");
    let mut kept = None;
    for number in 0..60 {
        for node in [0, 1] {
            cluster.patch(node, &ids[0], json!({ format!("by {node}"): number }));
        }

        let key = number.to_string();
        let request = EditRequest::new(ids[0].clone(), edit_list(&mut list, &key, &mut draw));
        let rebuilt = write(&mut cluster, 1, request.clone(), base, &key).unwrap();
        base = write_on_kept(&mut cluster, 0, request, base, &key, &mut kept).unwrap();
        assert_eq!(base, rebuilt);
    }
    assert_eq!([0, 1].map(|node| cluster.read(node, &ids[0]).unwrap()["list"].take()), [json!(list), json!(list)]);
}

#[test]
fn edits_of_a_removed_element_leave_one_conflict_with_all_of_them() {
    let mut cluster = Cluster::keeping(1, DAY);
    let id = named("removed");
    let mut base = cluster.edit(0, &id, Edit::Put(json!({"list": [{"id": 1, "old": 1}]}))).unwrap().etag;
    cluster.patch(0, &id, json!({"list": []}));

    for element in [json!({"id": 1, "old": 1, "a": 1}), json!({"id": 1, "old": 1, "a": 2}), json!({"id": 1, "a": 2})] {
        let put = EditRequest::new(id.clone(), Edit::Put(json!({"list": [element]})));
        base = write(&mut cluster, 0, put, base, &element.to_string()).unwrap();
        assert_eq!(cluster.contested(0, &id), [json!(null), element]);
    }
}

/// Inserts, replaces or moves a random element of a client's copy, and returns that edit.
fn edit_list(list: &mut Vec<Value>, mark: &str, draw: &mut Draw) -> Edit {
    let [from, to] = [(); 2].map(|()| draw.index(list.len()));
    let op = *draw.pick(&["add", "replace", "move"]);
    match op {
        "add" => list.insert(to, mark.into()),
        "replace" => list[to] = mark.into(),
        _ => {
            let moved = list.remove(from);
            list.insert(to, moved);
        }
    }
    Edit::JsonPatch(json!([{"op": op, "from": format!("/list/{from}"), "path": format!("/list/{to}"), "value": mark}]))
}

/// A cluster with a document for each history, whose servers cannot reach each other.
fn partitioned_cluster(histories: &[History]) -> (Cluster, Vec<DocumentId>) {
    let mut cluster = Cluster::keeping(3, DAY);
    let ids: Vec<DocumentId> = (0..histories.len()).map(|number| named(&number.to_string())).collect();
    for id in &ids {
        cluster.patch(CLUSTER, id, start());
    }
    sync_and_split(&mut cluster);
    (cluster, ids)
}

fn sync_and_split(cluster: &mut Cluster) {
    cluster.converge();
    cluster.split(&[&[1], &[2]]);
}

fn run_concurrently(histories: &[History]) -> Vec<Reading> {
    let (mut cluster, ids) = partitioned_cluster(histories);
    for (history, id) in histories.iter().zip(&ids) {
        send(&mut cluster, history, id, 0..history.len());
    }
    cluster.converge();
    ids.iter().map(|id| Reading::new(&mut cluster, id)).collect()
}

fn run_with_bases(histories: &[History], route: Route) -> Vec<Option<Reading>> {
    let (mut cluster, ids) = partitioned_cluster(histories);
    let mut all_clients = Vec::new();
    for (history, id) in histories.iter().zip(&ids) {
        let first = cluster.nodes[CLUSTER].engine.summary(id).unwrap().etag;
        all_clients.push(Clients { history, id, bases: [first; 3], kept: Default::default(), has_excuse: false });
        send(&mut cluster, history, id, 0..history.first_late());
    }
    if route == Route::OwnServers {
        sync_and_split(&mut cluster);
    }

    for late_step in 0..histories[0].len() {
        for clients in &mut all_clients {
            clients.send(&mut cluster, clients.history.first_late() + late_step, route);
        }
        if route == Route::RetriedAndSynced {
            sync_and_split(&mut cluster);
        }
    }

    cluster.converge();
    all_clients.iter().map(|clients| (!clients.has_excuse).then(|| Reading::new(&mut cluster, clients.id))).collect()
}

impl Clients<'_> {
    fn send(&mut self, cluster: &mut Cluster, step: usize, route: Route) {
        if step >= self.history.len() {
            return;
        }

        for (number, (side, request, _)) in self.history.requests(self.id, step..step + 1).into_iter().enumerate() {
            let key = format!("{step}.{number}");
            if matches!(route, Route::Retried | Route::RetriedAndSynced) {
                write(cluster, side, request.clone(), self.bases[side], &key).ok();
            }

            let node = if route == Route::OwnServers { side } else { CLUSTER };
            if route == Route::OwnServers {
                self.kept[side] = None;
            }
            match write_on_kept(cluster, node, request, self.bases[side], &key, &mut self.kept[side]) {
                Ok(next) => self.bases[side] = next,
                Err(Refusal::LostDelete | Refusal::Edit(EditError::Refused(EditRefused::BaseReplaced))) => {
                    let has_other_side = self.history.nodes().take(step).any(|other| other != side);
                    let has_delete = !self.history.nodes_with(&[Verb::Delete, Verb::Recreate]).is_empty();
                    assert!(has_other_side && has_delete, "{route:?} {}", self.history);
                    self.has_excuse = true;
                }
                // An edit of something that its own side has removed fails in the oracle too.
                Err(Refusal::Edit(EditError::Refused(_) | EditError::Gone)) => {}
                Err(other) => panic!("{other:?}: {route:?} {}", self.history),
            }
        }
    }
}

/// Takes the steps of a driver. Returns the client's next base.
pub(super) fn write(
    cluster: &mut Cluster,
    node: usize,
    request: EditRequest,
    base: Etag,
    key: &str,
) -> Result<Etag, Refusal> {
    write_on_kept(cluster, node, request, base, key, &mut None)
}

/// Like [`write`], for a driver that keeps the client's branch from one edit to the next.
pub(super) fn write_on_kept(
    cluster: &mut Cluster,
    node: usize,
    request: EditRequest,
    base: Etag,
    key: &str,
    kept: &mut Option<Continuation>,
) -> Result<Etag, Refusal> {
    let earlier = kept.take();
    let options = EditOptions::default().with_key(IdempotencyKey::new(key.as_bytes()));
    let submit = |cluster: &mut Cluster, base: EditBase| -> Result<Edited, Refusal> {
        let mut options = options.clone();
        options.base = Some(base);
        cluster.nodes[node].engine.edit_with(request.clone(), options, Wall(1), cluster.now);
        let answer = |event| if let Event::Edited(_, answer) = event { Some(answer) } else { None };
        cluster.answer(node, answer).map_err(Refusal::Edit)
    };
    match submit(cluster, EditBase::Present(BaseVersion::Etag(base))) {
        Err(Refusal::Edit(EditError::BaseOutdated)) => {}
        outcome => return outcome.map(|edited| edited.etag),
    }

    let server = &mut cluster.nodes[node];
    let edit = server.engine.based_edit(&request.document, request.edit.clone(), &options);
    let stored = server.engine.stored(&request.document);
    let present = stored.etag().unwrap();
    let read = |query: &Query| Some(scan(&server.disk, query).0);
    let rebase = stored.rebase(&read, BaseVersion::Etag(base), &edit, earlier).unwrap().ok_or(Refusal::UnknownBase)?;
    let continuation = rebase.continuation();

    match rebase.outcome.map_err(Refusal::Edit)? {
        Rebased::Branch(branch, next) => {
            if submit(cluster, EditBase::Earlier(branch))?.changed {
                *kept = continuation;
            }
            Ok(next)
        }
        Rebased::Unchanged => Ok(base),
        Rebased::Deletes | Rebased::LosesDelete if stored.is_deleted() => Ok(present),
        Rebased::Deletes => submit(cluster, EditBase::Present(BaseVersion::Etag(present))).map(|edited| edited.etag),
        Rebased::LosesDelete => Err(Refusal::LostDelete),
    }
}

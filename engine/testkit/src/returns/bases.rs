//! A write with a base merges like a concurrent one: every short history reads the same either way.
//!
//! In the oracle, the two away sides of a history are partitioned servers. Here they are clients that have read the first
//! version, and send their edits one by one after those of the cluster.

use std::time::Duration;

use knot_engine::documents::{DocumentId, EditRefused, IdempotencyKey};
use knot_engine::transfer::{Continuation, Rebased};
use knot_engine::{BaseVersion, EditBase, EditError, EditOptions, EditRequest, Edited, Etag, Event, Query, Wall};

use super::{CLUSTER, History, Reading, Verb, document, draw_histories, send, start, verdict};
use crate::cluster::Cluster;
use crate::components::Checked;
use crate::disk::scan;
use crate::draw::Draw;

pub const DAY: Duration = Duration::from_secs(86_400);

/// Where the clients send their edits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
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
    pub const ALL: [Self; 4] = [Self::OneServer, Self::OwnServers, Self::Retried, Self::RetriedAndSynced];
}

/// Why a write with a base was not acknowledged.
#[derive(Debug, PartialEq)]
pub enum Refusal {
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

/// What became of some histories on one route.
#[derive(Debug, Default)]
pub struct Comparison {
    /// The histories in which no server has refused a write after a delete.
    pub checked: usize,
    pub breaches: Vec<String>,
}

/// Checks random histories on one route.
pub fn run(seed: u64) -> Checked {
    let draw = &mut Draw::new(seed, "bases");
    let route = *draw.pick(&Route::ALL);
    let histories = draw_histories(draw, suits);
    verdict(compare(&histories, &run_concurrently(&histories), route).breaches)
}

/// Whether the history can run with bases. Such a run cannot repeat an idempotency key or let a document expire.
pub fn suits(history: &History) -> bool {
    history.nodes_with(&[Verb::AddOnce, Verb::AppendOnce, Verb::PutOnce, Verb::Expire]).is_empty()
}

/// `merged` is what [`run_concurrently`] has returned for the histories.
pub fn compare(histories: &[History], merged: &[Reading], route: Route) -> Comparison {
    let mut comparison = Comparison::default();
    for ((history, merged), based) in histories.iter().zip(merged).zip(run_with_bases(histories, route)) {
        let Some(based) = based else { continue };
        comparison.checked += 1;
        if let Err(law) = based.check_based(merged, history) {
            comparison.breaches.push(format!("{law}: {route:?} {history}\n  merged: {merged}\n  based:  {based}"));
        }
    }
    comparison
}

/// Creates one document for each history on three servers, and then partitions the servers.
pub fn partitioned_cluster(histories: &[History]) -> (Cluster, Vec<DocumentId>) {
    let mut cluster = Cluster::keeping(3, DAY);
    let ids: Vec<DocumentId> = (0..histories.len()).map(document).collect();
    for id in &ids {
        cluster.patch(CLUSTER, id, start());
    }
    sync_and_split(&mut cluster);
    (cluster, ids)
}

pub fn sync_and_split(cluster: &mut Cluster) {
    cluster.converge();
    cluster.split(&[&[1], &[2]]);
}

pub fn run_concurrently(histories: &[History]) -> Vec<Reading> {
    let (mut cluster, ids) = partitioned_cluster(histories);
    for (history, id) in histories.iter().zip(&ids) {
        send(&mut cluster, history, id, 0..history.len());
    }
    cluster.converge();
    ids.iter().map(|id| Reading::new(&mut cluster, id)).collect()
}

pub fn run_with_bases(histories: &[History], route: Route) -> Vec<Option<Reading>> {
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
pub fn write(cluster: &mut Cluster, node: usize, request: EditRequest, base: Etag, key: &str) -> Result<Etag, Refusal> {
    write_on_kept(cluster, node, request, base, key, &mut None)
}

/// Like [`write()`], for a driver that keeps the client's branch from one edit to the next.
pub fn write_on_kept(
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

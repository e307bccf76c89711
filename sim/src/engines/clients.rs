//! The clients that carry out a scenario's operations, and their checkers.
//!
//! Most operations are one request. A patch and an application's command take two: the client reads the document, and
//! derives its edit from the answer.
//!
//! Each write and its answer go into the *ledger*. The `Referee` holds that ledger, and collects the violations.
//!
//! `on_operation` sends the first request, and the answer comes to one of these methods:
//!
//! | Answer | Method | Next step |
//! |---|---|---|
//! | a plain read | `on_client_read` | none |
//! | the read of a patch | `on_patch_read` | draws a random edit, and submits it |
//! | the read of an application under test | `on_application_read` | submits the application's edit |
//! | any edit | `on_answer` | after a patch, reads the result |

use std::collections::BTreeMap;

use knot_engine::documents::{Document, DocumentId};
use knot_engine::{DocumentView, EditError, EditId, EditRequest, Edited, ReadError};
use serde_json::Value;

use super::cluster::Cluster;
use super::{retention, spread};
use crate::checker;
use crate::checker::account::Accounting;
use crate::checker::convergence::FinalReads;
use crate::checker::edited::{Edits, Shown};
use crate::checker::queues::is_persist_full;
use crate::checker::{Context, Invariant, Referee};
use crate::models::edits::Base;
use crate::models::ledger::{Outcome, ReadStart, Write};
use crate::models::network::Process;
use crate::models::node::ReadFor;
use crate::models::workload::custom::{self, Application};
use crate::models::{edits, workload};
use crate::observation::watch::Observed;
use crate::scenario::{Action, Operation, Target};

/// One client read in this many also fetches the history.
const READS_OF_HISTORY: u32 = 4;

/// Whether a read also asks for the document's conflicts.
const WITH_CONFLICTS: bool = true;
const WITHOUT_CONFLICTS: bool = false;

#[derive(Default)]
pub(super) struct Clients {
    /// Predicts the result of each patch, and checks answers and reads against it.
    pub(super) edits: Edits,
    pub(super) accounting: Accounting,
    application: Option<Box<dyn Application>>,
}

impl Clients {
    /// An application replaces the built-in workload.
    pub(super) fn new(application: Option<Box<dyn Application>>) -> Self {
        Self { application, ..Self::default() }
    }

    /// Edits the value that was read; gives up if the read failed.
    pub(super) fn on_patch_read<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        referee: &mut Referee,
        process: Process,
        index: usize,
        answer: &Result<DocumentView, ReadError>,
    ) {
        let operation = cluster.scenario.operations[index].clone();
        let base = match answer {
            Ok(view) => Base::Present(view.summary.etag, view.value.clone()),
            Err(ReadError::Gone { etag }) => Base::Deleted(*etag),
            Err(ReadError::NotFound) => Base::Nothing,
            Err(_) => return,
        };
        self.edits.watch_edits(&operation.target);
        self.check_shown(cluster, &mut referee.at(cluster.now), process, &operation.target, answer, WITH_CONFLICTS);

        let document = cluster.scenario.document;
        let drawn = edits::draw_edit(&cluster.scenario, &operation, &base, document);
        cluster.trace.log(cluster.now, process.node, || {
            let edit: String = format!("{:?}", drawn.edit).chars().take(1_000).collect();
            format!("asked w{}: {edit}", operation.id)
        });

        let request = edits::request(&drawn, &operation);
        self.edits.ask_edit(operation.id, base, drawn, document);
        submit_edit(cluster, referee, &operation, request);
    }

    /// Checks a read against the state that its etag denotes, and against the full history if that is trimmed.
    pub(super) fn check_shown<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        cx: &mut Context<'_>,
        process: Process,
        target: &Target,
        answer: &Result<DocumentView, ReadError>,
        with_conflicts: bool,
    ) {
        let shown = match answer {
            Ok(view) => Shown::view(view, with_conflicts),
            Err(ReadError::Gone { etag }) => Shown::deleted(*etag),
            Err(_) => return,
        };

        if with_conflicts
            && let Some(running) = &cluster.nodes[process.node].running
            && let Some(heads) = running.engine.heads(&target.id())
        {
            self.edits.laws.record_heads(heads);
        }
        retention::check_trimmed_read(cluster, cx, &mut self.edits, process.node, target, shown);
        self.edits.check_state(cx, process.node, target, shown);
    }

    /// Runs the application's own checks on the final documents.
    pub(super) fn check_application(&self, cx: &mut Context<'_>, reads: &FinalReads) {
        let Some(application) = &self.application else {
            return;
        };

        let mut documents: BTreeMap<usize, BTreeMap<DocumentId, Value>> = BTreeMap::new();
        for (target, replicas) in reads {
            for (node, seen) in replicas {
                let shown = documents.entry(*node).or_default();
                if let Some(value) = &seen.value {
                    shown.insert(target.id(), value.clone());
                }
            }
        }

        let ledger = &cx.facts.ledger;
        let checked = application.check(&|id| ledger.get(id).map_or(custom::Outcome::NotAsked, outcome), documents);
        if let Err(why) = checked {
            cx.report(Invariant::Application, 0, || why);
        }
    }

    /// Checks the answer to write `id`, which the engine knows as `edit`, and records it in the ledger.
    pub(super) fn on_answer<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        referee: &mut Referee,
        process: Process,
        edit: EditId,
        id: u32,
        answer: Result<Edited, EditError>,
    ) {
        let Some(running) = &mut cluster.nodes[process.node].running else { return };
        let now = cluster.now;
        let fenced = running.fenced;
        let cx = &mut referee.at(now);
        if running.edits_over_limit.remove(&edit) && answer.as_ref().is_ok_and(|edited| edited.changed) {
            checker::queues::report_over_admission(cx, process.node, id);
        }

        cluster.trace.log(now, process.node, || format!("answers w{id}: {answer:?}"));
        cluster.trace.add(now, process.node, "answer", &[u8::from(answer.is_ok())]);
        if let Some(target) = self.edits.target_of(cx.facts, id) {
            self.edits.check_edit(cx, process.node, id, &answer);
            read_edited(cluster, process, target);
        }

        let outcome = match answer {
            Ok(edited) => {
                checker::durability::check_acknowledged(cx, process.node, id, &edited);
                check_held_here(cluster, cx, process.node, id);
                checker::fenced::check_not_fenced(cx, process.node, id, fenced);
                spread::on_acknowledged(cluster, cx, process.node, id, &edited);
                let changed = edited.changed;
                Outcome::Acknowledged { at: now, changed }
            }
            Err(EditError::StorageFailed) => Outcome::Unknown,
            Err(error) => Outcome::Refused(error.to_string()),
        };
        cluster.trace.observe(now, || Observed::Answered { write: id, answer: (&outcome).into() });
        referee.facts.ledger.settle(id, outcome);
    }

    /// Lets the application decide its edit from the value that was read, and submits it.
    pub(super) fn on_application_read<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        referee: &mut Referee,
        process: Process,
        operation: usize,
        answer: &Result<DocumentView, ReadError>,
    ) {
        let Some(value) = value_of(answer) else { return };
        let operation = cluster.scenario.operations[operation].clone();
        let edit = self.application.as_ref().and_then(|application| application.edit(operation.id, value));
        referee.facts.ledger.ask(&operation, cluster.now);
        let Some(edit) = edit else {
            referee.facts.ledger.settle(operation.id, Outcome::Acknowledged { at: cluster.now, changed: false });
            return;
        };

        let request = EditRequest::new(operation.target.id(), edit);
        let clock = &cluster.nodes[process.node].clock;
        let local_now = clock.read(cluster.now);
        let wall = clock.wall_of(operation.id);
        if let Some(running) = &mut cluster.nodes[process.node].running {
            running.ask(request, operation.id, wall, local_now);
        }
    }

    /// Checks the answer to a plain read.
    pub(super) fn on_client_read<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        cx: &mut Context<'_>,
        node: usize,
        target: &Target,
        answer: &Result<DocumentView, ReadError>,
        start: ReadStart,
    ) {
        let Some(value) = value_of(answer) else { return };
        let since = cluster.nodes[node].restored;
        checker::reads::check_read(cx, &mut self.accounting, node, since, target, value, start);
    }
}

/// Reads a document after an edit, so that the predicted state is verified.
fn read_edited<D: Document>(cluster: &mut Cluster<D>, process: Process, target: Target) {
    let node = &mut cluster.nodes[process.node];
    let local_now = node.clock.read(cluster.now);
    if let Some(running) = &mut node.running {
        let read = running.engine.read(&target.id(), WITH_CONFLICTS, local_now);
        running.expect(read, ReadFor::Edited(target));
    }
}

/// A server outside a document's zone must not have taken the edit.
fn check_held_here<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize, id: u32) {
    let zone = &cluster.nodes[node].spec.zone;
    let write = cx.facts.ledger.get(id);
    let held = write.is_none_or(|write| write.operation.target.is_held_in(zone));
    if !held {
        cx.report(Invariant::ScopeEntitlement, node, || format!("w{id} was accepted outside its document's zone"));
    }
}

/// Submits an operation's first request. Returns the process that was asked, or `None` if the server is down.
pub(super) fn on_operation<D: Document>(
    cluster: &mut Cluster<D>,
    referee: &mut Referee,
    index: usize,
) -> Option<Process> {
    let operation = cluster.scenario.operations[index].clone();
    let node = operation.node;
    let now = cluster.now;
    let local_now = cluster.nodes[node].clock.read(now);
    let running = cluster.nodes[node].running.as_mut()?;
    let process = Process { node, start: running.start };
    cluster.trace.observe(now, || Observed::Asked(operation.clone()));

    match workload::request(&operation) {
        Some(request) => submit_edit(cluster, referee, &operation, request),
        None if operation.action.is_own() => {
            let read = running.engine.read(&operation.target.id(), WITHOUT_CONFLICTS, local_now);
            running.expect(read, ReadFor::Application(index));
        }
        None if operation.action == Action::Patch => {
            let read = running.engine.read(&operation.target.id(), WITH_CONFLICTS, local_now);
            running.expect(read, ReadFor::Patch(index));
        }
        None => {
            let read = running.engine.read(&operation.target.id(), WITHOUT_CONFLICTS, local_now);
            let start = referee.facts.ledger.read_start(now);
            running.expect(read, ReadFor::Client(operation.target.clone(), start));
            if operation.id.is_multiple_of(READS_OF_HISTORY) {
                let history = running.engine.history(&operation.target.id(), local_now);
                running.expect(history, ReadFor::History(operation.target.clone(), start));
            }
        }
    }

    cluster.trace.add(now, node, "operation", &operation.id.to_le_bytes());
    cluster.trace.log(now, node, || {
        let target = operation.target.id();
        format!("asked w{}: {:?} {target}", operation.id, operation.action)
    });
    Some(process)
}

/// Records a write in the ledger and passes it to the engine, if its server is running.
pub(super) fn submit_edit<D: Document>(
    cluster: &mut Cluster<D>,
    referee: &mut Referee,
    operation: &Operation,
    request: EditRequest,
) {
    let clock = &cluster.nodes[operation.node].clock;
    let local_now = clock.read(cluster.now);
    let wall = clock.wall_of(operation.id);
    let Some(running) = &mut cluster.nodes[operation.node].running else { return };
    referee.facts.ledger.ask(operation, cluster.now);

    // The engine must not accept a change while its storage queue is full. `on_answer` checks that.
    let is_over_limit = is_persist_full(&running.engine.queues());
    let edit = running.ask(request, operation.id, wall, local_now);
    if is_over_limit {
        running.edits_over_limit.insert(edit);
    }
}

/// The value that a read shows: `Some(None)` if the document is absent, and `None` for other errors.
fn value_of(answer: &Result<DocumentView, ReadError>) -> Option<Option<&Value>> {
    match answer {
        Ok(view) => Some(Some(&view.value)),
        Err(ReadError::NotFound | ReadError::Gone { .. }) => Some(None),
        Err(_) => None,
    }
}

/// A write's outcome, as an application sees it.
fn outcome(write: &Write) -> custom::Outcome {
    match &write.outcome {
        _ if write.excused => custom::Outcome::Unknown,
        Outcome::Acknowledged { changed: true, .. } => custom::Outcome::Acknowledged,
        Outcome::Acknowledged { changed: false, .. } => custom::Outcome::Nothing,
        Outcome::Refused(_) => custom::Outcome::Refused,
        Outcome::Pending | Outcome::Unknown => custom::Outcome::Unknown,
    }
}

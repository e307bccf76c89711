//! A server starts a container only on request, and only once. In the end, all servers show each space alike, and what
//! they show fits the requests and the running containers.
//!
//! Each start of a space has a new *generation*, and its *host* is the server that runs it.

use std::time::Duration;

use knot_engine::Instant;

use super::administration::{may_be_listed, may_be_undone, may_have_lost_earlier_records};
use super::{Excuse, LOST_DISK, Promise, Verdicts};
use crate::harness::ContainerEvent;
use crate::swarm::history::History;
use crate::swarm::history::administration::{Call, FinalSpace, SpaceView, WEB_PORTS, agreed};
use crate::swarm::scenario::{Swarm, Verb};

const HOST_GONE: &str = "the host is gone";
/// Servers and clients take turns within one tick of level 2, so times that are closer than this tell no order.
const SIMULTANEOUS: Duration = Duration::from_millis(10);

/// Compares the final state of one space with the requests.
struct SpaceAudit<'a> {
    swarm: &'a Swarm,
    history: &'a History,
    creation: &'a Call,
    space: &'a FinalSpace,
    ended: Instant,
}

pub(super) fn check(swarm: &Swarm, history: &History, ended: Instant, verdicts: &mut Verdicts) {
    check_starts(swarm, history, verdicts);

    let Some(end) = &history.administration.end else { return };
    for creation in history.administration.calls_to(Verb::CreateSpace) {
        if let Some(space) = end.spaces.get(&creation.id) {
            SpaceAudit { swarm, history, creation, space, ended }.check(verdicts);
        }
    }
}

/// Whether one of the starts so far breaks the promise.
pub(crate) fn has_illegal_start(swarm: &Swarm, history: &History) -> bool {
    let mut verdicts = Verdicts::default();
    check_starts(swarm, history, &mut verdicts);
    !verdicts.violations.is_empty()
}

fn check_starts(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for start in &history.administration.starts {
        let &ContainerEvent { at, node, ref space_id, generation } = start;
        let requests = history.administration.calls_about(Verb::StartSpace, space_id);
        let name = swarm.scenario.nodes[node].name.as_str();

        if !requests.iter().any(|call| call.request["node"] == name && call.sent <= at) {
            verdicts.breach(Promise::Spaces, at, node, &format!("it started the space {space_id} without a request"));
        } else if let Some(event) = earlier_end(history, start) {
            // A server that has lost data may repeat an old start.
            let has_lost_data = requests.iter().any(|call| history.has_lost_disk(node, call.sent, at));
            let excuse = has_lost_data.then_some(LOST_DISK);
            let what = format!("it started generation {generation} of the space {space_id} after {event}");
            verdicts.judge(Promise::Spaces, false, excuse, at, node, &what);
        } else {
            verdicts.hold(Promise::Spaces);
        }
    }
}

/// What the same server had done before that rules this start out, if anything.
fn earlier_end(history: &History, start: &ContainerEvent) -> Option<&'static str> {
    let precedes = |node: usize, at: Instant| node == start.node && at + SIMULTANEOUS <= start.at;

    let mut removals = history.administration.removals.iter().filter(|removal| removal.space_id == start.space_id);
    if removals.any(|removal| removal.generation == start.generation && precedes(removal.node, removal.at)) {
        return Some("reporting it as running");
    }

    let deletions = history.administration.calls_about(Verb::DeleteSpace, &start.space_id);
    let is_deleted = deletions.iter().any(|call| call.accepted_at().is_some_and(|at| precedes(call.step.node, at)));
    is_deleted.then_some("deleting the space")
}

impl SpaceAudit<'_> {
    fn check(&self, verdicts: &mut Verdicts) {
        match agreed(&self.space.views) {
            Ok(Some(view)) => self.check_present(view, verdicts),
            Ok(None) => self.check_absent(verdicts),
            Err(why) => {
                // Servers that never met a dead host may show its id, or no space.
                let excuse = self.space.is_host_gone(self.swarm).then_some(HOST_GONE);
                self.judge(false, excuse, &format!("differs: {why}"), verdicts);
            }
        }
    }

    /// A space is absent only after a deletion, which leaves no container or volume.
    fn check_absent(&self, verdicts: &mut Verdicts) {
        // A host leaves the resources of a space alone if the record is lost.
        let excuse = may_be_undone(self.swarm, self.history, self.creation);
        if self.history.administration.calls_about(Verb::DeleteSpace, &self.creation.id).is_empty() {
            self.judge(false, excuse, "is missing", verdicts);
        } else {
            let what = format!("is deleted, but has left resources on the servers {:?}", self.space.holders);
            self.judge(self.space.holders.is_empty(), excuse, &what, verdicts);
        }
    }

    fn check_present(&self, view: &SpaceView, verdicts: &mut Verdicts) {
        let state = view.state.as_str();
        if let Some(deletion) = self.history.administration.first_accepted(Verb::DeleteSpace, &self.creation.id) {
            let excuse = may_be_undone(self.swarm, self.history, deletion);
            self.judge(state == "deleting", excuse, &format!("is {state}, although it was deleted"), verdicts);
        }

        // A host works from the records that it has now, so no lost edit excuses these two.
        let excuse = view.is_host_gone(self.swarm).then_some(HOST_GONE);
        self.judge(!view.awaits_host(), excuse, &format!("is stuck in {state}"), verdicts);
        let what = format!("is {view:?}, and runs as {:?}", self.space.running);
        self.judge(self.space.runs_as(view, self.swarm), None, &what, verdicts);

        if view.audiences.len() != WEB_PORTS.len() {
            // The ports come from the template, which a lost disk can take.
            let excuse = may_have_lost_earlier_records(self.swarm, self.history, self.creation).then_some(LOST_DISK);
            let what = format!("has {} web ports instead of {}", view.audiences.len(), WEB_PORTS.len());
            self.judge(false, excuse, &what, verdicts);
        }
        for (port, audience) in WEB_PORTS.into_iter().zip(&view.audiences) {
            self.check_audience(port, audience, verdicts);
        }
    }

    /// A port has an audience that was chosen for it. It is private by default only if no choice had to last.
    fn check_audience(&self, port: u16, audience: &str, verdicts: &mut Verdicts) {
        let mut choices = self.history.administration.calls_about(Verb::SetAudience, &self.creation.id);
        choices.retain(|call| call.request["port"] == port);
        let was_chosen = choices.iter().any(|call| call.request["audience"] == audience);
        let is_default = audience == "private";
        let holds = was_chosen || (is_default && !choices.iter().any(|call| call.is_accepted()));

        let excuse = if !is_default {
            None
        } else if may_have_lost_earlier_records(self.swarm, self.history, self.creation) {
            // A lost disk can also take the owner, whose ports are then private.
            Some(LOST_DISK)
        } else {
            let undone = choices.iter().find_map(|choice| may_be_undone(self.swarm, self.history, choice));
            undone.or_else(|| may_be_listed(self.swarm, self.history, self.creation))
        };
        self.judge(
            holds,
            excuse,
            &format!("has the audience {audience} on port {port}, which no client chose"),
            verdicts,
        );
    }

    fn judge(&self, holds: bool, excuse: Excuse, what: &str, verdicts: &mut Verdicts) {
        let Call { step, id, .. } = self.creation;
        let what = format!("the space {} ({id}) {what}", step.key);
        verdicts.judge(Promise::Spaces, holds, excuse, self.ended, step.node, &what);
    }
}

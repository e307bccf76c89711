//! An edit that waits for replicas is answered at the last required acknowledgement or at its deadline.
//!
//! One real server has four scripted peers. Each random step acts on the server and on a model, which predicts the
//! answers to edits. A peer acknowledges in one of two ways: with `Held` for one push, or by *echoing* the server's
//! current root, which covers the whole scope.
//!
//! Every change creates a document, so the number of documents tells whether a root is current. Chances are per mille.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::wire::{Frame, Root};
use knot_engine::{EditId, EditOptions, EditRequest, Event, Instant, Limits, SessionId, Sum, Wall};
use serde_json::json;

use crate::components::fixtures::note;
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};

const STEPS: usize = 60;
/// The zone of each peer. The server is in `ZONE`.
const ZONES: [&str; 4] = [ZONE, ZONE, "us", "us"];
/// Some runs allow only this many waits, so that they reach the limit. An edit is then answered at once.
const LOW_WAITS_MAX: usize = 3;
/// Short enough that no silent peer fails during a run.
const TIMEOUT_MS: u64 = 900;
const PAUSE_MS: u64 = 250;

struct PendingEdit {
    edit: EditId,
    /// The number of peers that must hold the edit.
    needed: usize,
    deadline: Instant,
    /// Its key in `Model::pushes`.
    push: u64,
}

#[derive(Default)]
struct Push {
    scope: Option<Scope>,
    is_awaited: bool,
    sent: BTreeSet<SessionId>,
    /// The servers that were asked to forward it in their zone.
    gateways: Vec<SessionId>,
    /// The peers that have acknowledged it, as indexes into `Model::peers`.
    held_by: BTreeSet<usize>,
}

struct Model {
    server: TestNode,
    peers: Vec<SessionId>,
    documents: Vec<DocumentId>,
    /// The pushes by sequence number.
    pushes: BTreeMap<u64, Push>,
    waits: Vec<PendingEdit>,
    waits_max: usize,
    /// The root last sent on each session, and the document count at that time.
    sent_roots: BTreeMap<(SessionId, Scope), (Sum, usize)>,
    /// The document count of the root that each peer last echoed.
    echoed: BTreeMap<(SessionId, Scope), usize>,
    /// The answers that are due: the edit, how many peers hold it, and whether those are enough.
    expected: Vec<(EditId, usize, bool)>,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let waits_max = if draw.chance(300) { LOW_WAITS_MAX } else { Limits::default().replica_waits };
    let mut server = TestNode::shuffled(draw, Limits { replica_waits: waits_max, ..Limits::default() });
    let peers = ZONES.map(|zone| server.connect(zone)).to_vec();
    let mut model = Model {
        server,
        peers,
        documents: Vec::new(),
        pushes: BTreeMap::new(),
        waits: Vec::new(),
        waits_max,
        sent_roots: BTreeMap::new(),
        echoed: BTreeMap::new(),
        expected: Vec::new(),
    };

    for _ in 0..STEPS {
        model.record_roots();
        match draw.index(20) {
            0..5 => model.create_documents(draw)?,
            5 => model.edit_without_change(draw),
            6..14 => model.acknowledge(draw),
            14 => model.reconnect(draw),
            15..17 => model.echo_roots(draw),
            _ => model.pause(Duration::from_millis(draw.between(1, PAUSE_MS))),
        }
        model.check()?;
    }

    model.pause(Duration::from_millis(TIMEOUT_MS));
    model.check()?;
    let counted = model.server.engine.stats().changes_authored;
    let made = model.documents.len();
    check!(counted == made as u64, made, counted)?;
    let left = model.waits.len();
    check!(left == 0, left)
}

impl Model {
    /// Creates up to three documents at once, and records their pushes and the edits that must wait.
    fn create_documents(&mut self, draw: &mut Draw) -> Checked {
        let mut asked: BTreeMap<DocumentId, (EditId, usize, Duration)> = BTreeMap::new();
        let shared_timeout_ms = draw.chance(500).then(|| draw.between(1, TIMEOUT_MS));
        for _ in 0..1 + draw.index(3) {
            let target = note(draw.chance(300).then_some(ZONE), &format!("k{}", self.documents.len()));
            let timeout_ms = shared_timeout_ms.unwrap_or_else(|| draw.between(1, TIMEOUT_MS));
            let needed = draw.index(5);
            let timeout = Duration::from_millis(timeout_ms);
            let edit = self.submit_put(&target, needed, timeout);
            asked.insert(target.clone(), (edit, needed, timeout));
            self.documents.push(target);
        }

        let has_room = self.waits.len() < self.waits_max;
        self.server.settle();
        for (session, frame) in self.server.frames.clone() {
            if let Frame::Relay { seq, .. } = frame {
                self.pushes.entry(seq).or_default().gateways.push(session);
            }
            let Frame::Push { seq, ack, changes } = frame else { continue };
            let push = self.pushes.entry(seq).or_default();
            push.is_awaited = ack;
            push.sent.insert(session);
            for id in changes.iter().map(|change| &change.document) {
                push.scope = Some(id.scope().clone());
                let requests_ack = ack || !has_room || asked.get(id).is_none_or(|(_, needed, _)| *needed == 0);
                check!(requests_ack, id)?;
                if let Some((edit, needed, timeout)) = asked.remove(id) {
                    let deadline = self.server.now + timeout;
                    if needed == 0 || !has_room {
                        self.expected.push((edit, 0, needed == 0));
                    } else {
                        self.waits.push(PendingEdit { edit, needed, deadline, push: seq });
                    }
                }
            }
        }

        check!(asked.is_empty(), asked.len())?;
        self.pushes.values().next_back().map_or(Ok(()), |push| self.check_recipients(push))
    }

    /// A push crosses to the other zone once, unless an edit waits for its acknowledgements.
    fn check_recipients(&self, push: &Push) -> Checked {
        let is_global = push.scope == Some(Scope::Global);
        let is_direct = |at: &usize| ZONES[*at] == ZONE || is_global && push.is_awaited;
        let direct: BTreeSet<SessionId> = (0..ZONES.len()).filter(is_direct).map(|at| self.peers[at]).collect();
        check!(push.sent == direct, push.sent, direct)?;
        let gateways = usize::from(is_global && !push.is_awaited);
        let is_in_other_zone = |gateway: &SessionId| self.peers.contains(gateway) && !direct.contains(gateway);
        check!(push.gateways.len() == gateways && push.gateways.iter().all(is_in_other_zone), push.gateways, gateways)
    }

    fn submit_put(&mut self, target: &DocumentId, replicas: usize, timeout: Duration) -> EditId {
        let request =
            EditRequest { replicas, timeout, ..EditRequest::new(target.clone(), Edit::Put(json!({ "a": 1 }))) };
        let now = self.server.now;
        self.server.engine.edit_with(request, EditOptions::default(), Wall(1), now)
    }

    /// A no-op edit counts peers with a matching root.
    fn edit_without_change(&mut self, draw: &mut Draw) {
        if self.documents.is_empty() {
            return;
        }
        let target = draw.pick(&self.documents).clone();
        let needed = 1 + draw.index(3);
        let scope = target.scope().clone();
        let holds = |at: &usize| self.holds_all(self.peers[*at], &scope);
        let held_by: BTreeSet<usize> = (0..self.peers.len()).filter(holds).collect();
        let timeout = Duration::from_millis(draw.between(1, TIMEOUT_MS));
        let edit = self.submit_put(&target, needed, timeout);
        if held_by.len() >= needed || self.waits.len() >= self.waits_max {
            self.expected.push((edit, held_by.len(), held_by.len() >= needed));
            return;
        }
        // No push is sent, so only roots can acknowledge it.
        let push = self.pushes.last_key_value().map_or(0, |(seq, _)| *seq) + 1;
        self.pushes.insert(push, Push { scope: Some(scope), held_by, ..Push::default() });
        self.waits.push(PendingEdit { edit, needed, deadline: self.server.now + timeout, push });
    }

    fn holds_all(&self, peer: SessionId, scope: &Scope) -> bool {
        self.echoed.get(&(peer, scope.clone())) == Some(&self.documents_in(scope))
    }

    fn documents_in(&self, scope: &Scope) -> usize {
        self.documents.iter().filter(|target| target.scope() == scope).count()
    }

    /// Acknowledges a push, possibly one never sent on this session.
    fn acknowledge(&mut self, draw: &mut Draw) {
        let at = draw.index(self.peers.len());
        let session = self.peers[at];
        let latest = self.pushes.last_key_value().map_or(0, |(seq, _)| *seq);
        let seq = latest.saturating_sub(draw.between(0, 4)) + u64::from(draw.chance(50));
        self.server.deliver(session, &Frame::Held { seq });
        if let Some(push) = self.pushes.get_mut(&seq).filter(|push| push.sent.contains(&session)) {
            push.held_by.insert(at);
        }
        self.expect_satisfied_edits();
    }

    fn reconnect(&mut self, draw: &mut Draw) {
        let at = draw.index(self.peers.len());
        self.peers[at] = self.server.reconnect(self.peers[at]);
    }

    /// Lets one peer send back the roots that it last received, which may be outdated.
    fn echo_roots(&mut self, draw: &mut Draw) {
        let at = draw.index(self.peers.len());
        let session = self.peers[at];
        let mut roots = Vec::new();
        for scope in [Scope::Global, Scope::Zone(ZONE.into())] {
            let Some((sum, count)) = self.sent_roots.get(&(session, scope.clone())).copied() else { continue };
            roots.push(Root { scope: scope.clone(), sum });
            self.echoed.insert((session, scope.clone()), count);
            if self.holds_all(session, &scope) {
                for push in self.pushes.values_mut().filter(|push| push.scope.as_ref() == Some(&scope)) {
                    push.held_by.insert(at);
                }
            }
        }
        self.server.deliver(session, &Frame::Roots(roots));
        self.expect_satisfied_edits();
    }

    fn expect_satisfied_edits(&mut self) {
        let holders = |wait: &PendingEdit| self.pushes.get(&wait.push).map_or(0, |push| push.held_by.len());
        let met = self.waits.extract_if(.., |wait| holders(wait) >= wait.needed);
        self.expected.extend(met.map(|wait| (wait.edit, holders(&wait), true)));
    }

    /// Lets time pass, and expects an answer for each edit that reaches its deadline.
    fn pause(&mut self, time: Duration) {
        self.server.wait(time);
        let now = self.server.now;
        let holders = |wait: &PendingEdit| self.pushes.get(&wait.push).map_or(0, |push| push.held_by.len());
        let late = self.waits.extract_if(.., |wait| wait.deadline <= now);
        self.expected.extend(late.map(|wait| (wait.edit, holders(&wait), false)));
    }

    fn record_roots(&mut self) {
        for (session, frame) in std::mem::take(&mut self.server.frames) {
            let (Frame::Roots(roots) | Frame::Membership(_, roots)) = frame else { continue };
            for Root { scope, sum } in roots {
                let count = self.documents_in(&scope);
                self.sent_roots.insert((session, scope), (sum, count));
            }
        }
    }

    /// Compares the server's answers, and its view of what the peers hold, with the model.
    fn check(&mut self) -> Checked {
        self.server.settle();
        let answers = self.server.events.drain(..).filter_map(|event| {
            let Event::Edited(edit, Ok(edited)) = event else { return None };
            Some((edit, edited.held_by, edited.replicated))
        });
        let mut answers: Vec<_> = answers.collect();
        answers.sort_unstable();
        self.expected.sort_unstable();
        let expected = std::mem::take(&mut self.expected);
        check!(answers == expected, answers, expected)?;

        let holders = |scope: &Scope| self.peers.iter().filter(|peer| self.holds_all(**peer, scope)).count();
        let is_safe = |scope: &Scope| self.documents_in(scope) == 0 || holders(scope) > 0;
        let elsewhere = is_safe(&Scope::Global) && is_safe(&Scope::Zone(ZONE.into()));
        let by_all = holders(&Scope::Global) == self.peers.len();
        let reported = (self.server.engine.is_held_elsewhere(), self.server.engine.is_held_by_all());
        check!(reported == (elsewhere, by_all), reported, (elsewhere, by_all))?;
        // Peers only ever echo the server's own roots.
        let have_all_echoed = self.peers.iter().all(|peer| self.echoed.contains_key(&(*peer, Scope::Global)));
        let lacks_nothing = self.server.engine.lacks_nothing();
        check!(lacks_nothing == have_all_echoed, have_all_echoed, lacks_nothing)
    }
}

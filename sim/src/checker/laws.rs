//! Reads of Automerge documents obey the laws of merging, as the test kit's reference model states them.
//!
//! The run collects the edits of `patch` clients and every read with conflicts. The audit then replays each document in
//! the model. It skips a change that it cannot attribute to a request, such as a late server's repeat, and all changes
//! that follow it.

use std::collections::BTreeMap;

use knot_engine::documents::Edit;
use knot_engine::{ChangeHash, Edited, Etag, EtagMatch};
use knot_testkit::laws::{Model, Reading, Rejection};

use super::edited::Shown;
use super::{Context, Facts, Invariant, etag_of};
use crate::models::edits::Drawn;
use crate::models::workload;
use crate::scenario::Target;

#[derive(Debug, Default)]
pub(crate) struct Laws {
    asked: BTreeMap<u32, Drawn>,
    answers: BTreeMap<u32, Edited>,
    /// The first read of each state, and its server. Another checker compares later reads with it.
    reads: BTreeMap<Target, BTreeMap<Etag, (usize, Reading)>>,
    /// Only level 1 can ask a server for its heads.
    heads: BTreeMap<Etag, Vec<ChangeHash>>,
}

/// One document's replay.
#[derive(Debug, Default)]
struct Replay {
    model: Model,
    /// The model's number for each change.
    writes: BTreeMap<ChangeHash, usize>,
    /// The heads of states whose reads have not been judged yet.
    open: BTreeMap<Etag, Vec<ChangeHash>>,
    judged: BTreeMap<Etag, Vec<usize>>,
    /// The server of the latest step.
    node: usize,
}

impl Laws {
    pub(super) fn on_asked(&mut self, id: u32, drawn: &Drawn) {
        self.asked.insert(id, drawn.clone());
    }

    pub(super) fn on_answer(&mut self, id: u32, edited: Edited) {
        self.answers.insert(id, edited);
    }

    pub(super) fn on_read(&mut self, node: usize, target: &Target, shown: Shown<'_>) {
        let reading = || match (shown.value, shown.conflicts) {
            (Some(value), Some(conflicts)) => Reading::present(value.clone(), conflicts.to_vec()),
            _ => Reading::default(),
        };
        if shown.value.is_none() || shown.conflicts.is_some() {
            self.reads.entry(target.clone()).or_default().entry(shown.etag).or_insert_with(|| (node, reading()));
        }
    }

    pub(crate) fn tell_of_heads(&mut self, heads: &[ChangeHash]) {
        self.heads.insert(etag_of(heads), heads.to_vec());
    }

    /// Returns a line for the log about each document.
    pub(crate) fn audit_laws(&mut self, cx: &mut Context<'_>) -> Vec<String> {
        let mut lines = Vec::new();
        for (target, reads) in std::mem::take(&mut self.reads) {
            if !cx.facts.ledger.writes_to(&target).any(|write| self.asked.contains_key(&write.operation.id)) {
                continue;
            }
            let known = reads.keys().filter_map(|etag| Some((*etag, self.heads.get(etag)?.clone())));
            let mut replay = Replay { open: known.collect(), ..Replay::default() };
            let result = self.replay_laws(cx.facts, &target, &reads, &mut replay);
            if let Err(Rejection::Wrong(why)) = &result {
                let detail = || format!("{} breaks the laws of merging: {why}", target.id());
                cx.report(Invariant::EditedAsAsked, replay.node, detail);
            }
            let judged = replay.judged.len();
            let end = match result {
                Ok(()) | Err(Rejection::Wrong(_)) => "",
                Err(Rejection::TooLarge) => ", then it grew too large",
                Err(_) => ", then its search gave up",
            };
            lines.push(format!("the model judged {judged} of {} states of {}{end}", reads.len(), target.id()));
        }
        lines
    }

    fn replay_laws(
        &self,
        facts: &Facts,
        target: &Target,
        reads: &BTreeMap<Etag, (usize, Reading)>,
        replay: &mut Replay,
    ) -> Result<(), Rejection> {
        let mut writes: Vec<_> = facts.ledger.writes_to(target).filter(|write| write.may_show_in(target)).collect();
        writes.sort_by_key(|write| write.asked);
        for operation in writes.into_iter().map(|write| &write.operation) {
            let (drawn, answer) = (self.asked.get(&operation.id), self.answers.get(&operation.id));
            let edit = drawn.map(|drawn| drawn.edit.clone());
            let Some(edit) = edit.or_else(|| Some(workload::request(operation)?.edit)) else { continue };
            replay.node = operation.node;
            if let Some(answer) = answer.filter(|answer| !answer.changed) {
                if let (Some(heads), Some((_, before))) = (replay.judged.get(&answer.etag), reads.get(&answer.etag)) {
                    replay.model.unchanged(heads, before, &edit)?;
                }
                continue;
            }
            let Some((hash, change)) = facts.change_of(operation.id, answer) else { continue };
            let mut parents = facts.heads_of(&change.deps);
            parents.retain(|head| !facts.genesis.contains(head));
            if let Some(Some(EtagMatch::OneOf(etags))) = drawn.map(|drawn| &drawn.precondition.if_match)
                && !etags.contains(&etag_of(&parents))
            {
                continue;
            }
            let (absent, read) = (Reading::default(), reads.get(&etag_of(&parents)));
            let is_absent = parents.iter().all(|head| facts.past(head).is_some_and(|past| past.is_delete));
            if let Some(before) = read.map(|(_, reading)| reading).or(is_absent.then_some(&absent)) {
                replay.write(hash, &parents, (before, &edit))?;
            }
            if replay.writes.contains_key(&hash) {
                replay.open.extend(likely_states(facts, replay, hash).map(|heads| (etag_of(&heads), heads)));
                replay.judge(reads)?;
            }
        }
        Ok(())
    }
}

/// The states that a new change forms alone, with one other change, and with all others.
fn likely_states(facts: &Facts, replay: &Replay, hash: ChangeHash) -> impl Iterator<Item = Vec<ChangeHash>> + use<> {
    let all: Vec<ChangeHash> = replay.writes.keys().copied().collect();
    let heads = facts.heads_of(&all);
    all.into_iter().map(move |other| vec![hash.min(other), hash.max(other)]).chain([vec![hash], heads])
}

impl Replay {
    fn numbers(&self, heads: &[ChangeHash]) -> Option<Vec<usize>> {
        heads.iter().map(|head| self.writes.get(head).copied()).collect()
    }

    fn write(
        &mut self,
        hash: ChangeHash,
        parents: &[ChangeHash],
        (before, edit): (&Reading, &Edit),
    ) -> Result<(), Rejection> {
        let Some(heads) = self.numbers(parents) else { return Ok(()) };
        self.writes.insert(hash, self.model.write(&heads, before, edit)?);
        self.judged.extend((!heads.is_empty()).then(|| (etag_of(parents), heads)));
        Ok(())
    }

    /// Judges each read as soon as the model holds its changes, which keeps the model's search short.
    fn judge(&mut self, reads: &BTreeMap<Etag, (usize, Reading)>) -> Result<(), Rejection> {
        self.open.retain(|etag, _| reads.contains_key(etag) && !self.judged.contains_key(etag));
        for (etag, heads) in &self.open {
            if let (Some(heads), Some((node, reading))) = (self.numbers(heads), reads.get(etag)) {
                self.node = *node;
                self.model.read(&heads, reading)?;
                self.judged.insert(*etag, heads);
            }
        }
        Ok(())
    }
}

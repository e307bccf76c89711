//! Reads of Automerge documents obey the laws of merging, as the test kit's reference model states them.
//!
//! The run collects the edits of `patch` clients and every read with conflicts. At its end, the *audit* replays each
//! document in the model. It skips a change that it cannot attribute to a request, such as the one with which a
//! returning server applies a late edit again, and all changes that follow it.
//!
//! A read names its state only by an etag, but the model needs the heads. A run of bare engines (level 1) learns them
//! from the engine. The replay also guesses likely sets of heads, and keeps those whose etag some read has.

use std::collections::BTreeMap;

use knot_engine::documents::Edit;
use knot_engine::{ChangeHash, Edited, Etag, EtagMatch};
use knot_testkit::laws::{Model, Reading, Rejection};

use super::edited::Shown;
use super::{Context, Facts, Invariant, etag_of};
use crate::models::edits::Drawn;
use crate::models::workload;
use crate::scenario::{Operation, Target};

/// The first read of each state of a document, and the server that returned it.
type Reads = BTreeMap<Etag, (usize, Reading)>;

/// The edits, answers and reads that the audit replays.
#[derive(Debug, Default)]
pub(crate) struct Laws {
    asked: BTreeMap<u32, Drawn>,
    answers: BTreeMap<u32, Edited>,
    /// Only first reads are kept. Another checker compares later reads with them.
    reads: BTreeMap<Target, Reads>,
    /// The heads of each state, where known. Only level 1 can ask a server for them.
    heads: BTreeMap<Etag, Vec<ChangeHash>>,
}

/// One document's replay.
#[derive(Debug, Default)]
struct Replay {
    model: Model,
    /// The model's number for each change.
    writes: BTreeMap<ChangeHash, usize>,
    /// The heads of states whose reads have not been judged yet.
    unjudged: BTreeMap<Etag, Vec<ChangeHash>>,
    /// The states that the model has accepted, with its numbers for their heads.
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

    /// Records a read. The model judges a value only together with its conflicts.
    pub(super) fn on_read(&mut self, node: usize, target: &Target, shown: Shown<'_>) {
        if shown.value.is_some() && shown.conflicts.is_none() {
            return;
        }

        let reads = self.reads.entry(target.clone()).or_default();
        reads.entry(shown.etag).or_insert_with(|| match (shown.value, shown.conflicts) {
            (Some(value), Some(conflicts)) => (node, Reading::present(value.clone(), conflicts.to_vec())),
            _ => (node, Reading::default()),
        });
    }

    pub(crate) fn record_heads(&mut self, heads: &[ChangeHash]) {
        self.heads.insert(etag_of(heads), heads.to_vec());
    }

    /// Replays every document that has drawn edits. Returns a line for the log about each.
    pub(crate) fn audit_laws(&mut self, cx: &mut Context<'_>) -> Vec<String> {
        let mut lines = Vec::new();
        for (target, reads) in std::mem::take(&mut self.reads) {
            if !cx.facts.ledger.writes_to(&target).any(|write| self.asked.contains_key(&write.operation.id)) {
                continue;
            }

            let known = reads.keys().filter_map(|etag| Some((*etag, self.heads.get(etag)?.clone())));
            let mut replay = Replay { unjudged: known.collect(), ..Replay::default() };
            let result = self.replay_document(cx.facts, &target, &reads, &mut replay);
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

    /// Replays the writes of one document in the order in which they were submitted.
    fn replay_document(
        &self,
        facts: &Facts,
        target: &Target,
        reads: &Reads,
        replay: &mut Replay,
    ) -> Result<(), Rejection> {
        let mut writes: Vec<_> = facts.ledger.writes_to(target).filter(|write| write.may_show_in(target)).collect();
        writes.sort_by_key(|write| write.asked);
        for write in writes {
            self.replay_write(facts, &write.operation, reads, replay)?;
        }
        Ok(())
    }

    /// Replays one write, and judges the reads that the model can explain from then on.
    fn replay_write(
        &self,
        facts: &Facts,
        operation: &Operation,
        reads: &Reads,
        replay: &mut Replay,
    ) -> Result<(), Rejection> {
        let Some(edit) = self.edit_of(operation) else { return Ok(()) };
        replay.node = operation.node;

        let answer = self.answers.get(&operation.id);
        if let Some(answer) = answer
            && !answer.changed
        {
            return replay.judge_noop(answer.etag, reads, &edit);
        }

        let Some((hash, change)) = facts.change_of(operation.id, answer) else { return Ok(()) };
        let mut parents = facts.heads_of(&change.deps);
        parents.retain(|head| !facts.genesis.contains(head));
        let parent_etag = etag_of(&parents);
        if !self.satisfies_if_match(operation.id, parent_etag) {
            return Ok(());
        }

        // The model needs the state that the author edited. Without a read, only an absent document's is known.
        if let Some((_, before)) = reads.get(&parent_etag) {
            replay.write(hash, &parents, before, &edit)?;
        } else if parents.iter().all(|head| facts.links_of(head).is_some_and(|past| past.is_delete)) {
            replay.write(hash, &parents, &Reading::default(), &edit)?;
        }

        if replay.writes.contains_key(&hash) {
            for heads in likely_states(facts, replay, hash) {
                replay.unjudged.insert(etag_of(&heads), heads);
            }
            replay.judge(reads)?;
        }
        Ok(())
    }

    /// The edit that an operation requested: a drawn one, or that of the built-in workload.
    fn edit_of(&self, operation: &Operation) -> Option<Edit> {
        match self.asked.get(&operation.id) {
            Some(drawn) => Some(drawn.edit.clone()),
            None => workload::request(operation).map(|request| request.edit),
        }
    }

    /// Whether write `id` may apply to the state `parent`. If not, a change on that state is not the requested edit.
    fn satisfies_if_match(&self, id: u32, parent: Etag) -> bool {
        let Some(drawn) = self.asked.get(&id) else { return true };
        match &drawn.precondition.if_match {
            Some(EtagMatch::OneOf(etags)) => etags.contains(&parent),
            Some(EtagMatch::Any) | None => true,
        }
    }
}

/// The states that a new change forms alone, with one other change, and with all others.
fn likely_states(facts: &Facts, replay: &Replay, hash: ChangeHash) -> impl Iterator<Item = Vec<ChangeHash>> + use<> {
    let all: Vec<ChangeHash> = replay.writes.keys().copied().collect();
    let heads = facts.heads_of(&all);
    all.into_iter().map(move |other| vec![hash.min(other), hash.max(other)]).chain([vec![hash], heads])
}

impl Replay {
    /// The model's numbers for `heads`; `None` unless it has all of them.
    fn numbers(&self, heads: &[ChangeHash]) -> Option<Vec<usize>> {
        heads.iter().map(|head| self.writes.get(head).copied()).collect()
    }

    /// Adds a change to the model, unless one of its parents was skipped. `before` is the state that its author edited.
    fn write(
        &mut self,
        hash: ChangeHash,
        parents: &[ChangeHash],
        before: &Reading,
        edit: &Edit,
    ) -> Result<(), Rejection> {
        let Some(heads) = self.numbers(parents) else { return Ok(()) };
        self.writes.insert(hash, self.model.write(&heads, before, edit)?);
        if !heads.is_empty() {
            self.judged.insert(etag_of(parents), heads);
        }
        Ok(())
    }

    /// Checks that `edit` changes nothing in the state `etag`, if the model knows that state.
    fn judge_noop(&mut self, etag: Etag, reads: &Reads, edit: &Edit) -> Result<(), Rejection> {
        if let Some(heads) = self.judged.get(&etag)
            && let Some((_, before)) = reads.get(&etag)
        {
            self.model.unchanged(heads, before, edit)?;
        }
        Ok(())
    }

    /// Judges each read as soon as the model holds its changes, which keeps the model's search short.
    fn judge(&mut self, reads: &Reads) -> Result<(), Rejection> {
        self.unjudged.retain(|etag, _| reads.contains_key(etag) && !self.judged.contains_key(etag));
        for (etag, heads) in &self.unjudged {
            if let Some(heads) = self.numbers(heads)
                && let Some((node, reading)) = reads.get(etag)
            {
                self.node = *node;
                self.model.read(&heads, reading)?;
                self.judged.insert(*etag, heads);
            }
        }
        Ok(())
    }
}

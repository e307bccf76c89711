//! An edit follows the RFCs and applies only to the state in its precondition.
//!
//! The dependencies of the resulting change must match `If-Match`. [`crate::models::edits`] predicts the new value. An
//! etag must denote the same value at any time on any server. [`super::laws`] judges the merges of Automerge documents.
//!
//! The checker keeps the state that each etag denotes. It learns a state from the prediction for an applied edit, or
//! else from the first read. Two edits of the same state are *siblings*; for simple cases it predicts their merge too.
//!
//! The edits are *drawn*: a client reads a state, its *base*, and generates a random edit with a predicted outcome. A
//! *model document* is the cheap last-writer-wins map that protocol tests use instead of Automerge.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::{Conflict, Edit};
use knot_engine::{ChangeHash, DocumentView, EditError, Edited, Etag, EtagMatch};
use serde_json::{Map, Value};

use super::laws::Laws;
use super::{Context, Facts, Invariant, etag_of};
use crate::models::edits::merged::Pair;
use crate::models::edits::{Base, Drawn, Expected};
use crate::scenario::{DocumentKind, Target};

/// Values in reports are truncated to this many characters.
const SHOWN_MAX: usize = 600;

/// Checks the answers to drawn edits, and the reads of their documents.
#[derive(Debug, Default)]
pub(crate) struct Edits {
    /// The documents whose reads are checked.
    targets: BTreeSet<Target>,
    /// The unanswered edits, by write id.
    asked: BTreeMap<u32, PendingEdit>,
    states: BTreeMap<Etag, KnownState>,
    /// The applied edits, by the etag of the state that they edited.
    children: BTreeMap<Etag, Vec<Child>>,
    /// Merges of two concurrent edits of a model document that no read has verified yet.
    pairs: BTreeMap<Etag, Pair>,
    pub(crate) laws: Laws,
}

/// An unanswered edit, with the state from which its client drew it.
#[derive(Debug)]
struct PendingEdit {
    base: Base,
    drawn: Drawn,
    document: DocumentKind,
}

/// What an etag denotes. `revived` and `conflicts` are `None` while they are unknown.
#[derive(Clone, Debug, PartialEq)]
struct KnownState {
    /// `None` if deleted.
    value: Option<Value>,
    revived: Option<bool>,
    conflicts: Option<Vec<Conflict>>,
}

/// An applied edit and the value that it gave.
#[derive(Debug)]
struct Child {
    change: ChangeHash,
    value: Option<Value>,
    /// Whether it is an increment; concurrent increments add up.
    is_increment: bool,
}

/// The invariant that an answer breaks, and an explanation.
type WrongAnswer = (Invariant, String);

/// The result of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shown<'a> {
    pub(crate) etag: Etag,
    pub(crate) value: Option<&'a Value>,
    pub(crate) revived: Option<bool>,
    /// `None` if not requested.
    pub(crate) conflicts: Option<&'a [Conflict]>,
}

impl<'a> Shown<'a> {
    pub(crate) fn view(view: &'a DocumentView, with_conflicts: bool) -> Self {
        Self {
            etag: view.summary.etag,
            value: Some(&view.value),
            revived: Some(view.summary.revived),
            conflicts: with_conflicts.then_some(&view.conflicts),
        }
    }

    pub(crate) fn deleted(etag: Etag) -> Self {
        Self { etag, value: None, revived: None, conflicts: None }
    }
}

impl Edits {
    /// Records an edit of `parent` and predicts its merges with its siblings.
    fn add_child(&mut self, parent: Etag, base: &Value, child: Child, document: DocumentKind) {
        let siblings = self.children.entry(parent).or_default();
        for sibling in siblings.iter() {
            let mut heads = [sibling.change, child.change];
            heads.sort_unstable();
            let etag = etag_of(&heads);

            match (&sibling.value, &child.value) {
                (Some(one), Some(other))
                    if document == DocumentKind::Model && !sibling.is_increment && !child.is_increment =>
                {
                    let pair = Pair { base: base.clone(), one: one.clone(), other: other.clone(), deep: false };
                    self.pairs.insert(etag, pair);
                }
                (Some(value), None) | (None, Some(value)) => {
                    // An edit wins over a concurrent delete.
                    let state = KnownState { value: Some(value.clone()), revived: Some(true), conflicts: None };
                    self.states.insert(etag, state);
                }
                (Some(_), Some(_)) | (None, None) => {}
            }
        }
        siblings.push(child);
    }

    /// Compares a read with all that is known about its etag.
    fn compare(&mut self, shown: Shown<'_>) -> Result<(), String> {
        self.check_merge(shown)?;

        let state = self.states.entry(shown.etag).or_insert_with(|| KnownState {
            value: shown.value.cloned(),
            revived: shown.revived,
            conflicts: None,
        });
        if state.value.as_ref() != shown.value {
            return Err(format!("that state is {:?}", state.value.as_ref().map(short)));
        }
        if state.revived.is_some() && shown.revived.is_some() && state.revived != shown.revived {
            return Err(format!("revived is {:?}, expected {:?}", shown.revived, state.revived));
        }

        if let Some(conflicts) = shown.conflicts {
            let known = state.conflicts.get_or_insert_with(|| conflicts.to_vec());
            if known != conflicts {
                return Err(format!("its conflicts are {}, expected {}", short(conflicts), short(known)));
            }
        }
        Ok(())
    }

    /// Checks a read's conflicts against its value, and both against the predicted merge, if there is one.
    fn check_merge(&mut self, shown: Shown<'_>) -> Result<(), String> {
        let Some(value) = shown.value else { return Ok(()) };
        let Some(conflicts) = shown.conflicts else { return Ok(()) };
        for conflict in conflicts {
            check_conflict(value, conflict)?;
        }

        if let Some(pair) = self.pairs.remove(&shown.etag) {
            pair.check(value, conflicts)?;
            if shown.revived == Some(true) {
                return Err("marked as revived but never deleted".to_owned());
            }
        }
        Ok(())
    }

    /// Records an edit that a client has submitted.
    pub(crate) fn ask_edit(&mut self, id: u32, base: Base, drawn: Drawn, document: DocumentKind) {
        if document == DocumentKind::Automerge {
            self.laws.on_asked(id, &drawn);
        }
        self.asked.insert(id, PendingEdit { base, drawn, document });
    }

    /// Changes that gave the same value as one that `is_present` selects. Replaying them changes nothing.
    pub(super) fn changes_with_same_value(&self, is_present: impl Fn(&ChangeHash) -> bool) -> Vec<&ChangeHash> {
        let edits = self.children.values().flatten().filter(|child| child.value.is_some() && !child.is_increment);
        let (present, absent): (Vec<&Child>, Vec<&Child>) = edits.partition(|child| is_present(&child.change));
        let same = absent.into_iter().filter(|child| present.iter().any(|other| other.value == child.value));
        same.map(|child| &child.change).collect()
    }

    /// Whether a change left its document without fields.
    pub(super) fn is_empty_after(&self, change: ChangeHash) -> bool {
        let value = self.states.get(&etag_of(&[change])).and_then(|state| state.value.as_ref());
        value.and_then(Value::as_object).is_some_and(Map::is_empty)
    }

    /// The target of a pending checked edit.
    pub(crate) fn target_of(&self, facts: &Facts, id: u32) -> Option<Target> {
        if !self.asked.contains_key(&id) {
            return None;
        }
        facts.ledger.get(id).map(|write| write.operation.target.clone())
    }

    /// Compares the answer to write `id` with the prediction for it.
    pub(crate) fn check_edit(
        &mut self,
        cx: &mut Context<'_>,
        node: usize,
        id: u32,
        answer: &Result<Edited, EditError>,
    ) {
        let Some(asked) = self.asked.remove(&id) else { return };
        if let Ok(edited) = answer {
            self.laws.on_answer(id, *edited);
        }

        let checked = match answer {
            Ok(edited) if edited.changed => self.check_applied(cx.facts, id, &asked, edited),
            Ok(edited) => asked.check_unchanged(edited),
            Err(error) => asked.check_refused(error),
        };
        if let Err((invariant, why)) = checked {
            let write = cx.facts.describe(id);
            let edit = short(&asked.drawn.edit);
            cx.report(invariant, node, || format!("{write}, {edit}: {why}"));
        }
    }

    /// Checks an answer that reports a new change, and records the state that its etag must denote.
    fn check_applied(
        &mut self,
        facts: &Facts,
        id: u32,
        asked: &PendingEdit,
        edited: &Edited,
    ) -> Result<(), WrongAnswer> {
        // Another checker reports a missing change.
        let Some((hash, change)) = facts.change_of(id, Some(edited)) else { return Ok(()) };

        // The change's dependencies show which state the server has really edited.
        let heads = facts.heads_of(&change.deps);
        let parent = etag_of(&heads);
        let existed = heads.iter().any(|head| facts.links_of(head).is_some_and(|past| !past.is_delete));
        asked.check_precondition(parent, existed)?;

        let wrong = |why: String| Err((Invariant::EditedAsAsked, why));
        if edited.etag != etag_of(&[hash]) || edited.created == existed {
            return wrong(format!("the answer is {edited:?} for {hash}; the document existed: {existed}"));
        }

        let value = match &asked.drawn.expected {
            Expected::Value(value) => Some(value.clone()),
            Expected::Deleted => None,
            Expected::Refused(refusal) => return wrong(format!("applied, but expected a refusal: {refusal:?}")),
            Expected::Stale => return Ok(()),
        };
        if asked.must_be_noop(value.as_ref()) {
            return wrong("a no-op edit created a change".to_owned());
        }

        let revived = if value.is_some() { Some(false) } else { None };
        self.states.insert(edited.etag, KnownState { value: value.clone(), revived, conflicts: None });

        let child = Child { change: hash, value, is_increment: matches!(asked.drawn.edit, Edit::Increment { .. }) };
        match &asked.base {
            Base::Present(etag, base) => self.add_child(*etag, base, child, asked.document),
            Base::Nothing if heads.iter().all(|head| facts.genesis.contains(head)) => {
                self.add_child(parent, &Value::Object(Map::new()), child, asked.document);
            }
            Base::Nothing | Base::Deleted(_) => {}
        }
        Ok(())
    }

    /// Compares a read with the known state for its etag.
    pub(crate) fn check_state(&mut self, cx: &mut Context<'_>, node: usize, target: &Target, shown: Shown<'_>) {
        if !self.targets.contains(target) {
            return;
        }
        self.laws.on_read(node, target, shown);
        if let Err(why) = self.compare(shown) {
            let value = shown.value.map(short);
            cx.report(Invariant::EditedAsAsked, node, || {
                format!("{} at {} shows {value:?}: {why}", target.id(), shown.etag)
            });
        }
    }

    /// Starts checking the reads of a document.
    pub(crate) fn watch_edits(&mut self, target: &Target) {
        self.targets.insert(target.clone());
    }
}

impl PendingEdit {
    /// Checks that the precondition held in `parent`, the state to which the edit was applied.
    fn check_precondition(&self, parent: Etag, existed: bool) -> Result<(), WrongAnswer> {
        let precondition = &self.drawn.precondition;
        let held = match (&precondition.if_match, &precondition.if_none_match) {
            (Some(EtagMatch::OneOf(etags)), _) => existed && etags.contains(&parent),
            (_, Some(_)) => !existed,
            (Some(EtagMatch::Any) | None, None) => true,
        };
        if !held {
            let why = format!("applied to state {parent} (exists: {existed}) despite {precondition:?}");
            return Err((Invariant::PreconditionHeld, why));
        }
        Ok(())
    }

    /// Whether an edit that results in `value` must not create a change.
    fn must_be_noop(&self, value: Option<&Value>) -> bool {
        // A patch of an Automerge document may resolve a conflict, or remove and add equal values.
        if self.document == DocumentKind::Automerge && !matches!(self.drawn.edit, Edit::Put(_)) {
            return false;
        }
        matches!(&self.base, Base::Present(_, base) if value == Some(base))
    }

    /// Checks an answer that reports a no-op.
    fn check_unchanged(&self, edited: &Edited) -> Result<(), WrongAnswer> {
        let (etag, present) = match &self.base {
            Base::Present(etag, value) => (Some(*etag), value.clone()),
            Base::Nothing | Base::Deleted(_) => (None, Value::Object(Map::new())),
        };
        if let Some(EtagMatch::OneOf(etags)) = &self.drawn.precondition.if_match
            && !etags.contains(&edited.etag)
        {
            return Err((Invariant::PreconditionHeld, format!("reported as unchanged at {}", edited.etag)));
        }

        // The prediction covers only the state that the client read.
        let as_expected = self.drawn.expected == Expected::Value(present);
        if as_expected || etag.is_some_and(|etag| etag != edited.etag) {
            return Ok(());
        }

        let expected = short(&self.drawn.expected);
        Err((Invariant::EditedAsAsked, format!("reported as unchanged; expected {expected}")))
    }

    /// Checks that a refusal was predicted, or has a cause that no prediction covers.
    fn check_refused(&self, error: &EditError) -> Result<(), WrongAnswer> {
        if let EditError::Precondition { current } = error {
            return self.check_precondition_error(*current);
        }

        // Other errors are unrelated to the edit's content.
        let is_about_edit = matches!(error, EditError::Refused(_) | EditError::NotFound | EditError::Gone);
        let is_expected = matches!(&self.drawn.expected, Expected::Refused(refusal) if refusal.is_said_by(error));
        // The document may have been created and deleted meanwhile.
        let has_gone = self.base == Base::Nothing && *error == EditError::Gone;
        if is_expected || has_gone || !is_about_edit {
            return Ok(());
        }

        let expected = short(&self.drawn.expected);
        Err((Invariant::EditedAsAsked, format!("it is refused, {error}; expected {expected}")))
    }

    /// A precondition error must be justified by the etag that it reports.
    fn check_precondition_error(&self, current: Option<Etag>) -> Result<(), WrongAnswer> {
        let precondition = &self.drawn.precondition;
        let holds = match (&precondition.if_match, current) {
            (Some(EtagMatch::OneOf(etags)), Some(current)) => etags.contains(&current),
            (Some(EtagMatch::OneOf(_)), None) => false,
            (Some(EtagMatch::Any) | None, current) => current.is_none(),
        };
        if holds {
            let why = format!("refused at {current:?}, which satisfies {precondition:?}");
            return Err((Invariant::PreconditionHeld, why));
        }
        Ok(())
    }
}

/// A conflict lists what reads return, or `null` for something removed, and then the losers.
fn check_conflict(value: &Value, conflict: &Conflict) -> Result<(), String> {
    let shown = value.pointer(&conflict.pointer).unwrap_or(&Value::Null);
    let [first, others @ ..] = &conflict.values[..] else { return Err(format!("{conflict:?} holds nothing")) };
    let has_valid_authors = conflict.values.iter().all(|held| held.node.parse::<knot_engine::NodeId>().is_ok());
    if first.value == *shown && !others.is_empty() && has_valid_authors {
        Ok(())
    } else {
        Err(format!("it shows {} where there is {}", short(shown), short(conflict)))
    }
}

/// Formats a value for a report, truncated to [`SHOWN_MAX`] characters.
fn short(value: &(impl std::fmt::Debug + ?Sized)) -> String {
    format!("{value:?}").chars().take(SHOWN_MAX).collect()
}

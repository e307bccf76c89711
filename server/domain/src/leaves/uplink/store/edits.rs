//! Decides what a leaf lists of a document that it gives up. It only reads the log that it is given.
//!
//! A change is *unsent* until the cluster has confirmed it. *Additions* are increments and appends, which must be
//! repeated as such when the user applies the refused change.

use std::collections::HashSet;
use std::mem::take;

use knot_engine::documents::AutomergeDocument;
use knot_engine::transfer::{Additions, Scan, StoredDocument};
use knot_engine::{NodeId, Unplaced};
use knot_formats::pointer::unescape;
use serde_json::{Map, Value, json};

use crate::leaves::status::{RefusedChange, RefusedEdit};
use crate::leaves::uplink::reason::Reason;
use crate::records::difference;

/// How much of a document the leaf lists as refused before it removes the document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Preserve {
    /// Only the fields that unsent changes have edited. The user may have lost the right to read the others.
    UnsentEdits,
    /// The whole value, even without unsent changes, because the leaf may hold its last copy.
    WholeValue,
}

impl Preserve {
    pub(crate) const fn whole_if(may_be_last_copy: bool) -> Self {
        if may_be_last_copy { Self::WholeValue } else { Self::UnsentEdits }
    }

    /// Whether the document has anything to list.
    pub(super) fn has_any(self, stored: &StoredDocument) -> bool {
        stored.etag().is_some() && (self == Self::WholeValue || stored.unsent.is_some())
    }
}

/// The edited fields of a document that still exists.
struct Edits {
    /// A merge patch.
    patch: Value,
    /// The fields that the edits set to `null`. `patch` alone would remove them, as a merge patch does for any `null`.
    nulls: Option<Value>,
    /// See [`inherited_elements`].
    inherited: Option<Value>,
    additions: Option<Additions>,
    /// The leaf's values that conflict with those of `patch`. Each needs an entry of its own.
    rivals: Vec<Self>,
    /// The values that have lost against those of a whole document. Their entries are only applied on request, because
    /// the cluster may hold the same conflicts.
    losers: Vec<Self>,
}

/// A document that the leaf `node` is about to forget.
#[derive(Clone, Copy)]
pub(super) struct Discarded<'a> {
    pub(super) stored: &'a StoredDocument,
    pub(super) scan: Scan<'a>,
    pub(super) node: NodeId,
}

impl Discarded<'_> {
    /// Fills a blank entry, unless the document has nothing to list. If one entry has no room for the values of a
    /// conflict, further entries follow, with the next numbers.
    pub(super) fn entries(self, blank: RefusedChange, reason: &Reason, preserve: Preserve) -> Vec<RefusedEdit> {
        let Self { stored, scan, node } = self;
        if !preserve.has_any(stored) {
            return Vec::new();
        }

        // If the cluster's document has expired, no user chose to delete it. The entry then keeps the whole value.
        let is_last_copy = matches!(reason, Reason::Deleted | Reason::NameReused)
            && stored.may_have_expired::<AutomergeDocument>(scan);
        let is_whole = is_last_copy || stored.is_damaged || preserve == Preserve::WholeValue;
        let mut edits = if is_whole { self.whole_value() } else { self.unsent_edits() };
        let (rivals, losers) =
            edits.as_mut().map(|edits| (take(&mut edits.rivals), take(&mut edits.losers))).unwrap_or_default();

        let reason = if stored.is_damaged { &Reason::Damaged(Box::new(reason.clone())) } else { reason };
        let keeps_deadline = stored.unsent_keeps_deadline::<AutomergeDocument>(scan, node);
        let horizon = stored.horizon::<AutomergeDocument>(scan);
        let entry = |(number, (reason, edits)): (u64, (&Reason, Option<Edits>))| RefusedEdit {
            ttl: stored.ttl(),
            keeps_deadline,
            horizon: horizon.clone(),
            ..fill(RefusedChange { number, ..blank.clone() }, reason, edits)
        };

        let edits = [edits].into_iter().chain(rivals.into_iter().map(Some)).map(|edits| (reason, edits));
        let losers = losers.into_iter().map(|edits| (&Reason::LostConflict, Some(edits)));
        (blank.number..).zip(edits.chain(losers)).map(entry).collect()
    }

    /// Returns `None` if the edits have deleted the document.
    fn unsent_edits(self) -> Option<Edits> {
        let Self { stored, scan, node } = self;
        let Some(unsent) = &stored.unsent else { return self.whole_value() };
        let Some(mut after) = stored.value_at::<AutomergeDocument>(scan, &[unsent.last]) else {
            return self.whole_value();
        };
        if after.is_null() {
            return None;
        }

        // The entry will be the last copy of the leaf's values that have lost a conflict.
        let rivals = stored.show_losers::<AutomergeDocument>(scan, node, [&unsent.before, &[unsent.last]], &mut after);
        let before = stored.value_at::<AutomergeDocument>(scan, &unsent.before).filter(|before| !before.is_null());
        let patch = difference(before.as_ref(), after.clone());
        let inherited = before.and_then(|before| inherited_elements(&patch, &before));
        Some(Edits {
            inherited,
            additions: stored.unsent_additions::<AutomergeDocument>(scan, node),
            rivals: rivals.into_iter().map(Edits::between).collect(),
            ..Edits::new(patch, &after)
        })
    }

    /// All that the log still holds. Returns `None` if the document is deleted.
    fn whole_value(self) -> Option<Edits> {
        let Self { stored, scan, .. } = self;
        if !stored.is_live() {
            return None;
        }

        let value = stored.intact_value::<AutomergeDocument>(scan).unwrap_or_else(|| json!({}));
        let versions = stored.versions_with_losers::<AutomergeDocument>(scan, &value);
        let losers = versions.into_iter().map(|version| Edits::between([value.clone(), version])).collect();
        Some(Edits { losers, ..Edits::new(value.clone(), &value) })
    }
}

/// Fills a blank entry with one of the engine's unplaced edits.
pub(super) fn from_unplaced(blank: RefusedChange, reason: &Reason, unplaced: &Unplaced) -> RefusedEdit {
    RefusedEdit {
        ttl: unplaced.ttl,
        keeps_deadline: unplaced.keeps_deadline,
        // An edit that was still pending has seen nothing of the cluster's version.
        horizon: Some(unplaced.horizon.clone().unwrap_or_default()),
        ..fill(blank, reason, unplaced_fields(unplaced))
    }
}

/// `edits` is `None` for a delete.
fn fill(blank: RefusedChange, reason: &Reason, edits: Option<Edits>) -> RefusedEdit {
    let (value, nulls, inherited, additions) = match edits {
        Some(edits) => (Some(edits.patch), edits.nulls, edits.inherited, edits.additions),
        None => (None, None, None, None),
    };
    RefusedEdit {
        change: RefusedChange { reason: reason.to_string(), value, ..blank },
        nulls,
        inherited,
        additions,
        // If the cluster has received the document before, it may hold the additions already.
        certain_until: (*reason == Reason::ReceivedBefore).then_some(0),
        awaits_author: matches!(reason, Reason::OfAnotherAuthor | Reason::LostConflict),
        ttl: None,
        keeps_deadline: false,
        horizon: None,
    }
}

impl Edits {
    /// `edited` is the document after the edits.
    fn new(patch: Value, edited: &Value) -> Self {
        Self {
            nulls: shared_nulls(&patch, edited),
            patch,
            inherited: None,
            additions: None,
            rivals: Vec::new(),
            losers: Vec::new(),
        }
    }

    fn between([before, after]: [Value; 2]) -> Self {
        let patch = difference(Some(&before), after.clone());
        Self { inherited: inherited_elements(&patch, &before), ..Self::new(patch, &after) }
    }
}

/// The nulls that both values have at the same place, inside the objects that lead to them.
fn shared_nulls(patch: &Value, edited: &Value) -> Option<Value> {
    let Value::Object(fields) = patch else { return (patch.is_null() && edited.is_null()).then_some(Value::Null) };

    let mut nulls = Map::new();
    for (name, field) in fields {
        if let Some(edited) = edited.get(name)
            && let Some(shared) = shared_nulls(field, edited)
        {
            nulls.insert(name.clone(), shared);
        }
    }
    if nulls.is_empty() { None } else { Some(Value::Object(nulls)) }
}

/// The elements that a patch has only because it sets whole arrays, inside the objects that lead to them.
fn inherited_elements(patch: &Value, before: &Value) -> Option<Value> {
    if let Value::Array(elements) = patch {
        let earlier: HashSet<&Value> = before.as_array()?.iter().collect();
        return Some(elements.iter().filter(|element| earlier.contains(element)).cloned().collect());
    }

    let fields: Map<String, Value> = (patch.as_object()?.iter())
        .filter_map(|(name, field)| Some((name.clone(), inherited_elements(field, before.get(name)?)?)))
        .collect();
    if fields.is_empty() { None } else { Some(Value::Object(fields)) }
}

/// The edits in one of the engine's unplaced entries. Returns `None` if they have deleted the document.
fn unplaced_fields(entry: &Unplaced) -> Option<Edits> {
    let value = entry.value.as_ref()?;
    let mut patch = if entry.fields.is_empty() { value.clone() } else { Value::Null };
    for pointer in &entry.fields {
        let path = pointer.split('/').skip(1).map(unescape);
        let field = path.fold(&mut patch, |patch, name| &mut patch[name]);
        // A field that the edits have removed becomes null, as in any merge patch.
        *field = value.pointer(pointer).cloned().unwrap_or_default();
    }
    Some(Edits::new(patch, value))
}

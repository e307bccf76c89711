//! The late edits of one document, pending or listed as unplaced, as they are stored.
//!
//! Each release has added its fields at the end of the row, where earlier ones do not look. Such a field is skipped in
//! its struct, and [`UnplacedEntry::read`] and [`UnplacedEntry::write`] handle it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::legacy::{Details, LegacyEdit};
use crate::documents::lineage::ActorBytes;
use crate::documents::replay::{Outcome, WHOLE};
use crate::documents::{DocumentId, Horizon, Lineage, exact};
use crate::replication::recovery::kept::KeptLog;
use crate::replication::recovery::losers::Losers;
use crate::replication::store::meta::{UNPLACED, meta_write};
use crate::replication::store::records::{Corrupt, decode_start};
use crate::retention::{Unplaced, UnplacedReason};
use crate::storage::{Table, Write};
use crate::time::Wall;

/// How many syncs a node waits for the author of some late changes, before it handles them itself.
const CHECKS: u8 = 4;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct UnplacedEntry {
    pub(super) number: u64,
    pub(super) document: DocumentId,
    pub(super) edits: Edits,
    pub(super) checks_left: u8,
    pub(super) reason: UnplacedReason,
    /// The listed fields, as JSON pointers. None stands for the whole document.
    fields: Vec<String>,
    /// While other authors may still replay their part: the fields that stay listed then.
    #[serde(skip)]
    own_fields: Option<Vec<String>>,
}

/// The late edits of one document. Values are JSON text.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Edits {
    /// The document after the edits. `None` if they have deleted it.
    value: Option<String>,
    /// Only release 4847fd2 has used this.
    before: Option<String>,
    pub(crate) authors: Authors,
    /// The actor that has begun by creating the document.
    pub(crate) created_by: Option<u128>,
    /// In entries with `legacy_edits`: if one of these actors is purged, the edits belong to an earlier document.
    pub(super) actors: Vec<u128>,
    modified: Wall,
    /// What an earlier release has stored in place of the log.
    #[serde(skip)]
    pub(super) legacy_edits: Option<Arc<Vec<LegacyEdit>>>,
    /// The time to live after the edits.
    #[serde(skip)]
    pub(crate) ttl_ms: Option<u64>,
    /// No edit has said anything about the deadline.
    #[serde(skip)]
    pub(crate) keeps_deadline: bool,
    /// This node's actors that have lost changes, or the record of a replay.
    #[serde(skip)]
    pub(crate) late_actors: Vec<u128>,
    #[serde(skip)]
    pub(crate) extension: EntryExtension,
}

/// What the rows of release 0.1.2 and earlier lack.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct EntryExtension {
    pub(crate) log: Option<KeptLog>,
    pub(crate) losers: Losers,
    /// Equal arrays can result from different appends, and equal counters from different increments.
    pub(crate) may_hide_edits: bool,
    /// The last change of each actor whose own replay is awaited.
    awaited: BTreeMap<ActorBytes, u64>,
    /// The writes and the value of the document when the entry was listed.
    horizon: Option<Horizon>,
    listed_against: Option<String>,
}

/// Whose changes are late. Stored: only append variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Authors {
    /// This node has none to replay, so no request waits for them.
    #[default]
    Peers,
    /// Only earlier releases tell this from `ThisNode`.
    Mixed,
    ThisNode,
}

impl Edits {
    pub(crate) fn new(value: Option<&Value>, modified: Wall) -> Self {
        Self { value: value.map(Value::to_string), modified, ..Self::default() }
    }

    pub(super) fn legacy_edits(&self) -> &[LegacyEdit] {
        self.legacy_edits.as_deref().map_or(&[], Vec::as_slice)
    }

    /// Whether a replay can place at least some of them.
    pub(super) fn is_mergeable(&self) -> bool {
        self.legacy_edits.is_some() || self.extension.log.as_ref().is_some_and(|log| log.is_mergeable)
    }

    fn value(&self) -> Option<Value> {
        exact::value(self.value.as_ref()?)
    }
}

impl UnplacedEntry {
    pub(super) const fn new(number: u64, document: DocumentId, edits: Edits) -> Self {
        let reason = UnplacedReason::Pending;
        Self { number, document, edits, checks_left: CHECKS, reason, fields: Vec::new(), own_fields: None }
    }

    pub(super) fn read(row: &[u8]) -> Result<Self, Corrupt> {
        let (mut entry, mut rest) = decode_start::<Self>(Table::Meta, row)?;
        let mut legacy_edits: Option<Vec<LegacyEdit>> = take_or_default(&mut rest);
        entry.own_fields = take_or_default(&mut rest);

        let edits = &mut entry.edits;
        edits.ttl_ms = take_or_default(&mut rest);
        edits.keeps_deadline = take_or_default(&mut rest);
        edits.late_actors = take_or_default(&mut rest);
        let details: Vec<Details> = take_or_default(&mut rest);
        let _seen_losers: Vec<BTreeSet<[u8; 8]>> = take_or_default(&mut rest);
        edits.extension = take_or_default(&mut rest);

        for (legacy, details) in legacy_edits.iter_mut().flatten().zip(details) {
            legacy.details = details;
        }
        for legacy in legacy_edits.iter().flatten() {
            edits.extension.may_hide_edits |= legacy.has_increments();
            edits.extension.awaited.extend(legacy.last_changes());
        }
        edits.legacy_edits = legacy_edits.map(Arc::new);
        Ok(entry)
    }

    /// `None` removes the row.
    pub(super) fn write(number: u64, entry: Option<&Self>) -> Write {
        let row = entry.map(|entry| {
            let Edits { legacy_edits, ttl_ms, keeps_deadline, late_actors, extension, .. } = &entry.edits;
            let details: Vec<&Details> = entry.edits.legacy_edits().iter().map(|legacy| &legacy.details).collect();
            let seen_losers: &[()] = &[];
            (
                entry,
                legacy_edits,
                &entry.own_fields,
                ttl_ms,
                keeps_deadline,
                late_actors,
                details,
                seen_losers,
                extension,
            )
        });
        meta_write(UNPLACED, &number.to_be_bytes(), row.as_ref())
    }

    pub(super) fn is_pending(&self) -> bool {
        self.reason == UnplacedReason::Pending
    }

    pub(super) fn awaits_own_replay(&self) -> bool {
        self.is_pending() && self.edits.authors != Authors::Peers && self.edits.is_mergeable()
    }

    pub(super) const fn awaits_author(&self) -> bool {
        self.own_fields.is_some()
    }

    /// Whether a document with this value certainly lacks none of the edits.
    pub(super) fn is_shown_by(&self, present: Option<&Value>) -> bool {
        let EntryExtension { losers, may_hide_edits, .. } = &self.edits.extension;
        let may_hide_edits = *may_hide_edits || !losers.is_empty() || self.fields.iter().any(|field| field == WHOLE);
        !may_hide_edits && self.edits.value().as_ref() == present
    }

    /// What is left of a pending entry after its replay.
    pub(super) fn listed(mut self, outcome: Outcome, present: Option<&Value>, horizon: Horizon) -> Option<Self> {
        let Outcome { mut listed, awaited_fields, awaited, .. } = outcome;
        listed.extend(self.fields.iter().cloned());
        let all = &listed | &awaited_fields;
        if all.is_empty() || self.is_shown_by(present) {
            return None;
        }

        self.reason = if present.is_some() { UnplacedReason::Conflict } else { UnplacedReason::Deleted };
        self.checks_left = 0;
        let is_final = awaited.is_empty() || listed.contains(WHOLE);
        self.own_fields = if is_final { None } else { Some(listed.into_iter().collect()) };
        self.fields = if all.contains(WHOLE) { Vec::new() } else { all.into_iter().collect() };

        self.edits.authors = Authors::Peers;
        self.edits.before = None;
        self.edits.legacy_edits = None;
        self.edits.extension.awaited = awaited;
        self.edits.extension.horizon = Some(horizon);
        self.edits.extension.listed_against = present.map(Value::to_string);
        Some(self)
    }

    /// Splits off entries for the listed writes that had lost a conflict. They still need numbers.
    pub(super) fn take_losing_versions(&mut self) -> Vec<Self> {
        let mut losers = std::mem::take(&mut self.edits.extension.losers);
        if !self.fields.is_empty() {
            losers.retain_within(&self.fields);
        }
        let Some(value) = self.edits.value() else { return Vec::new() };

        let mut entries = Vec::new();
        for version in losers.versions(&value) {
            let mut entry = self.clone();
            entry.edits.value = Some(version.to_string());
            entry.edits.extension.log = None;
            entries.push(entry);
        }
        entries
    }

    /// Whether the awaited authors have replayed their part.
    pub(super) fn have_authors_replayed(&self, present: &Lineage) -> bool {
        self.edits.extension.awaited.iter().all(|(actor, last)| present.progress(actor).increments >= *last)
    }

    /// What is left of a listed entry without the part of other authors.
    pub(super) fn without_awaited(mut self) -> Option<Self> {
        self.fields = self.own_fields.take()?;
        self.edits.legacy_edits = None;
        if self.fields.is_empty() { None } else { Some(self) }
    }

    pub(super) fn shown(&self) -> Unplaced {
        let Self { edits, fields, .. } = self;
        Unplaced {
            number: self.number,
            document: self.document.clone(),
            reason: self.reason,
            value: edits.value(),
            fields: fields.iter().filter(|field| *field != WHOLE).cloned().collect(),
            awaits_author: self.own_fields.as_ref().is_some_and(|own| own != fields),
            modified: edits.modified,
            ttl: edits.ttl_ms.map(Duration::from_millis),
            keeps_deadline: edits.keeps_deadline,
            horizon: edits.extension.horizon.clone(),
            listed_against: edits.extension.listed_against.as_deref().and_then(exact::value),
        }
    }
}

/// Decodes the next field. If that fails, it empties `rest`, so that all later fields have their defaults too.
fn take_or_default<'a, T: Deserialize<'a> + Default>(rest: &mut &'a [u8]) -> T {
    let field;
    (field, *rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    field
}

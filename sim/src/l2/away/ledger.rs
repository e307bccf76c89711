//! Every write of a run, and what must be true of it. The ledger sees only requests, responses and final values.
//!
//! | Collection | A write | How a value shows it |
//! |---|---|---|
//! | `counters` | adds a power of four that no other write adds | that digit of the total says how often it was counted |
//! | `registers` | sets a field that only its client writes to its number | the field has that number or a later one |
//! | `jobs` | creates a document with a field of its own, or deletes the fields that it has read | the field exists |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;

use super::LEAVES;
use crate::checker::{Account, Invariant};
use crate::workload::field;

/// The base-4 digits of one counter. The server refuses the last three, which exceed 2^53, so they must stay zero.
const DIGITS: u32 = 30;
/// A report shows this many writes of the document before the wrong one, and as many from it on.
const WRITES_SHOWN: usize = 4;
/// A creation that meets the purge of its tombstone is dropped, and replayed within this time. Until then, the other
/// machines see a free name.
const REPLAYED_WITHIN: Duration = Duration::from_secs(4);

/// What a write may turn into, from the weakest claim to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    /// It was refused.
    Absent,
    /// It was not answered, or a fault took its only copy, or an operator has dismissed it.
    Optional,
    /// It was made on a state that the cluster may have left behind.
    VisibleOrListed,
    Visible,
}

#[derive(Clone, Debug)]
pub(super) enum Effect {
    Add { field: String, digit: u32 },
    Set { field: String },
    Create,
    Delete { seen: Vec<u32> },
}

#[derive(Debug)]
struct Write {
    node: usize,
    at: Instant,
    /// `COLLECTION/KEY`.
    document: String,
    effect: Effect,
    claim: Claim,
    is_acknowledged: bool,
    is_audited: bool,
    /// As of the last audit: visible, deleted on purpose or listed.
    is_kept: bool,
}

/// What an audit has read.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) documents: BTreeMap<String, Value>,
    /// The creations that show as conflicts.
    pub(super) conflicts: BTreeSet<u32>,
    /// Unplaced and refused edits. A delete is null.
    pub(super) listed: Vec<(String, Value)>,
}

/// A broken promise, with the machine that took the write.
pub(super) type Breach = (Invariant, usize, String);

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The index of a write is its number.
    writes: Vec<Write>,
    /// How many increments each counter document has taken.
    increments: BTreeMap<String, u32>,
    /// How often each machine has lost its disk. Its client then begins a new register.
    lives: BTreeMap<usize, u32>,
    /// Until the next audit, these machines may write on a state that the cluster has left behind.
    doubted: BTreeSet<usize>,
    /// The unplaced and refused edits of all audits.
    pub(super) entries: u64,
}

impl Ledger {
    /// Returns the number of the write.
    pub(super) fn begin(&mut self, (node, at): (usize, Instant), document: &str, effect: Effect) -> u32 {
        let (document, claim) = (document.to_owned(), Claim::Optional);
        let (is_acknowledged, is_audited, is_kept) = (false, false, false);
        self.writes.push(Write { node, at, document, effect, claim, is_acknowledged, is_audited, is_kept });
        u32::try_from(self.writes.len() - 1).expect("a run has few writes")
    }

    /// A write that was sent to an earlier `life` of its machine stays optional.
    pub(super) fn answer(&mut self, number: u32, status: u16, life: u32) {
        let node = self.writes[number as usize].node;
        let (is_lost, is_doubted) = (life != self.life(node), self.doubted.contains(&node));
        let write = &mut self.writes[number as usize];
        write.is_acknowledged = (200..300).contains(&status);
        // Another client may have created or deleted the same job meanwhile.
        let is_job = matches!(write.effect, Effect::Create | Effect::Delete { .. });
        write.claim = match status {
            200..300 if is_lost => Claim::Optional,
            200..300 if is_doubted || is_job && LEAVES.contains(&node) => Claim::VisibleOrListed,
            200..300 => Claim::Visible,
            400..500 => Claim::Absent,
            _ => Claim::Optional,
        };
    }

    /// The field and the digit for the next increment of a document.
    pub(super) fn next_digit(&mut self, document: &str) -> (String, u32) {
        let count = self.increments.entry(document.to_owned()).or_default();
        *count += 1;
        (format!("n{}", (*count - 1) / DIGITS), (*count - 1) % DIGITS)
    }

    pub(super) fn life(&self, node: usize) -> u32 {
        self.lives.get(&node).copied().unwrap_or_default()
    }

    /// The latest write to a register that must be visible on its machine.
    pub(super) fn latest_set(&self, name: &str) -> Option<u32> {
        let is_set = |write: &Write| matches!(&write.effect, Effect::Set { field } if field == name);
        let latest = self.writes.iter().rposition(|write| is_set(write) && write.claim == Claim::Visible)?;
        u32::try_from(latest).ok().filter(|_| !self.doubted.contains(&self.writes[latest].node))
    }

    /// The machine is partitioned, so its jobs can collide with those of the cluster.
    pub(super) fn doubt_jobs(&mut self, node: usize) {
        self.weaken(Claim::VisibleOrListed, |write| {
            write.node == node && matches!(write.effect, Effect::Create | Effect::Delete { .. })
        });
    }

    /// The machine starts from an older disk or none. A leaf may have built on what is lost.
    pub(super) fn lose_disk(&mut self, node: usize) {
        *self.lives.entry(node).or_default() += 1;
        self.weaken(Claim::Optional, |write| write.node == node);
        self.doubted.extend(LEAVES.chain([node]));
        self.weaken(Claim::VisibleOrListed, |write| LEAVES.contains(&write.node));
    }

    /// A leaf keeps no tombstone that the old cluster has purged, so it cannot repeat its deletes.
    pub(super) fn lose_deletes(&mut self) {
        self.weaken(Claim::Optional, |write| matches!(write.effect, Effect::Delete { .. }));
    }

    fn weaken(&mut self, claim: Claim, is_affected: impl Fn(&Write) -> bool) {
        for write in self.writes.iter_mut().filter(|write| !write.is_audited && is_affected(write)) {
            write.claim = write.claim.min(claim);
        }
    }

    /// Accounts for every write. Afterwards, whatever is visible must stay so.
    pub(super) fn audit(&mut self, state: &State) -> Vec<Breach> {
        let deletes = self.writes.iter().filter(|write| write.claim > Claim::Absent);
        let deleted: BTreeSet<u32> = deletes.flat_map(Write::seen).copied().collect();
        let (contested, mut breaches) = (self.contested_creations(), Vec::new());
        for (number, write) in (0..).zip(&mut self.writes) {
            let times = write.times_in(number, state.documents.get(&write.document).unwrap_or(&Value::Null));
            let mut entries = state.listed.iter().filter(|(document, _)| *document == write.document);
            let is_listed = entries.any(|(_, value)| write.times_in(number, value) > 0);
            let is_missing = times == 0 && !deleted.contains(&number) && !state.conflicts.contains(&number);
            let is_delete = matches!(write.effect, Effect::Delete { .. });
            let lost = if is_delete { Invariant::DeletedStaysDeleted } else { Invariant::AcknowledgedKept };
            let breach = match write.claim {
                _ if times > 1 => Some((Invariant::NoPhantom, "counts more than once")),
                Claim::Absent if times > 0 && matches!(write.effect, Effect::Add { .. } | Effect::Create) => {
                    Some((Invariant::NoPhantom, "was refused, but is visible"))
                }
                Claim::Visible if is_missing && write.is_audited => Some((lost, "was on every machine, and is undone")),
                Claim::Visible if is_missing && is_listed && !contested.contains(&number) => {
                    Some((lost, "is listed without a conflict"))
                }
                Claim::Visible | Claim::VisibleOrListed if is_missing && !is_listed => {
                    Some((lost, "is neither visible nor listed"))
                }
                Claim::Absent | Claim::Optional | Claim::VisibleOrListed | Claim::Visible => None,
            };
            breaches.extend(breach.map(|(invariant, what)| (invariant, number, what)));
            write.is_kept |= !is_missing || is_listed;
            // An unanswered delete may not have happened, although its fields are gone for another reason.
            let is_certain = times > 0 && (write.is_acknowledged || !is_delete);
            if write.claim > Claim::Absent {
                write.claim = if is_certain { Claim::Visible } else { Claim::Optional };
            }
            write.is_audited = true;
        }
        self.doubted.clear();
        self.entries += state.listed.len() as u64;
        breaches.into_iter().map(|(invariant, number, what)| self.describe(invariant, number, what, state)).collect()
    }

    /// The creations whose name another machine took soon afterwards. A replay must stay out of that later document.
    fn contested_creations(&self) -> BTreeSet<u32> {
        let is_creation = |write: &Write| matches!(write.effect, Effect::Create) && write.claim > Claim::Absent;
        let is_contested = |(number, write): &(u32, &Write)| {
            let later = self.writes[*number as usize..].iter();
            let mut soon = later.take_while(|other| other.at.since(write.at) <= REPLAYED_WITHIN);
            soon.any(|other| is_creation(other) && other.document == write.document && other.node != write.node)
        };
        let creations = (0..).zip(&self.writes).filter(|(_, write)| is_creation(write));
        creations.filter(is_contested).map(|(number, _)| number).collect()
    }

    fn describe(&self, invariant: Invariant, number: u32, what: &str, state: &State) -> Breach {
        let Write { node, document, .. } = &self.writes[number as usize];
        let value = state.documents.get(document).unwrap_or(&Value::Null);
        let all = self.writes.iter().enumerate().filter(|(_, write)| write.document == *document);
        let (earlier, later): (Vec<_>, Vec<_>) =
            all.filter(|(_, write)| write.claim > Claim::Absent).partition(|(at, _)| *at < number as usize);
        let near = earlier[earlier.len().saturating_sub(WRITES_SHOWN)..].iter().chain(later.iter().take(WRITES_SHOWN));
        let near = near
            .map(|(number, write)| format!("\n    {number} on n{} at {}: {:?}", write.node, write.at, write.effect));
        (invariant, *node, format!("write {number} to {document} {what}; it reads {value}{}", near.collect::<String>()))
    }

    pub(super) fn account(&self) -> Account {
        let mut account = Account::default();
        for write in self.writes.iter().filter(|write| write.is_acknowledged) {
            account.acknowledged += 1;
            match (write.is_audited, write.is_kept) {
                (false, _) => account.never_read += 1,
                (true, true) => account.kept += 1,
                (true, false) => account.excused += 1,
            }
        }
        account
    }
}

impl Write {
    fn seen(&self) -> &[u32] {
        if let Effect::Delete { seen } = &self.effect { seen } else { &[] }
    }

    /// How often a value shows this write. Null is an absent document.
    fn times_in(&self, number: u32, value: &Value) -> u64 {
        let has = |number: &u32| value.get(field(*number)).is_some();
        match &self.effect {
            Effect::Add { field, digit } => value[field].as_u64().map_or(0, |total| total >> (2 * digit) & 3),
            Effect::Set { field } => (value[field].as_u64() >= Some(number.into())).into(),
            Effect::Create => has(&number).into(),
            // A write that the delete has not seen revives the whole document.
            Effect::Delete { seen } => {
                let is_revived =
                    value.as_object().is_some_and(|fields| fields.len() > seen.iter().filter(|n| has(n)).count());
                (is_revived || !seen.iter().any(has)).into()
            }
        }
    }
}

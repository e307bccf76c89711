//! Tracks missing members and vacated addresses.
//!
//! Operators need to see a missing member even after it is reaped, but not connection errors for a vacated address.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::machine::Membership;
use super::message::Standing;
use super::route::Route;
use super::table::MemberState;
use super::{ForceLeaveError, Record, Status};
use crate::identity::{Address, Incarnation, NodeId};
use crate::time::{Instant, Wall};

/// Capacity for missing members; the oldest is evicted.
pub const MISSING_MAX: usize = 1_024;
/// Capacity for vacated addresses; the oldest is evicted.
pub const VACATED_MAX: usize = 256;

/// The first byte of [`Departures::encode`].
const LAYOUT: u8 = 1;

/// A member that failed or stopped, and was not retired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missing {
    /// The member's last known record.
    pub record: Arc<Record>,
    /// Whether it left gracefully.
    pub stopped: bool,
    /// When it failed or stopped. `None` if this node's wall clock was not set.
    pub since: Option<Wall>,
}

/// Missing members and vacated addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departures {
    /// After this node moves, its seeds may still name these addresses.
    own: Vec<Address>,
    missing: BTreeMap<NodeId, Missing>,
    vacated: VecDeque<Address>,
    #[serde(skip)]
    changes: u64,
}

impl Departures {
    pub(super) fn new(own: &Record) -> Self {
        Self { own: own.addresses.clone(), ..Self::default() }
    }

    /// All missing members, including reaped ones.
    pub fn missing(&self) -> impl Iterator<Item = &Missing> {
        self.missing.values()
    }

    /// Looks up a missing member.
    #[must_use]
    pub fn get(&self, node: &NodeId) -> Option<&Missing> {
        self.missing.get(node)
    }

    /// Former addresses of moved or retired members. Another member may still use one.
    pub fn vacated(&self) -> impl Iterator<Item = &Address> {
        self.vacated.iter()
    }

    /// Modification count. The driver persists the value when this rises.
    #[must_use]
    pub const fn changes(&self) -> u64 {
        self.changes
    }

    /// The on-disk encoding.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        // Serialising into memory cannot fail.
        postcard::to_extend(self, vec![LAYOUT]).unwrap_or_default().into()
    }

    /// Parses and validates the output of [`Self::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (_, known) = bytes.split_first().filter(|(layout, _)| **layout == LAYOUT)?;
        let known: Self = postcard::from_bytes(known).ok()?;
        let is_valid = |(node, missing): (&NodeId, &Missing)| *node == missing.record.node && missing.record.is_valid();
        known.missing.iter().all(is_valid).then_some(known)
    }

    fn mark_present(&mut self, record: &Record) {
        let returned = self.missing.remove(&record.node).is_some();
        let known = self.vacated.len();
        self.vacated.retain(|address| !record.addresses.contains(address));
        self.changes += u64::from(returned || self.vacated.len() < known);
    }

    fn mark_missing(&mut self, missing: Missing) {
        let node = missing.record.node;
        if self.missing.len() >= MISSING_MAX && !self.missing.contains_key(&node) {
            let longest = self.missing.iter().min_by_key(|(_, missing)| missing.since).map(|(node, _)| *node);
            longest.and_then(|longest| self.missing.remove(&longest));
        }
        self.missing.insert(node, missing);
        self.changes += 1;
    }

    pub(super) fn mark_retired(&mut self, node: &NodeId, addresses: impl IntoIterator<Item = Address>) {
        self.changes += u64::from(self.missing.remove(node).is_some());
        self.vacate(addresses);
    }

    fn vacate(&mut self, addresses: impl IntoIterator<Item = Address>) {
        for address in addresses {
            if self.vacated.contains(&address) {
                continue;
            }
            if self.vacated.len() >= VACATED_MAX {
                self.vacated.pop_front();
            }
            self.vacated.push_back(address);
            self.changes += 1;
        }
    }
}

impl Membership {
    /// The missing members and vacated addresses that this node knows of.
    #[must_use]
    pub const fn departures(&self) -> &Departures {
        &self.departures
    }

    /// Restores the previous run's departures. Call once, after [`Self::restore`].
    pub fn recall_departures(&mut self, known: Departures) {
        for (node, missing) in known.missing {
            let held = self.table.get(&node);
            if held.is_none_or(|entry| !entry.is_live() && entry.is_expected) {
                self.departures.mark_missing(missing);
            }
        }
        self.departures.vacate(known.vacated);
        let own = self.departures.own.clone();
        self.note_move(&known.own, &own);
    }

    pub(super) fn update_departures(&mut self, node: &NodeId, since: Instant, now: Instant) {
        let Some(entry) = self.table.get(node) else { return };
        let record = Arc::clone(entry.record());
        if entry.is_live() {
            self.departures.mark_present(&record);
            return;
        }
        if !entry.is_expected {
            // The configured address may differ from the advertised ones.
            let met_at = match &entry.link().route {
                Route::To(address) => Some(address.clone()),
                Route::Accepted | Route::Circuit => None,
            };
            self.departures.mark_retired(node, record.addresses.iter().cloned().chain(met_at));
            return;
        }
        let age_ms = i64::try_from(now.since(since).as_millis()).unwrap_or(i64::MAX);
        let since = self.wall(now).map(|Wall(ms)| Wall(ms.saturating_sub(age_ms)));
        self.departures.mark_missing(Missing { record, stopped: entry.status == Status::Left, since });
    }

    pub(super) fn note_move(&mut self, from: &[Address], to: &[Address]) {
        let left = from.iter().filter(|address| !to.contains(address)).cloned();
        self.departures.vacate(left);
    }

    /// Retires a reaped member cluster-wide. Raises its incarnation, because peers would otherwise ignore the update.
    ///
    /// # Errors
    /// If the member is listed or not missing.
    pub fn retire_unlisted(&mut self, who: &NodeId, now: Instant) -> Result<(), ForceLeaveError> {
        let missing = self.departures.missing.get(who).filter(|_| self.table.get(who).is_none());
        let record = Record::clone(&missing.ok_or(ForceLeaveError::Unknown)?.record);
        let Incarnation { starts, refutations } = record.incarnation;
        let incarnation = Incarnation { starts, refutations: refutations.saturating_add(1) };
        let state =
            MemberState { record: Arc::new(Record { incarnation, ..record }), status: Status::Left, retired: true };
        self.install(state, Standing { accuser: Some(self.me.record.node), ..Standing::ALIVE }, now);
        Ok(())
    }
}

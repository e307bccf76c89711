//! Tracks missing members and vacated addresses, for the operator's reports.
//!
//! A [`Missing`] member has failed or stopped, and is not retired. Operators need to see it even after it is reaped.
//! They need not see connection errors at an address that its member has vacated, by moving or retiring.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::entry::Entry;
use super::route::Route;
use super::table::MemberTable;
use super::{Record, Status};
use crate::identity::{Address, NodeId};
use crate::time::{Instant, Wall};
use crate::wire::append_encoded;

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

    /// Modification count. The engine stores the value when this rises.
    #[must_use]
    pub const fn changes(&self) -> u64 {
        self.changes
    }

    /// The on-disk encoding.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        append_encoded(vec![LAYOUT], self).into()
    }

    /// Parses and validates the output of [`Self::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let known: Self = postcard::from_bytes(bytes.strip_prefix(&[LAYOUT])?).ok()?;
        let is_valid = |(node, missing): (&NodeId, &Missing)| *node == missing.record.node && missing.record.is_valid();
        known.missing.iter().all(is_valid).then_some(known)
    }

    fn mark_present(&mut self, record: &Record) {
        let returned = self.missing.remove(&record.node).is_some();
        let known = self.vacated.len();
        self.vacated.retain(|address| !record.addresses.contains(address));
        if returned || self.vacated.len() < known {
            self.changes += 1;
        }
    }

    fn mark_missing(&mut self, missing: Missing) {
        let node = missing.record.node;
        if self.missing.len() >= MISSING_MAX && !self.missing.contains_key(&node) {
            let oldest = self.missing.iter().min_by_key(|(_, missing)| missing.since).map(|(node, _)| *node);
            if let Some(oldest) = oldest {
                self.missing.remove(&oldest);
            }
        }

        self.missing.insert(node, missing);
        self.changes += 1;
    }

    pub(super) fn mark_retired(&mut self, node: &NodeId, addresses: impl IntoIterator<Item = Address>) {
        if self.missing.remove(node).is_some() {
            self.changes += 1;
        }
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

    /// Restores the previous run's departures.
    pub(super) fn recall(&mut self, table: &MemberTable, known: Self) {
        for (node, missing) in known.missing {
            let is_still_missing = table.get(&node).is_none_or(|entry| !entry.is_live() && entry.is_expected);
            if is_still_missing {
                self.mark_missing(missing);
            }
        }

        self.vacate(known.vacated);
        let own = self.own.clone();
        self.record_move(&known.own, &own);
    }

    /// Marks a member as present, retired or missing, by the status that it has had from `since` on.
    pub(super) fn update(&mut self, entry: &Entry, since: Instant, wall: Option<Wall>, now: Instant) {
        let record = Arc::clone(entry.record());
        if entry.is_live() {
            self.mark_present(&record);
            return;
        }

        if !entry.is_expected {
            // The configured address may differ from the advertised ones.
            let met_at = match &entry.link().route {
                Route::To(address) => Some(address.clone()),
                Route::Accepted | Route::Circuit => None,
            };
            self.mark_retired(&entry.node(), record.addresses.iter().cloned().chain(met_at));
            return;
        }

        let age_ms = i64::try_from(now.since(since).as_millis()).unwrap_or(i64::MAX);
        let since = wall.map(|Wall(ms)| Wall(ms.saturating_sub(age_ms)));
        self.mark_missing(Missing { record, stopped: entry.status == Status::Left, since });
    }

    pub(super) fn record_move(&mut self, from: &[Address], to: &[Address]) {
        let left = from.iter().filter(|address| !to.contains(address)).cloned();
        self.vacate(left);
    }
}

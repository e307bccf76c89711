//! Interns the records in which members describe themselves, so that simulated engines share one copy of each.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use super::Record;

const SWEEP_MIN: usize = 1_024;

/// Shares equal records between engines in one process, to save memory in large simulations.
#[derive(Clone, Debug, Default)]
pub struct Records(Option<Arc<Mutex<Shared>>>);

#[derive(Debug, Default)]
struct Shared {
    records: BTreeSet<Arc<Record>>,
    /// At this size, the pool drops the records that no engine uses.
    sweep_at: usize,
}

impl Records {
    /// Creates a pool shared by its clones. The default shares nothing.
    #[must_use]
    pub fn shared() -> Self {
        Self(Some(Arc::default()))
    }

    pub(super) fn share(&self, record: Arc<Record>) -> Arc<Record> {
        let Some(shared) = &self.0 else { return record };
        let mut shared = shared.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = shared.records.get(&record) {
            return Arc::clone(known);
        }

        if shared.records.len() >= shared.sweep_at {
            shared.records.retain(|record| Arc::strong_count(record) > 1);
            shared.sweep_at = (2 * shared.records.len()).max(SWEEP_MIN);
        }
        shared.records.insert(Arc::clone(&record));
        record
    }
}

impl PartialEq for Records {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Some(one), Some(other)) => Arc::ptr_eq(one, other),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        }
    }
}

impl Eq for Records {}

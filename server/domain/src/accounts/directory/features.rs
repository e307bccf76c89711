//! Holds the indexes of higher layers without naming their types, as the extensions of an HTTP request do.
//!
//! A feature could keep its index under a lock of its own. But its decisions combine its records with users and groups,
//! and must see all of them at one moment.

use std::any::Any;
use std::fmt::Debug;
use std::panic::{RefUnwindSafe, UnwindSafe};

/// The in-memory index of a feature's records. A directory has one of each type.
pub(crate) trait FeatureIndex: Any + Debug + Default + Eq + Send + Sync + UnwindSafe + RefUnwindSafe {
    /// The default value, which readers get until the first record arrives.
    fn empty() -> &'static Self;
}

/// The indexes that have received a record.
#[derive(Debug, Default)]
pub(super) struct FeatureIndexes(Vec<Box<dyn AnyIndex>>);

/// A [`FeatureIndex`] of any type. It has the auto traits that `Directory` was released with.
trait AnyIndex: Any + Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    /// Whether the index of the same type in `others` is equal to this one.
    fn equals_counterpart(&self, others: &FeatureIndexes) -> bool;
}

impl FeatureIndexes {
    pub(super) fn get<T: FeatureIndex>(&self) -> &T {
        let found = self.0.iter().find_map(|index| (index.as_ref() as &dyn Any).downcast_ref());
        found.unwrap_or_else(|| T::empty())
    }

    pub(super) fn get_mut<T: FeatureIndex>(&mut self) -> &mut T {
        if !self.0.iter().any(|index| (index.as_ref() as &dyn Any).is::<T>()) {
            self.0.push(Box::new(T::default()));
        }

        let found = self.0.iter_mut().find_map(|index| (index.as_mut() as &mut dyn Any).downcast_mut());
        found.expect("a missing index has just been added")
    }
}

/// A missing index equals an empty one, and the order of the indexes does not count.
impl PartialEq for FeatureIndexes {
    fn eq(&self, other: &Self) -> bool {
        self.0.iter().all(|index| index.equals_counterpart(other))
            && other.0.iter().all(|index| index.equals_counterpart(self))
    }
}

impl Eq for FeatureIndexes {}

impl<T: FeatureIndex> AnyIndex for T {
    fn equals_counterpart(&self, others: &FeatureIndexes) -> bool {
        self == others.get::<T>()
    }
}

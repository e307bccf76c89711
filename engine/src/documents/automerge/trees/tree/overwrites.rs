//! Overwrites, covers and increments the values of a [tree](super), and finds stranded writes.
//!
//! Nearly every overwrite has seen all that it removes, so reads can ignore the old value. Any other overwrite, and any
//! write into a removed value, sets [`Flag::MayStrand`]. Reads search only the values with that flag.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Datum, Flag, Tree, TreeRef, own_size};
use crate::documents::automerge::format::{Author, Id, Increment, Literal};
use crate::documents::automerge::trees::pool::{Pool, Serial, Serials, narrow};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Overwrites {
    /// Each overwrite, with one more than the index of the earlier overwrite of its value, or zero.
    chains: Vec<(Overwrite, u32)>,
    /// The same value as other attempts of one request wrote it. They are overwritten and covered together.
    duplicates: BTreeMap<Serial, Vec<Serial>>,
    tallies: BTreeMap<Serial, IncrementTally>,
    #[serde(skip)]
    journal: Option<Box<Journal>>,
}

/// What some operations have done to existing values. The tree itself keeps only the sum of a counter's increments.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    pub(crate) overwritten: Vec<Serial>,
    pub(crate) increments: Vec<(Serial, i64)>,
}

/// An operation that overwrote or incremented a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Writer {
    pub(crate) id: Id,
    pub(crate) is_legacy: bool,
}

/// A [`Writer`] in terms of the pool.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Overwrite {
    pub(crate) by: Serial,
    pub(crate) is_legacy: bool,
}

/// The increments of a number.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct IncrementTally {
    pub(crate) sum: i64,
    /// Each author's latest increment, unless it is covered.
    pub(crate) uncovered: BTreeMap<Author, Writer>,
    /// The duplicate increments by their ids, each with its amount and the counters that the other attempts have
    /// incremented. If this counter unites with one of those, a read leaves the amount out, so that the request counts
    /// once.
    pub(crate) duplicates: BTreeMap<Id, (i64, Vec<Id>)>,
}

/// Which operations of the document the author of a change had seen.
#[derive(Clone, Copy)]
pub(crate) enum SeenOps<'a> {
    All,
    Only(&'a dyn Fn(Id) -> bool),
}

impl SeenOps<'_> {
    #[inline]
    pub(crate) fn has(self, operation: Serial, pool: &Pool) -> bool {
        matches!(self, Self::All) || self.has_id(pool.id(operation))
    }

    pub(crate) fn has_id(self, id: Id) -> bool {
        match self {
            Self::All => true,
            Self::Only(has_seen) => has_seen(id),
        }
    }
}

impl Overwrites {
    pub(super) fn weight(&self) -> usize {
        const DUPLICATE_BYTES: usize = 80;
        const TALLY_BYTES: usize = 700;
        self.chains.capacity() * size_of::<(Overwrite, u32)>()
            + self.duplicates.len() * DUPLICATE_BYTES
            + self.tallies.len() * TALLY_BYTES
    }
}

impl Tree {
    pub(crate) fn begin_journal(&mut self) {
        self.overwrites.journal = Some(Box::default());
    }

    pub(crate) fn end_journal(&mut self) -> Journal {
        *self.overwrites.journal.take().unwrap_or_default()
    }

    /// Overwrites a value as Automerge does, without regard to its contents. That suffices for the plain tree.
    pub(crate) fn overwrite(&mut self, pool: &Pool, value: Serial, overwrite: Overwrite) {
        if let Some(journal) = &mut self.overwrites.journal {
            journal.overwritten.push(value);
        }

        let earlier = self.extras(value).overwrite;
        self.overwrites.chains.push((overwrite, earlier));
        self.extras_mut(value).overwrite = narrow(self.overwrites.chains.len());

        let slot = self.slot_of(value);
        if earlier == 0 {
            self.extras_mut(slot).live -= 1;
            if !self.has_live_value(slot) {
                self.toggle_live(pool, slot);
            }
        }
        self.touch(slot);
    }

    /// Overwrites a value and its duplicates, and covers what the author had `seen` inside it. Returns `None` if the
    /// value does not exist.
    pub(crate) fn remove(&mut self, pool: &Pool, value: Serial, overwrite: Overwrite, seen: SeenOps<'_>) -> Option<()> {
        if !self.is_value(value) {
            return None;
        }
        for duplicate in self.duplicates(value) {
            self.remove_uncovered(pool, duplicate, overwrite);
        }

        self.overwrite(pool, value, overwrite);
        self.hide(value);
        if !self.cover(pool, value, seen) {
            self.mark_may_strand(value);
        }
        Some(())
    }

    /// Overwrites one value, and covers nothing.
    pub(crate) fn remove_uncovered(&mut self, pool: &Pool, value: Serial, overwrite: Overwrite) {
        self.overwrite(pool, value, overwrite);
        self.hide(value);
        if overwrite.by == value || self.can_hold_writes(value) {
            self.mark_may_strand(value);
        }
    }

    /// Records that a new value duplicates an earlier one. What has overwritten or covered that one applies to both.
    pub(super) fn pair(&mut self, pool: &Pool, value: Serial, duplicate: Serial) {
        self.add_duplicate(duplicate, value);
        self.add_duplicate(value, duplicate);

        let overwrites: Vec<Overwrite> = self.overwrites_of(duplicate).collect();
        for overwrite in overwrites.into_iter().rev() {
            self.remove_uncovered(pool, value, overwrite);
        }
        if self.has(duplicate, Flag::Covered) {
            self.set(value, Flag::Covered);
        }
    }

    pub(crate) fn add_duplicate(&mut self, value: Serial, duplicate: Serial) {
        self.overwrites.duplicates.entry(value).or_default().push(duplicate);
    }

    /// Adds `amount` to a number, and records `by` as an uncovered write. Returns `None` unless the value is an
    /// integer or counter.
    pub(crate) fn increment(&mut self, number: Serial, amount: i64, by: Option<Writer>) -> Option<()> {
        let (Datum::Integer(_) | Datum::Counter(_)) = self.datum(number) else { return None };
        if let Some(journal) = &mut self.overwrites.journal {
            journal.increments.push((number, amount));
        }

        let tally = self.tally_mut(number);
        tally.sum = tally.sum.wrapping_add(amount);
        tally.uncovered.extend(by.map(|by| (by.id.author, by)));
        Some(())
    }

    /// Records an increment as a duplicate: another attempt of its request has incremented the counter `counted`.
    pub(crate) fn mark_duplicate_increment(
        &mut self,
        pool: &Pool,
        Increment { id, counter, by }: Increment,
        counted: Id,
    ) {
        if let Some(counter) = self.with(pool).find(counter) {
            let (_, counted_in) = self.tally_mut(counter).duplicates.entry(id).or_insert((by, Vec::new()));
            counted_in.push(counted);
        }
    }

    pub(crate) fn tally_mut(&mut self, number: Serial) -> &mut IncrementTally {
        self.set(number, Flag::Incremented);
        self.touch(self.slot_of(number));
        self.strand_within(number);
        self.overwrites.tallies.entry(number).or_default()
    }

    pub(crate) fn tally(&self, number: Serial) -> Option<&IncrementTally> {
        self.overwrites.tallies.get(&number)
    }

    /// Whether the value was written as a counter, or has become one by an increment.
    #[inline]
    pub(crate) fn is_counter(&self, value: Serial) -> bool {
        self.has(value, Flag::Incremented) || matches!(self.datum(value), Datum::Counter(_))
    }

    /// The duplicates of a value that the tree still holds.
    pub(crate) fn duplicates(&self, value: Serial) -> Serials {
        let Some(duplicates) = self.overwrites.duplicates.get(&value) else { return Serials::new() };
        duplicates.iter().copied().filter(|duplicate| self.is_value(*duplicate)).collect()
    }

    /// The overwrites of a value, the last to arrive first.
    pub(crate) fn overwrites_of(&self, value: Serial) -> impl Iterator<Item = Overwrite> {
        let at = |link: u32| link.checked_sub(1).map(|index| self.overwrites.chains[index as usize]);
        std::iter::successors(at(self.extras(value).overwrite), move |(_, earlier)| at(*earlier))
            .map(|(overwrite, _)| overwrite)
    }

    /// Whether a value was written only to be a rival. Such a value overwrites itself.
    pub(crate) fn is_written_as_rival(&self, value: Serial) -> bool {
        self.overwrites_of(value).any(|overwrite| overwrite.by == value)
    }

    /// Call it after a write into a value. If that or a container around it is overwritten, the write is stranded.
    pub(super) fn strand_within(&mut self, mut value: Serial) {
        while self.has(value, Flag::Hidden) {
            if !self.is_live(value) {
                self.mark_may_strand(value);
            }
            value = self.container(value);
        }
    }

    fn mark_may_strand(&mut self, value: Serial) {
        let slot = self.slot_of(value);
        self.set(value, Flag::MayStrand);
        self.set(slot, Flag::HoldsStranded);
        self.contest(self.container(slot));
        if self.is_position(slot) {
            self.tangle(slot);
        }
    }

    /// Sets [`Flag::Hidden`] on a value and its contents.
    fn hide(&mut self, value: Serial) {
        let mut next = Serials::from([value]);
        while let Some(inner) = next.pop() {
            if !self.has(inner, Flag::Hidden) {
                self.set(inner, Flag::Hidden);
                let size = own_size(self.address(inner).key, self.datum(inner));
                *self.size_around(inner) -= size;
                self.children(inner).for_each(|child| next.push(child));
            }
        }
    }

    /// Covers the `seen` values and increments inside a value, but not the value itself. Returns whether that was all.
    fn cover(&mut self, pool: &Pool, value: Serial, seen: SeenOps<'_>) -> bool {
        let mut has_seen_all = true;
        let mut next = Serials::from([value]);
        while let Some(inner) = next.pop() {
            if inner != value {
                if !seen.has(inner, pool) {
                    has_seen_all = false;
                    continue;
                }
                self.set(inner, Flag::Covered);
                self.duplicates(inner).into_iter().for_each(|duplicate| self.set(duplicate, Flag::Covered));
            }

            if let Some(tally) = self.overwrites.tallies.get_mut(&inner) {
                tally.uncovered.retain(|_, increment| !seen.has_id(increment.id));
                has_seen_all &= tally.uncovered.is_empty();
            }
            self.children(inner).for_each(|child| next.push(child));
        }
        has_seen_all
    }

    fn can_hold_writes(&self, value: Serial) -> bool {
        self.datum(value).is_container() || self.has(value, Flag::Incremented)
    }
}

/// A write is `ignored`, and never counts, if a later creation of the document has seen it.
impl TreeRef<'_> {
    /// The value of an integer or counter, with its increments.
    pub(crate) fn total(self, number: Serial) -> Option<i64> {
        let (Literal::Integer(start) | Literal::Counter(start)) = self.literal(number) else { return None };
        Some(start.wrapping_add(self.tally(number).map_or(0, |tally| tally.sum)))
    }

    /// The ids of the operations that have overwritten a value.
    pub(crate) fn removers(self, value: Serial) -> impl Iterator<Item = Id> {
        self.tree.overwrites_of(value).map(move |overwrite| self.id(overwrite.by))
    }

    /// The greatest id of an uncovered write among a value and its contents. Legacy writes count if `counts_legacy`.
    pub(crate) fn uncovered_at(self, value: Serial, counts_legacy: bool, ignored: &dyn Fn(Id) -> bool) -> Option<Id> {
        if !self.is_live(value) {
            return self.stranded_in(value, ignored);
        }

        let may_count = !self.has(value, Flag::Covered) && (counts_legacy || !self.has(value, Flag::Legacy));
        let own = || may_count.then(|| self.id(value)).filter(|id| !ignored(*id));
        self.uncovered_in(value, counts_legacy, ignored).or_else(own)
    }

    /// The greatest id of a stranded write inside an overwritten value: one that no overwrite has seen.
    pub(crate) fn stranded_in(self, value: Serial, ignored: &dyn Fn(Id) -> bool) -> Option<Id> {
        if !self.has(value, Flag::MayStrand) {
            return None;
        }

        // A value that is written only to be listed as a conflict (`OpRole::Loses`) overwrites itself.
        let was_written_as_rival = self.overwrites_of(value).map(|overwrite| overwrite.by).eq([value]);
        if was_written_as_rival && !self.has(value, Flag::Covered) && !ignored(self.id(value)) {
            return Some(self.id(value));
        }

        // Release 0.1.0 trims a legacy write away if all overwrites are legacy too. Such a write must not count here
        // either, or the result would depend on which release has trimmed.
        let counts_legacy = self.overwrites_of(value).any(|overwrite| !overwrite.is_legacy);
        self.uncovered_in(value, counts_legacy, ignored)
    }

    /// Whether an overwritten value holds a stranded write, so that reads list it and snapshots keep it.
    pub(crate) fn is_stranded(self, value: Serial) -> bool {
        self.stranded_in(value, &|_| false).is_some()
    }

    pub(crate) fn stranded_values(self, slots: &[Serial]) -> impl Iterator<Item = Serial> {
        let slots = slots.iter().filter(move |slot| self.has(**slot, Flag::HoldsStranded));
        slots.flat_map(move |slot| self.tree.values(*slot)).filter(move |value| self.is_stranded(*value))
    }

    /// Like [`TreeRef::uncovered_at`], without the value itself.
    fn uncovered_in(self, value: Serial, counts_legacy: bool, ignored: &dyn Fn(Id) -> bool) -> Option<Id> {
        let counts = |by: &&Writer| (counts_legacy || !by.is_legacy) && !ignored(by.id);
        let increments = self.tally(value).into_iter().flat_map(|tally| tally.uncovered.values()).filter(counts);
        let inner = self.children(value).filter_map(|child| self.uncovered_at(child, counts_legacy, ignored));
        increments.map(|by| by.id).chain(inner).max()
    }
}

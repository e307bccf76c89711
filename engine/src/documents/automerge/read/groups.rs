//! Decides which concurrent values of a field or element unite, and which of them win.
//!
//! These values unite, because they have the same [`Kinship`]:
//!
//! - all objects in one field;
//! - arrays that were created with equal contents, and likewise objects in one array element;
//! - numbers that started at the same integer, if one of them is a counter.
//!
//! Values that unite form a group, and any other value is a group by itself. Each value has the id of the operation
//! that wrote it, and ids compare by their number and then by their actor. The group with the greatest id among its
//! values wins, and the others are its rivals.
//!
//! For example, three servers concurrently set a field to `7`, `{"a": 1}` and `{"b": 2}`, with ascending ids. The
//! objects unite and win as `{"a": 1, "b": 2}`, and `7` is a rival.
//!
//! A counter is a number that was incremented. It starts at the integer that was set before, and has no start if its
//! first increment found the field missing. Such a counter unites with another counter of that field, or else with a
//! zero.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use crate::documents::automerge::format::{Digest, Literal};
use crate::documents::automerge::trees::{Datum, Flag, Serial, Serials, TreeRef};

/// Concurrent values with equal kinship read as one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kinship {
    /// Objects in one field.
    Map,
    /// Arrays, and objects in one element, that were created equal.
    Shape(Digest),
    /// Numbers with this start, if one of them is a counter.
    Start(i64),
    /// Counters that began in a missing field.
    NoStart,
    /// A value that unites with no other.
    Alone(Serial),
}

/// Sorts concurrent values, the greatest id first, into groups that unite. The winner is first.
pub(crate) fn groups(tree: TreeRef<'_>, live: &[Serial]) -> SmallVec<Serials, 2> {
    // Nothing has to be decided without a container or a counter.
    let may_unite = |value: &Serial| tree.datum(*value).is_container() || tree.is_counter(*value);
    if live.len() == 1 || !live.iter().any(may_unite) {
        return live.iter().map(|value| Serials::from([*value])).collect();
    }

    let mut kinships = kinships_of(tree, live);
    let joined = join_counters_without_start(tree, &mut kinships, live);

    let mut indexes: BTreeMap<Kinship, usize> = BTreeMap::new();
    let mut groups: SmallVec<Serials, 2> = SmallVec::new();
    for (kinship, value) in kinships.iter().zip(live) {
        let index = *indexes.entry(*kinship).or_insert(groups.len());
        match groups.get_mut(index) {
            Some(group) => group.push(*value),
            None => groups.push(Serials::from([*value])),
        }
    }

    // Move the group of the counters without a start to the front if an integer would win. For example, A adds 2 to a
    // missing field while B sets it to 10. If 10 won, adding 1 would make it a counter, which A's would then join: the
    // field would jump from 10 to 13.
    if let Some(joined) = joined
        && start(tree, live[0]).is_some()
        && let Some(up_to_joined) = indexes.get(&joined).and_then(|index| groups.get_mut(..=*index))
    {
        up_to_joined.rotate_right(1);
    }
    groups
}

/// Whether concurrent values are so alike that any one of them reads as all together, and without a conflict. That
/// holds after several servers have created the same document, and spares a read all decisions inside it.
pub(crate) fn are_interchangeable(tree: TreeRef<'_>, live: &[Serial]) -> bool {
    let is_contested = live.iter().any(|value| tree.has(*value, Flag::Contested));
    !is_contested && live.iter().skip(1).all(|other| are_alike(tree, live[0], *other))
}

/// The total of numbers that unite: their common start, plus the increments of each.
pub(super) fn counter_total(tree: TreeRef<'_>, group: &[Serial]) -> i64 {
    let mut total = group.iter().find_map(|number| start(tree, *number)).unwrap_or(0);
    for &number in group {
        let added = tree.total(number).unwrap_or(0).wrapping_sub(start(tree, number).unwrap_or(0));
        total = total.wrapping_add(added);

        // A retried increment does not count if another attempt of its request went to a counter of this group.
        let Some(tally) = tree.tally(number) else { continue };
        for (amount, other_counters) in tally.duplicates.values() {
            if group.iter().any(|member| other_counters.contains(&tree.id(*member))) {
                total = total.wrapping_sub(*amount);
            }
        }
    }
    total
}

/// The integer that was set, before any increments.
fn start(tree: TreeRef<'_>, number: Serial) -> Option<i64> {
    if let Literal::Integer(start) = tree.literal(number) { Some(start) } else { None }
}

/// The kinship of each of these concurrent values.
fn kinships_of(tree: TreeRef<'_>, live: &[Serial]) -> Vec<Kinship> {
    let counters = live.iter().filter(|value| tree.is_counter(**value));
    let counter_starts: BTreeSet<i64> = counters.filter_map(|counter| start(tree, *counter)).collect();

    let kinship = |&value: &Serial| match (tree.literal(value), tree.has(value, Flag::Legacy)) {
        (Literal::Map, is_legacy) if is_legacy || !tree.is_position(tree.slot_of(value)) => Kinship::Map,
        (Literal::Map | Literal::List, _) => tree.shape(value).map_or(Kinship::Alone(value), Kinship::Shape),
        (Literal::Integer(start), _) if counter_starts.contains(&start) => Kinship::Start(start),
        // A legacy counter stays alone, because release 0.1.0 did not record a counter's start.
        (Literal::Counter(_), false) => Kinship::NoStart,
        (_, _) => Kinship::Alone(value),
    };
    live.iter().map(kinship).collect()
}

/// Lets the counters without a start join the greatest other counter, or else the numbers that start at zero. Returns
/// their new kinship, or `None` if there are no such counters.
fn join_counters_without_start(tree: TreeRef<'_>, kinships: &mut [Kinship], live: &[Serial]) -> Option<Kinship> {
    if !kinships.contains(&Kinship::NoStart) {
        return None;
    }

    let other_counter = kinships.iter().zip(live).find(|(kinship, value)| {
        **kinship != Kinship::NoStart && (matches!(kinship, Kinship::Start(_)) || tree.is_counter(**value))
    });
    let joined = other_counter.map_or(Kinship::Start(0), |(kinship, _)| *kinship);

    for (kinship, value) in kinships.iter_mut().zip(live) {
        let shares_start_of_zero = joined == Kinship::Start(0) && start(tree, *value) == Some(0);
        if *kinship == Kinship::NoStart || shares_start_of_zero {
            *kinship = joined;
        }
    }
    Some(joined)
}

/// Whether two uncontested values are equal, and hold nothing that their union would add up: no counter, and no
/// element that was inserted after its list's creation.
fn are_alike(tree: TreeRef<'_>, one: Serial, other: Serial) -> bool {
    let datum = tree.datum(one);
    if !datum.is_same(tree.datum(other), tree.pool) || tree.is_counter(one) || tree.is_counter(other) {
        return false;
    }
    if !datum.is_container() {
        return true;
    }

    let is_initial = |position: Serial| tree.has(position, Flag::Initial) && !tree.has(position, Flag::Tagged);
    let mut last_segment = 0;
    let mut others = tree.live_slots(other);
    for slot in tree.live_slots(one) {
        let Some(other) = others.next() else { return false };
        let is_same_slot = if let Datum::List(_) = datum {
            let segment = tree.segment(slot);
            let is_in_order = std::mem::replace(&mut last_segment, segment) < segment;
            is_in_order && is_initial(slot) && is_initial(other) && segment == tree.segment(other)
        } else {
            tree.name(slot) == tree.name(other)
        };

        let values = tree.sole_value(slot).zip(tree.sole_value(other));
        if !is_same_slot || !values.is_some_and(|(one, other)| are_alike(tree, one, other)) {
            return false;
        }
    }
    others.next().is_none()
}

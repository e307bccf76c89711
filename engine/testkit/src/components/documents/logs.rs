//! The engine's incremental verdicts on honest and forged changes match [`crate::rules`].
//!
//! A run appends random changes to a log. After each, it compares the log with a model that judges the whole history
//! from scratch. A change is *condemned* if the model says that it belongs in quarantine. An earlier change is
//! *displaced* if a step puts it there, as when a new change wins its actor and sequence number.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use knot_engine::documents::{
    ACTOR_BYTES, Actor, CHANGE_DEPS_MAX, CHANGE_OPS_MAX, ChangeHeader, ChangeKind, Judgement, Log, Quarantine, judge,
};
use knot_engine::{ChangeHash, Wall};

use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::rules::{Changes, Why, ancestors, breaks, condemned, last_op};

const CHANGES: usize = 24;
const AUTHORS: usize = 3;
const DELETE_PER_MILLE: u64 = 300;
const FORGED_PER_MILLE: u64 = 150;
const OLD_PARENT_PER_MILLE: u64 = 300;
const FAILED_TRIAL_PER_MILLE: u64 = 80;
const MOST_OPS_PER_MILLE: u64 = 20;

/// The changes in the log, from which the reference rules compute every verdict from scratch.
struct Model {
    genesis: ChangeHash,
    changes: Changes,
    /// The hashes in the order of the log.
    order: Vec<ChangeHash>,
    /// Changes that passed the gate but did not apply.
    failed: BTreeSet<ChangeHash>,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let genesis = ChangeHash(draw.bytes());
    let mut log = Log::new(&genesis);
    let mut model = Model { genesis, changes: Changes::new(), order: Vec::new(), failed: BTreeSet::new() };
    for _ in 0..CHANGES {
        let header = model.draw_header(draw);
        let expected = model.judgement(&header);
        let judged = judge(&log, &header);
        check!(judged == expected, header, judged, expected)?;
        let quarantine = match judged {
            Judgement::Known | Judgement::Orphan { .. } => continue,
            Judgement::Quarantine(why) => Some(why),
            Judgement::Admit => None,
        };

        let before = model.condemned();
        let displaced = log.push(&header, quarantine);
        model.order.push(header.hash);
        model.changes.insert(header.hash, header.clone());
        model.check_displaced(&before, Some(header.hash), &displaced)?;

        // An admitted change may still fail to apply.
        if quarantine.is_none() && draw.chance(FAILED_TRIAL_PER_MILLE) {
            let before = model.condemned();
            model.failed.insert(header.hash);
            let displaced = log.quarantine(model.order.len() - 1, Quarantine::Apply);
            model.check_displaced(&before, None, &displaced)?;
        }
        model.check(draw, &log)?;
    }
    Ok(())
}

impl Model {
    fn condemned(&self) -> BTreeMap<ChangeHash, Why> {
        condemned(&self.changes, |hash| self.failed.contains(hash))
    }

    /// A valid header, sometimes with one forged field.
    fn draw_header(&self, draw: &mut Draw) -> ChangeHeader {
        let mut deps = self.heads(&BTreeMap::new());
        if draw.chance(OLD_PARENT_PER_MILLE) && !self.order.is_empty() {
            deps = vec![*draw.pick(&self.order)];
        }

        // A change continues the last change of its actor among its ancestors, and depends on it directly.
        let seen_hashes = ancestors(&self.changes, &deps);
        let seen_changes = || seen_hashes.iter().filter_map(|hash| self.changes.get(hash));
        let actor = actor_of(draw.index(AUTHORS), ACTOR_BYTES);
        let own = seen_changes().filter(|change| change.actor == actor).max_by_key(|change| change.seq);
        if let Some(own) = own
            && !deps.contains(&own.hash)
        {
            deps.push(own.hash);
        }
        deps.sort_unstable();

        let mut header = ChangeHeader {
            hash: ChangeHash(draw.bytes()),
            seq: own.map_or(0, |own| own.seq) + 1,
            start_op: deps.iter().filter_map(|dep| self.changes.get(dep)).map(last_op).max().unwrap_or(0) + 1,
            deps,
            actor,
            ops: if draw.chance(MOST_OPS_PER_MILLE) { CHANGE_OPS_MAX } else { draw.between(0, 4) },
            wall: Wall(0),
            kind: if draw.chance(DELETE_PER_MILLE) { ChangeKind::Delete } else { ChangeKind::Edit },
            refers_to: seen_changes().take(draw.index(3)).map(|change| change.actor.clone()).collect(),
        };

        if draw.chance(FORGED_PER_MILLE) {
            self.forge_field(draw, &mut header);
        }
        header
    }

    fn forge_field(&self, draw: &mut Draw, header: &mut ChangeHeader) {
        match draw.index(9) {
            0 => header.seq += 1,
            1 => header.seq -= 1,
            2 => header.start_op += 1,
            3 => header.ops = CHANGE_OPS_MAX + 1,
            // The actor is too short.
            4 => header.actor = actor_of(0, ACTOR_BYTES - 8),
            // No ancestor has this actor.
            5 => header.refers_to.push(actor_of(AUTHORS, ACTOR_BYTES)),
            // A dependency is unknown.
            6 => header.deps.push(ChangeHash(draw.bytes())),
            7 => header.deps.resize(CHANGE_DEPS_MAX + draw.index(2), header.deps[0]),
            // The log has this hash already.
            _ => header.hash = self.order.first().copied().unwrap_or(self.genesis),
        }
    }

    /// The verdict that the gate must reach for `header`.
    fn judgement(&self, header: &ChangeHeader) -> Judgement {
        let is_here = |hash: &ChangeHash| *hash == self.genesis || self.changes.contains_key(hash);
        if is_here(&header.hash) {
            return Judgement::Known;
        }
        let missing: Vec<_> = header.deps.iter().filter(|dep| !is_here(dep)).copied().collect();
        if !missing.is_empty() {
            return Judgement::Orphan { missing };
        }

        if let Some(why) = breaks(&self.changes, header) {
            return Judgement::Quarantine(why);
        }
        let condemned = self.condemned();
        if header.deps.iter().any(|dep| condemned.contains_key(dep)) {
            return Judgement::Quarantine(Quarantine::Ancestor);
        }

        // Of two valid changes with one actor and sequence number, the lower hash wins.
        let is_winning_rival = |other: &ChangeHeader| {
            (&other.actor, other.seq) == (&header.actor, header.seq)
                && other.hash < header.hash
                && breaks(&self.changes, other).is_none()
        };
        if self.changes.values().any(is_winning_rival) {
            return Judgement::Quarantine(Quarantine::SequenceGap);
        }
        Judgement::Admit
    }

    /// The heads of the history that remains once the changes in `without` are left out.
    fn heads(&self, without: &BTreeMap<ChangeHash, Why>) -> Vec<ChangeHash> {
        let counted = || self.changes.values().filter(|change| !without.contains_key(&change.hash));
        let seen: BTreeSet<&ChangeHash> = counted().flat_map(|change| &change.deps).collect();
        let heads: Vec<_> = counted().map(|change| change.hash).filter(|hash| !seen.contains(hash)).collect();
        if heads.is_empty() { vec![self.genesis] } else { heads }
    }

    /// The indexes that the log has `named` must be exactly those of the changes that are condemned now and were not
    /// `before`, apart from the `new` one.
    fn check_displaced(&self, before: &BTreeMap<ChangeHash, Why>, new: Option<ChangeHash>, named: &[usize]) -> Checked {
        let after = self.condemned();
        let is_displaced =
            |hash: &&ChangeHash| after.contains_key(hash) && !before.contains_key(hash) && new != Some(**hash);
        let expected: Vec<&ChangeHash> = self.order.iter().filter(is_displaced).collect();
        let named: Vec<&ChangeHash> = named.iter().filter_map(|index| self.order.get(*index)).collect();
        check!(named == expected, named, expected)
    }

    fn check(&self, draw: &mut Draw, log: &Log) -> Checked {
        let condemned = self.condemned();
        self.check_entries(log, &condemned)?;
        self.check_heads(log, &condemned)?;
        self.check_sequence_numbers(log)?;
        self.check_missing(draw, log)
    }

    /// Each change keeps its index, and is quarantined exactly if the rules condemn it.
    fn check_entries(&self, log: &Log, condemned: &BTreeMap<ChangeHash, Why>) -> Checked {
        for (index, hash) in self.order.iter().enumerate() {
            let why = log.quarantined(index);
            let is_expected = match condemned.get(hash) {
                None => why.is_none(),
                Some(Why::Itself(expected)) => why == Some(*expected),
                Some(Why::Others) => why.is_some(),
            };
            check!(is_expected, hash, why, condemned.get(hash))?;
            let place = (log.index_of(hash), log.hash(index));
            check!(place == (Some(index), Some(hash)), hash, index, place)?;
        }
        Ok(())
    }

    /// The heads outside quarantine decide whether the document is deleted or revived.
    fn check_heads(&self, log: &Log, condemned: &BTreeMap<ChangeHash, Why>) -> Checked {
        let live = self.heads(condemned);
        let kinds: Vec<_> = live.iter().filter_map(|head| self.changes.get(head)).map(|change| change.kind).collect();
        let is_deleted = kinds.iter().all(|kind| *kind == ChangeKind::Delete);
        let is_revived = !is_deleted && kinds.contains(&ChangeKind::Delete);

        let actual = (log.heads(), log.live_heads(), log.is_deleted(), log.is_revived(), log.len());
        let expected = (self.heads(&BTreeMap::new()), live, is_deleted, is_revived, self.order.len());
        check!(actual == expected, actual, expected)?;
        check!(log.is_empty() == self.order.is_empty())
    }

    fn check_sequence_numbers(&self, log: &Log) -> Checked {
        for author in 0..AUTHORS {
            let actor = actor_of(author, ACTOR_BYTES);
            let greatest = self.changes.values().filter(|change| change.actor == actor).map(|change| change.seq).max();
            let actual = log.greatest_seq(&actor);
            check!(actual == greatest.unwrap_or(0), actual, greatest)?;
        }
        Ok(())
    }

    /// The log finds the changes that a peer with random heads lacks.
    fn check_missing(&self, draw: &mut Draw, log: &Log) -> Checked {
        let theirs: Vec<ChangeHash> = (0..draw.index(3)).map(|_| *draw.pick(&self.order)).collect();
        let held = ancestors(&self.changes, &theirs);
        let expected: Vec<usize> = (0..self.order.len()).filter(|index| !held.contains(&self.order[*index])).collect();
        let missing = log.missing_from(&theirs);
        check!(missing == expected, theirs, missing, expected)?;

        let stranger = ChangeHash(draw.bytes());
        let here = log.knows_all(&theirs);
        let there = log.knows_all(&[&theirs[..], &[stranger]].concat());
        check!(here && !there)
    }
}

fn actor_of(author: usize, length: usize) -> Actor {
    Actor(Bytes::from(vec![u8::try_from(author).unwrap_or(0); length]))
}

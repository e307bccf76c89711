//! What the store must show, and what damage excuses.
//!
//! Without damage, the store is a map. Only a commit that was never answered leaves a choice, which the next start makes
//! for good. With damage, a row is *hit* if a damaged write names its document, and no later commit has written the row:
//!
//! | The store shows | Only if |
//! |---|---|
//! | bytes that no commit has put there | never |
//! | no row, or an empty one | the row is hit, and the store reports that it has lost rows |
//! | an earlier version, or a removed row | the row is hit, and the store reports that it has lost commits |
//! | the state before its last commits | all of them are hit, and less than a second old |
//!
//! The last case looks like a torn write, so no store could report it. If a run's only damage is to older commits in one
//! data file, the store must know which rows it has lost.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use knot_engine::storage::LOST_COMMITS_KEY;
use knot_engine::{Recovered, Table, Write};

use super::rows::{self, Key, LOSS_KEYS, Rows, SALVAGED_KEY, describe};
use crate::servers::disk::DamagedWrite;

/// The text of a violation, if there is one.
pub(super) type Verdict<T = ()> = Result<T, String>;

/// The rows and their history.
#[derive(Debug, Default)]
pub(super) struct Model {
    /// What reads must show.
    pub(super) rows: Rc<Rows>,
    /// The other states that the next start may find.
    undecided: Vec<Rc<Rows>>,
    /// The states before the commits of the last second, each with the steps of maintenance that it stays recent for.
    recent: VecDeque<(Rc<Rows>, u32)>,
    /// The states that were recent or undecided when damage struck.
    rollbacks: Vec<Rc<Rows>>,
    /// All values that each row may have had.
    pub(super) values: BTreeMap<Key, Vec<Bytes>>,
    /// Counts the commits that were sent.
    commits: u64,
    /// The last acknowledged commit of each row.
    written_in: BTreeMap<Key, u64>,
    /// For each name, the last commit before its last damage.
    hit_after: BTreeMap<Bytes, u64>,
    /// How often damage has struck.
    pub(super) damages: usize,
    /// The files other than data and keys that were damaged since the last complete start.
    damaged_manifests: BTreeSet<String>,
    /// A fault has interrupted the store's work since the last complete start.
    is_interrupted: bool,
    /// A call has ended the store with an error. After a failed sync, a keys file can be readable but not durable.
    pub(super) has_failed: bool,
    /// Damage has hit the store's own report of a loss since the last complete start.
    is_report_hit: bool,
    /// Since the last complete start, damage has hit a data file in a way that can look like a torn write.
    may_look_torn: bool,
    /// The last damage has hit one data file, at a time when the store had secured all its commits.
    is_damage_secured: bool,
    /// The names of the rows that the open store has reported as damaged.
    pub(super) reported: BTreeSet<Bytes>,
}

/// How a row differs from the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Difference {
    Missing,
    /// The row has an earlier value, or is back after its removal.
    Outdated,
    Wrong,
}

/// What a start says about its losses.
#[derive(Clone, Copy, Debug)]
pub(super) struct LossReport {
    pub(super) has_lost_rows: bool,
    /// Set if commits are lost: they may have replaced the records up to this sequence number.
    pub(super) doubted_until: Option<u64>,
}

impl LossReport {
    /// Takes the rows of the report out of what a read has found.
    pub(super) fn take_from(found: &mut Rows) -> Self {
        let mut take = |key: &'static [u8]| found.remove(&(Table::Meta, Bytes::from_static(key)));
        let has_lost_rows = take(SALVAGED_KEY).is_some();
        let doubted_until =
            take(LOST_COMMITS_KEY).map(|value| value.first_chunk().map_or(0, |it| u64::from_be_bytes(*it)));
        Self { has_lost_rows, doubted_until }
    }

    pub(super) fn is_empty(self) -> bool {
        !self.has_lost_rows && self.doubted_until.is_none()
    }
}

/// Where a read gets its rows from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Store,
    Snapshot,
}

impl Model {
    /// Call before a commit, and then one of the three methods below.
    pub(super) fn on_sent(&mut self, writes: &[Write]) {
        self.commits += 1;
        for write in writes {
            self.values.entry(key_of(write)).or_default().extend(write.value.clone());
        }
    }

    /// The commit stays recent for this many steps of maintenance.
    pub(super) fn on_acknowledged(&mut self, writes: &[Write], recent_steps: u32) {
        self.undecided.clear();
        if writes.is_empty() {
            return;
        }

        // A row that is absent both before and after a commit need not reach the disk.
        let after = self.with(writes);
        for key in writes.iter().map(key_of).filter(|key| after.contains_key(key) || self.rows.contains_key(key)) {
            self.written_in.insert(key, self.commits);
        }
        self.recent.push_back((std::mem::replace(&mut self.rows, after), recent_steps));
    }

    pub(super) fn on_refused(&mut self, writes: &[Write]) {
        for write in writes.iter().filter(|write| write.value.is_some()) {
            self.values.entry(key_of(write)).or_default().pop();
        }
    }

    pub(super) fn on_unanswered(&mut self, writes: &[Write]) {
        self.undecided.push(self.with(writes));
    }

    fn with(&self, writes: &[Write]) -> Rc<Rows> {
        let mut rows = Rows::clone(&self.rows);
        for write in writes {
            match &write.value {
                Some(value) => rows.insert(key_of(write), value.clone()),
                None => rows.remove(&key_of(write)),
            };
        }
        Rc::new(rows)
    }

    /// The maintenance has run one step without a fault.
    pub(super) fn on_maintained(&mut self) {
        for (_, steps_left) in &mut self.recent {
            *steps_left -= 1;
        }
        self.recent.retain(|(_, steps_left)| *steps_left > 0);
    }

    /// A fault has interrupted the store, so the second in which it must secure its commits begins again.
    pub(super) fn on_interrupted(&mut self, recent_steps: u32) {
        self.is_interrupted = true;
        for (_, steps_left) in &mut self.recent {
            *steps_left = recent_steps;
        }
    }

    pub(super) fn on_closed(&mut self) {
        self.recent.clear();
        self.undecided.clear();
    }

    /// `is_present` tells whether a file still exists. `is_at_rest` means that no call of the store was under way.
    pub(super) fn on_damage(&mut self, writes: &[DamagedWrite], is_present: impl Fn(&str) -> bool, is_at_rest: bool) {
        let is_in_data = |write: &DamagedWrite| write.is_data() && is_present(&write.file);
        let is_undisturbed = !self.is_interrupted && !self.has_failed;
        let is_secured = is_at_rest && self.recent.is_empty() && self.undecided.is_empty() && is_undisturbed;
        self.is_damage_secured = is_secured && writes.iter().all(is_in_data);
        self.may_look_torn |= writes.iter().any(is_in_data);

        self.damages += 1;
        self.rollbacks.extend(self.recent.iter().map(|(state, _)| state.clone()));
        self.rollbacks.extend(self.undecided.iter().cloned());
        self.rollbacks.push(self.rows.clone());

        let names: BTreeSet<Bytes> = self.values.keys().map(rows::name).collect();
        for write in writes {
            if write.file.starts_with("manifest") {
                self.damaged_manifests.insert(write.file.clone());
            }
            self.is_report_hit |= LOSS_KEYS.iter().any(|key| write.names(key));
            for name in names.iter().filter(|name| write.names(name)) {
                self.hit_after.insert(name.clone(), self.commits);
            }
        }
    }

    /// The open store has stopped because of damage, and so must not take that for a torn write later.
    pub(super) fn on_damage_noticed(&mut self) {
        if self.damages == 1 {
            self.may_look_torn = false;
        }
    }

    /// Whether both copies of the manifest can be unreadable. An interrupted write can have torn one of them.
    pub(super) fn may_lack_manifest(&self) -> bool {
        self.damaged_manifests.len() + usize::from(self.is_interrupted) >= 2
    }

    /// Whether damage has ever hit the row's document.
    pub(super) fn was_ever_hit(&self, key: &Key) -> bool {
        self.hit_after.contains_key(&rows::name(key))
    }

    fn is_hit(&self, key: &Key) -> bool {
        let written_in = self.written_in.get(key).unwrap_or(&0);
        self.hit_after.get(&rows::name(key)).is_some_and(|hit_after| written_in <= hit_after)
    }

    /// Judges all rows after a start, and adopts them. Unless `is_durable`, the disk has refused the start's writes,
    /// and the previous state stays recent for `recent_steps`.
    pub(super) fn on_started(
        &mut self,
        found: Rows,
        report: LossReport,
        is_durable: bool,
        recent_steps: u32,
    ) -> Verdict {
        if self.damages == 0 && !report.is_empty() {
            return Err("a start reports a loss, although nothing is damaged".to_owned());
        }

        if self.damages == 1 && self.is_damage_secured && report.doubted_until.is_some() {
            return Err("a start cannot tell which rows it has lost, although only a data file is damaged".to_owned());
        }

        let judged = self.judge_start(&self.rows, &found, report);
        if judged.is_err() {
            let rollbacks = self.rollbacks.iter().filter(|state| self.can_roll_back_to(state));
            let mut others = self.undecided.iter().chain(rollbacks);
            if !others.any(|state| self.judge_start(state, &found, report).is_ok()) {
                return judged;
            }
        }

        let before = std::mem::replace(&mut self.rows, Rc::new(found));
        if is_durable {
            self.on_closed();
            self.rollbacks.clear();
            // Two outdated manifests pass for current ones while the newer files are empty, and so stay outdated.
            if self.damaged_manifests.len() < 2 || !report.is_empty() {
                self.damaged_manifests.clear();
            }
            self.is_interrupted = false;
            self.is_report_hit = false;
            self.may_look_torn = false;
        } else {
            // A commit makes the recovered rows durable, but only a checkpoint tells their damage from a torn write.
            self.recent.push_back((before.clone(), recent_steps));
            self.undecided.push(before);
        }
        Ok(())
    }

    /// Damage can undo only the commits that it has hit. A power cut may already have undone a later one that was never
    /// durable, so the rollback can also begin at an undecided state.
    fn can_roll_back_to(&self, state: &Rows) -> bool {
        let mut origins = std::iter::once(&self.rows).chain(&self.undecided);
        self.may_look_torn && origins.any(|origin| differing_keys(state, origin).all(|key| self.is_hit(key)))
    }

    fn judge_start(&self, expected: &Rows, found: &Rows, report: LossReport) -> Verdict {
        for key in differing_keys(expected, found) {
            let difference = self.difference(key, expected, found);
            let judged = match difference {
                Difference::Wrong => Err("no commit has written that"),
                _ if rows::is_spared(key) && expected.contains_key(key) => self.judge_spared(key, found),
                Difference::Missing => self.judge_missing(key, found, report),
                Difference::Outdated => self.judge_outdated(key, expected, found, report),
            };
            judged.map_err(|why| format!("after a start, {} is {}: {why}", describe(key), difference.word()))?;
        }

        if self.damages == 1 && report.has_lost_rows && report.doubted_until.is_none() {
            self.check_last_changes(expected, found)?;
        }
        Ok(())
    }

    /// Without its record and its last change, the rest of a document would pass for a complete, older version.
    fn check_last_changes(&self, expected: &Rows, found: &Rows) -> Verdict {
        for record in expected.keys().filter(|key| rows::is_record(key) && !found.contains_key(key)) {
            let mut changes = expected.keys().filter(|key| rows::is_change(key) && rows::name(key) == record.1);
            // The greatest numbers are no part of a document's history.
            let last = changes.rfind(|key| !key.1[record.1.len()..].starts_with(&[u8::MAX]));
            let Some(last) = last.filter(|last| !found.contains_key(last)) else { continue };

            // The trace can be a later change, which a commit may have removed since the damage.
            let is_later = |key: &&Key| *key > last && key.1.starts_with(&record.1) && rows::is_change(key);
            if !self.values.keys().filter(is_later).any(|key| expected.contains_key(key) || !self.is_hit(key)) {
                return Err(format!("after a start, {} and its record are gone without a trace", describe(last)));
            }
        }
        Ok(())
    }

    /// The store has a second copy of such a row, which is at most a second old.
    fn judge_spared(&self, key: &Key, found: &Rows) -> Result<(), &'static str> {
        let was_recent = self.rollbacks.iter().any(|state| state.get(key) == found.get(key));
        if !self.is_hit(key) {
            Err(NOT_HIT)
        } else if was_recent || self.may_lack_manifest() {
            Ok(())
        } else {
            Err("the manifest must have a copy")
        }
    }

    fn judge_missing(&self, key: &Key, found: &Rows, report: LossReport) -> Result<(), &'static str> {
        // A stored value is only a cache, and goes with any other row of its document.
        if rows::is_value(key) && self.was_ever_hit(key) {
            return Ok(());
        }

        if !self.is_hit(key) {
            Err(NOT_HIT)
        } else if self.is_report_hit {
            Ok(())
        } else if !report.has_lost_rows {
            Err("the store reports no lost rows")
        } else if rows::is_report(key) && !found.contains_key(key) && report.doubted_until.is_none() {
            Err("a lost report must stay as an empty row")
        } else {
            Ok(())
        }
    }

    fn judge_outdated(&self, key: &Key, expected: &Rows, found: &Rows, report: LossReport) -> Result<(), &'static str> {
        // A start that lacks files also uses those that an interrupted compaction has left, and the manifest's copies.
        let may_return = !expected.contains_key(key) && (self.is_interrupted || rows::is_spared(key));
        if self.damages == 0 || !(self.is_hit(key) || may_return) {
            return Err(NOT_HIT);
        }
        if self.is_report_hit {
            return Ok(());
        }

        let Some(doubted_until) = report.doubted_until else { return Err("the store reports no lost commits") };
        if rows::is_record(key)
            && Recovered::document_state(&key.1, &found[key]).is_none_or(|(sequence, ..)| sequence > doubted_until)
        {
            return Err("the store does not doubt it");
        }
        Ok(())
    }

    /// Judges a read of the open store. `expected` has the rows that it covers.
    pub(super) fn judge_read(&self, expected: &Rows, found: &Rows, source: Source) -> Verdict {
        for key in differing_keys(expected, found) {
            let difference = self.difference(key, expected, found);
            let needs_no_report = source == Source::Snapshot || rows::is_value(key);
            let why = match difference {
                Difference::Wrong => "no commit has written that",
                _ if rows::is_spared(key) && expected.contains_key(key) && self.was_ever_hit(key) => continue,
                Difference::Outdated => "an open store never goes back",
                Difference::Missing if needs_no_report && self.was_ever_hit(key) => continue,
                Difference::Missing if !self.is_hit(key) => NOT_HIT,
                Difference::Missing if self.reported.contains(&rows::name(key)) => continue,
                Difference::Missing => "the store reports no damage",
            };
            return Err(format!("{} is {}: {why}", describe(key), difference.word()));
        }
        Ok(())
    }

    fn difference(&self, key: &Key, expected: &Rows, found: &Rows) -> Difference {
        let Some(value) = found.get(key) else { return Difference::Missing };
        let Some(values) = self.values.get(key) else { return Difference::Wrong };

        // The store leaves an empty row where the engine must notice a loss.
        let marks_loss = value.is_empty() && (rows::is_change(key) || rows::is_report(key));
        if marks_loss && expected.contains_key(key) {
            Difference::Missing
        } else if marks_loss || values.contains(value) {
            Difference::Outdated
        } else {
            Difference::Wrong
        }
    }
}

const NOT_HIT: &str = "no damage has hit it";

impl Difference {
    const fn word(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Outdated => "outdated",
            Self::Wrong => "wrong",
        }
    }
}

/// The keys that have different values in `one` and `other`, or are in only one of them.
fn differing_keys<'a>(one: &'a Rows, other: &'a Rows) -> impl Iterator<Item = &'a Key> {
    let changed = one.iter().filter(|(key, value)| other.get(key) != Some(value)).map(|(key, _)| key);
    changed.chain(other.keys().filter(|key| !one.contains_key(key)))
}

fn key_of(write: &Write) -> Key {
    (write.table, write.key.clone())
}

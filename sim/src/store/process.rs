//! Opens the store, calls it, and judges its errors.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::{Table, Write};
use knot_server::storage::{JournaledStorage, Query, Scan, Storage, StorageError, StoreSnapshot};

use super::faults::Faults;
use super::model::{LossReport, Model, Verdict};
use super::rows::{self, Edit, LOSS_KEYS, Rows, describe};
use super::scenario::StoreScenario;
use crate::draw::Draw;
use crate::primitives::shared::Shared;
use crate::servers::disk::{CrashDisk, Errors};

/// The store secures each commit within this time, so that it can notice its loss.
const RECENT_MS: u32 = 1_000;
/// How far a commit advances the clock of a simulated store, unless a knob is set.
const COMMIT_MS: u32 = 250;
/// A step is left out once this many starts in a row have failed.
const STARTS_MAX: usize = 8;
/// With this much free space, no commit of a run may be refused.
const AMPLE_BYTES: usize = 1 << 30;

/// The outcome of a call.
#[derive(Debug)]
pub(super) enum Answer<T> {
    Done(T),
    /// The disk lacks space or descriptors, and nothing has changed.
    Refused,
    /// The process has ended, and the outcome is unknown.
    Ended,
}

#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) snapshot: Box<dyn StoreSnapshot>,
    /// The rows of the model when the snapshot was taken. Later commits must not show.
    pub(super) rows: Rc<Rows>,
    /// No damage had struck before it was taken.
    pub(super) was_intact: bool,
}

/// The disk, the store that runs on it, and the model of that store.
#[derive(Debug)]
pub(super) struct Machine {
    pub(super) disk: CrashDisk,
    pub(super) faults: Shared<Faults>,
    pub(super) model: Model,
    /// `None` while the process is down.
    store: Option<Rc<JournaledStorage>>,
    pub(super) snapshots: Vec<Rc<Snapshot>>,
    pub(super) commit_ms: u32,
    /// The disk's errors before this process.
    pub(super) errors_at_start: Errors,
    /// How many of the disk's damaged writes the model knows.
    known_damage: usize,
    /// Counts the writes.
    serial: u64,
    noise: Draw,
}

impl Machine {
    pub(super) fn new(scenario: &StoreScenario) -> Self {
        let disk = CrashDisk::with_block_bytes(scenario.block_bytes, Draw::new(scenario.seed, "store disk"));
        Self {
            faults: Shared::new(Faults::new(disk.clone())),
            disk,
            model: Model::default(),
            store: None,
            snapshots: Vec::new(),
            commit_ms: scenario.knobs.get("store_commit_ms").copied().unwrap_or(COMMIT_MS),
            errors_at_start: Errors::default(),
            known_damage: 0,
            serial: 0,
            noise: Draw::new(scenario.seed, "store values"),
        }
    }

    pub(super) fn log(&self, line: &str) {
        self.faults.lock().log.push(format!("    {line}"));
    }

    pub(super) fn store(&self) -> Option<Rc<JournaledStorage>> {
        self.store.clone()
    }

    /// Starts the process if it is down, and judges all that the store then holds. Returns whether it runs.
    pub(super) fn ensure_running(&mut self) -> Verdict<bool> {
        for _ in 0..STARTS_MAX {
            if self.store.is_none() {
                self.start()?;
            }
        }
        Ok(self.store.is_some())
    }

    fn start(&mut self) -> Verdict {
        let has_segments = self.disk.sizes().keys().any(|name| !name.starts_with("manifest"));
        if self.model.may_lack_manifest() && !has_segments {
            self.wipe();
        }

        self.errors_at_start = self.disk.errors();
        let damages = self.model.damages;
        self.faults.lock().is_recovering = true;
        let opened = self.open();
        self.faults.lock().is_recovering = false;

        // Damage at this moment can cost rows after the store has listed its losses. The next start must list them.
        let is_undisturbed = |machine: &Self| machine.model.damages == damages;
        let is_unreadable = matches!(opened, Err(StorageError::Corrupt(_))) && self.faults.lock().death.is_none();
        let Answer::Done(store) = self.settle(self.errors_at_start, opened)? else {
            if is_unreadable && is_undisturbed(self) {
                return self.give_up();
            }
            return Ok(());
        };
        self.store = Some(Rc::new(store));

        let is_durable = self.disk.errors() == self.errors_at_start;
        let Some(mut found) = self.read_all()? else { return Ok(()) };
        if !is_undisturbed(self) {
            self.end(false);
            return Ok(());
        }

        let report = LossReport::take_from(&mut found);
        self.log(&format!(
            "started with {} rows{}",
            found.len(),
            if report.is_empty() { "" } else { ", after a loss" }
        ));
        self.model.on_started(found, report, is_durable, self.recent_steps())?;
        if report.is_empty() { Ok(()) } else { self.dismiss_report() }
    }

    /// Opens the store as a cluster member does, which accepts damage.
    fn open(&mut self) -> Result<JournaledStorage, StorageError> {
        let faults = self.faults.clone();
        let folder = Arc::new(self.disk.take_over().watched(move || faults.lock().handle_disk_call()));
        let opened = JournaledStorage::on_segments_simulated(folder.clone(), false, None);

        self.learn_of_damage(false);
        match opened {
            Err(StorageError::Corrupt(why)) if self.model.damages > 0 => {
                self.log(&format!("the start finds damage: {why}"));
                JournaledStorage::on_segments_simulated(folder, true, None)
            }
            opened => opened,
        }
    }

    /// Handles a store that gives up all its rows.
    fn give_up(&mut self) -> Verdict {
        if !self.model.may_lack_manifest() {
            return Err("the store cannot start, although it has a manifest".to_owned());
        }
        self.wipe();
        Ok(())
    }

    fn wipe(&mut self) {
        self.log("the disk is wiped");
        self.disk.lose();
        // A copy of the previous store is no older state of the next one.
        self.disk.back_up();
        self.model = Model::default();
        self.known_damage = 0;
    }

    /// Removes the store's report of a loss, as the engine does. A later loss thus needs a new report.
    fn dismiss_report(&mut self) -> Verdict {
        let removals = LOSS_KEYS.map(|key| Write { table: Table::Meta, key: Bytes::from_static(key), value: None });
        self.call(|store| store.commit(&[&removals])).map(drop)
    }

    /// Ends the process, and with `power` the machine's power too.
    pub(super) fn end(&mut self, power: bool) {
        self.disk.end(power);
        self.snapshots.clear();
        self.store = None;
        self.model.reported.clear();
    }

    /// Commits the edits. Without any, it only runs one step of the maintenance.
    pub(super) fn commit(&mut self, edits: &[Edit]) -> Verdict<Answer<()>> {
        let batches: Vec<Vec<Write>> =
            edits.iter().map(|edit| edit.writes(&mut self.serial, &mut self.noise)).collect();
        let slices: Vec<&[Write]> = batches.iter().map(Vec::as_slice).collect();
        let writes = batches.concat();

        self.model.on_sent(&writes);
        let errors = self.disk.errors();
        let answer = self.call(|store| store.commit(&slices))?;
        match answer {
            Answer::Done(()) => {
                self.model.on_acknowledged(&writes, self.recent_steps());
                if self.disk.errors() == errors {
                    self.model.on_maintained();
                }
            }
            Answer::Refused => self.model.on_refused(&writes),
            Answer::Ended => self.model.on_unanswered(&writes),
        }
        Ok(answer)
    }

    /// The steps of maintenance within which the store must secure a commit. The first follows the commit at once.
    fn recent_steps(&self) -> u32 {
        RECENT_MS.div_ceil(self.commit_ms) + 1
    }

    /// Calls the store, unless its process has ended.
    pub(super) fn call<T>(
        &mut self,
        call: impl FnOnce(&JournaledStorage) -> Result<T, StorageError>,
    ) -> Verdict<Answer<T>> {
        let Some(store) = self.store.clone() else { return Ok(Answer::Ended) };
        let errors = self.disk.errors();
        let result = call(&store);
        let damaged = store.take_damaged();
        drop(store);

        let answer = self.settle(errors, result)?;
        for key in damaged {
            if !self.model.was_ever_hit(&key) && !LOSS_KEYS.contains(&&key.1[..]) {
                return Err(format!("the store reports {} as damaged, but no damage has hit it", describe(&key)));
            }
            self.model.reported.insert(rows::name(&key));
        }
        Ok(answer)
    }

    /// Judges the result of a call, and ends the process if a fault or an error requires that.
    fn settle<T>(&mut self, errors_before: Errors, result: Result<T, StorageError>) -> Verdict<Answer<T>> {
        let errors = self.disk.errors();
        self.faults.lock().disk_calls = 0;
        if errors.failures > errors_before.failures {
            self.disk.set_reads_fail(false);
        }
        if errors != errors_before || self.faults.lock().death.is_some() {
            self.model.on_interrupted(self.recent_steps());
        }
        self.learn_of_damage(false);
        if self.apply_faults() {
            return Ok(Answer::Ended);
        }

        let error = match result {
            Ok(value) => return Ok(Answer::Done(value)),
            Err(error) => error,
        };
        self.log(error.to_string().split(';').next().unwrap_or_default());
        if !self.has_cause(&error, errors_before) {
            return Err(format!("the store fails without a cause: {error}"));
        }
        if !error.is_fatal() {
            return Ok(Answer::Refused);
        }

        if matches!(error, StorageError::Corrupt(_)) && self.store.is_some() && errors == self.errors_at_start {
            self.model.on_damage_noticed();
        }
        self.model.has_failed = true;
        self.model.on_interrupted(self.recent_steps());
        self.end(false);
        Ok(Answer::Ended)
    }

    fn has_cause(&self, error: &StorageError, errors_before: Errors) -> bool {
        let errors = self.disk.errors();
        if !error.is_fatal() {
            return errors.refusals > errors_before.refusals
                || self.disk.free_bytes().is_some_and(|free_bytes| free_bytes < AMPLE_BYTES);
        }
        if matches!(error, StorageError::Failed(_)) && errors.failures > self.errors_at_start.failures {
            return true;
        }
        matches!(error, StorageError::Failed(_) | StorageError::Corrupt(_)) && self.model.damages > 0
    }

    /// Takes note of the faults that have struck. Returns whether one has ended the process.
    pub(super) fn apply_faults(&mut self) -> bool {
        self.learn_of_damage(true);
        let Some(death) = self.faults.lock().death.take() else { return false };
        self.end(death.power);
        true
    }

    fn learn_of_damage(&mut self, is_at_rest: bool) {
        let writes = self.disk.damaged_writes(self.known_damage);
        if writes.is_empty() {
            return;
        }

        for of_file in writes.chunk_by(|one, next| one.file == next.file) {
            self.log(&format!("damage has hit {} writes of {}", of_file.len(), of_file[0].file));
        }
        self.known_damage += writes.len();
        let sizes = self.disk.sizes();
        self.model.on_damage(&writes, |file| sizes.contains_key(file), is_at_rest);
    }

    /// Reads all tables. Returns `None` if the process ends meanwhile.
    pub(super) fn read_all(&mut self) -> Verdict<Option<Rows>> {
        let mut rows = Rows::new();
        for table in Table::ALL {
            let query = Query { table, start: Bytes::new(), end: Bytes::new(), bytes_max: usize::MAX };
            let Some(found) = self.read_range(&query, |store, page| store.scan(page))? else { return Ok(None) };
            rows.extend(found);
        }
        Ok(Some(rows))
    }

    /// Reads a range in pages, and checks their order and size. Returns `None` if the process ends meanwhile.
    pub(super) fn read_range(
        &mut self,
        query: &Query,
        scan: impl Fn(&JournaledStorage, &Query) -> Result<Scan, StorageError>,
    ) -> Verdict<Option<Rows>> {
        let mut rows = Rows::new();
        let mut page = query.clone();
        loop {
            let Answer::Done(found) = self.call(|store| scan(store, &page))? else {
                self.end(false);
                return Ok(None);
            };
            check_page(&page, &found).map_err(|why| format!("the answer to {page:?} {why}"))?;

            if let Some((last, _)) = found.entries.last() {
                page.start = [last, &[0][..]].concat().into();
            }
            rows.extend(found.entries.into_iter().map(|(key, value)| ((query.table, key), value)));
            if found.complete {
                return Ok(Some(rows));
            }
        }
    }
}

fn check_page(query: &Query, page: &Scan) -> Result<(), &'static str> {
    if !page.entries.is_sorted_by(|(one, _), (next, _)| one < next) {
        return Err("is out of order");
    }
    if page.entries.iter().any(|(key, _)| !is_in_range(key, query)) {
        return Err("has a key outside the range");
    }

    let sizes = || page.entries.iter().map(|(key, value)| key.len() + value.len());
    let bytes_max = query.bytes_max.max(1);
    if sizes().rev().skip(1).sum::<usize>() >= bytes_max {
        return Err("is too large");
    }
    if !page.complete && sizes().sum::<usize>() < bytes_max {
        return Err("ends early");
    }
    Ok(())
}

pub(super) fn is_in_range(key: &Bytes, query: &Query) -> bool {
    *key >= query.start && (query.end.is_empty() || *key < query.end)
}

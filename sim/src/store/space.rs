//! Checks what the files hold: that erased rows are gone, that garbage is freed, and that the figures are true.

use std::collections::{BTreeMap, BTreeSet};

use knot_server::storage::{Storage, StoreStats};

use super::draw::single;
use super::faults::MANIFESTS;
use super::model::Verdict;
use super::process::{Answer, Machine};
use super::reads;
use super::rows::{self, Edit, RowKind, TAG_BYTES, TAG_PREFIX, describe};

/// The most that the files may spend on one row or one segment, beyond keys and values.
const OVERHEAD_BYTES: usize = 64;
/// An idle store tolerates this much garbage and a share of its live data, unless a knob is set.
const IDLE_GARBAGE_BYTES: u32 = 32 << 10;
/// The most that a file may have behind its last commit.
const ZEROS_BYTES_MAX: usize = 16 << 10;
/// After this time without commits, a store is idle.
const QUIET_MS: u32 = 12_000;
/// After this time, it has also retried a compaction that has failed.
const RETRY_MS: u32 = 62_000;
/// One scrub may be under way, the next finds all damage, and a compaction then removes it.
const IDLE_PASSES: u64 = 3;
const IDLE_STEPS_MAX: usize = 100_000;
/// The document whose changes fill the disk. No other step writes it.
const FILLER: u8 = u8::MAX;
const FILLER_BYTES: u32 = 1_000;
/// How many of its changes one commit removes.
const REMOVED_AT_ONCE: u16 = 16;

/// Erases the removed rows, and searches the files for them.
pub(super) fn erase(machine: &mut Machine) -> Verdict {
    let has_segments = machine.disk.sizes().len() > MANIFESTS.len();
    let Answer::Done(()) = machine.call(|store| store.erase_removed())? else { return Ok(()) };
    if machine.model.damages > 0 || !has_segments {
        return Ok(());
    }

    check_erased(machine)?;
    check_compacted(machine)
}

fn check_erased(machine: &Machine) -> Verdict {
    let model = &machine.model;
    let mut removed_tags = BTreeMap::new();
    for (key, values) in &model.values {
        for value in values.iter().filter(|value| model.rows.get(key) != Some(value)) {
            removed_tags.extend(tags(value).map(|tag| (tag, key)));
        }
    }

    let kept_names: BTreeSet<_> = model.rows.keys().map(rows::name).collect();
    let records = model.values.keys().filter(|key| rows::is_record(key));
    // A compressed value can resemble the greatest name, which repeats one byte.
    let purged: Vec<_> = records.filter(|key| !kept_names.contains(&key.1) && key.1[0] != u8::MAX).collect();

    for (file, bytes) in machine.disk.contents() {
        if let Some(key) = tags(&bytes).find_map(|tag| removed_tags.get(tag)) {
            return Err(format!("after an erasure, {file} holds an earlier version of {}", describe(key)));
        }
        if let Some(key) = purged.iter().find(|key| memchr::memmem::find(&bytes, &key.1).is_some()) {
            return Err(format!("after an erasure, {file} holds the key of {}", describe(key)));
        }
    }
    Ok(())
}

fn tags(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    memchr::memmem::find_iter(bytes, TAG_PREFIX).filter_map(|at| bytes.get(at..at + TAG_BYTES))
}

/// After a whole compaction, the files hold only the rows, and the store's figures are exact.
fn check_compacted(machine: &Machine) -> Verdict {
    let Some(store) = machine.store() else { return Ok(()) };
    let stats = stats(machine);
    let data_bytes = file_bytes(machine, ".data");
    let size_bytes = data_bytes + file_bytes(machine, ".keys");
    if store.size_bytes() != size_bytes || stats.live_bytes + stats.garbage_bytes != data_bytes {
        return Err(format!(
            "the files have {size_bytes} bytes, but the store counts {}: {stats:?}",
            store.size_bytes()
        ));
    }

    let row_bytes: usize = machine.model.rows.iter().map(|((_, key), value)| key.len() + value.len()).sum();
    let overhead_bytes = overhead_bytes(machine, &stats);
    if data_bytes > row_bytes as u64 + overhead_bytes || stats.garbage_bytes > overhead_bytes {
        return Err(format!("after a compaction, rows of {row_bytes} bytes take {data_bytes}: {stats:?}"));
    }
    Ok(())
}

/// Closes the store. If the next start has nothing to recover, it must count the same live data.
pub(super) fn close(machine: &mut Machine) -> Verdict<Option<u64>> {
    let errors = machine.disk.errors();
    let answer = machine.call(|store| store.close())?;
    let is_clean = matches!(answer, Answer::Done(())) && machine.disk.errors() == errors;
    let live_bytes = stats(machine).live_bytes;
    machine.end(false);

    if !is_clean {
        return Ok(None);
    }
    machine.model.on_closed();

    // A compaction that has failed can leave a copy which only the next start uses.
    if errors != machine.errors_at_start {
        return Ok(None);
    }
    Ok(Some(live_bytes))
}

/// Compares what a start has counted with the sum that the last process has kept up to date.
pub(super) fn check_live_bytes(machine: &Machine, before_bytes: u64) -> Verdict {
    let live_bytes = stats(machine).live_bytes;
    // Each row's share is rounded.
    if machine.model.damages == 0 && live_bytes.abs_diff(before_bytes) > machine.model.rows.len() as u64 {
        return Err(format!("the store had {before_bytes} live bytes before a clean restart, and now {live_bytes}"));
    }
    Ok(())
}

/// Runs the maintenance on a healthy disk until it has had time for all its work, and checks the result.
pub(super) fn idle(machine: &mut Machine) -> Verdict {
    machine.disk.clear_faults();
    let strikes = machine.faults.lock().strikes;
    let damages = machine.model.damages;
    if !run_maintenance(machine)? || machine.faults.lock().strikes > strikes {
        return Ok(());
    }

    // The scrub has found all damage, so a read finds none.
    let reported = std::mem::take(&mut machine.model.reported);
    machine.read_all()?;
    if machine.faults.lock().strikes > strikes || machine.model.damages > damages {
        machine.model.reported.extend(reported);
        return Ok(());
    }
    if let Some(name) = machine.model.reported.first() {
        return Err(format!("the scrub has overlooked the damage to {name:?}"));
    }
    machine.model.reported = reported;

    if machine.snapshots.is_empty() && machine.disk.has_lost_file_open() {
        return Err("an idle store still relies on a file that was deleted".to_owned());
    }

    let contents = machine.disk.contents();
    let [one, other] = MANIFESTS.map(|name| contents.iter().find(|(file, _)| file == name).map(|(_, bytes)| bytes));
    if one.is_none() || one != other {
        return Err("the two manifests of an idle store differ".to_owned());
    }
    check_idle_space(machine)
}

/// Returns false if a fault has stopped the maintenance.
fn run_maintenance(machine: &mut Machine) -> Verdict<bool> {
    let strikes = machine.faults.lock().strikes;
    let has_failed = machine.disk.errors() != machine.errors_at_start;
    let wait_ms = if has_failed { RETRY_MS } else { QUIET_MS };
    if !maintain(machine, wait_ms.div_ceil(machine.commit_ms))? {
        return Ok(false);
    }

    let passes = machine.faults.lock().passes + IDLE_PASSES;
    for _ in 0..IDLE_STEPS_MAX {
        if machine.faults.lock().passes >= passes {
            return Ok(true);
        }
        if !maintain(machine, 1)? || machine.faults.lock().strikes > strikes {
            return Ok(false);
        }
    }
    Err("an idle store neither scrubs nor compacts".to_owned())
}

/// Runs this many steps of the maintenance. Returns false if a fault has stopped it.
pub(super) fn maintain(machine: &mut Machine, steps: u32) -> Verdict<bool> {
    for _ in 0..steps {
        if !matches!(machine.commit(&[])?, Answer::Done(())) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn check_idle_space(machine: &Machine) -> Verdict {
    let Some(store) = machine.store() else { return Ok(()) };
    if store.is_short_of_space() {
        return Err("the store stays short of space, although the disk has room".to_owned());
    }

    let stats = stats(machine);
    let tolerated_bytes = u64::from(knot_engine::knobs::get("store_idle_garbage_bytes", IDLE_GARBAGE_BYTES));
    if stats.garbage_bytes > stats.live_bytes / 8 + tolerated_bytes + overhead_bytes(machine, &stats) {
        return Err(format!("an idle store keeps its garbage: {stats:?}"));
    }

    let sizes = machine.disk.sizes();
    let data_files = sizes.iter().filter(|(name, bytes)| name.ends_with(".data") && **bytes > 0).count();
    let data_bytes_max = stats.live_bytes + stats.garbage_bytes + (stats.segments * ZEROS_BYTES_MAX) as u64;
    let is_undisturbed = machine.model.damages == 0 && machine.disk.errors() == machine.errors_at_start;
    if is_undisturbed && (data_files > stats.segments || file_bytes(machine, ".data") > data_bytes_max) {
        return Err(format!("an idle store keeps files that it does not count: {sizes:?} and {stats:?}"));
    }
    Ok(())
}

/// Commits until the store refuses, and removes those rows again. The store's reserve must let that work.
pub(super) fn fill(machine: &mut Machine, room_bytes: u32) -> Verdict {
    machine.faults.lock().disarm();
    machine.disk.clear_faults();
    machine.end(false);
    if !machine.ensure_running()? || machine.model.damages > 0 {
        return Ok(());
    }
    erase(machine)?;

    // The reserve grows with the store and with its largest segment.
    let stats_before = stats(machine);
    let room_bytes = u64::from(room_bytes) + stats_before.live_bytes + stats_before.reserve_bytes;
    machine.disk.set_room(Some(room_bytes));
    let errors = machine.disk.errors();

    let filler = single(RowKind::Change, FILLER, Some(FILLER_BYTES));
    let mut count = 0;
    while matches!(machine.commit(&[Edit { first: count, ..filler }])?, Answer::Done(())) {
        count += 1;
    }
    if machine.disk.errors() != errors {
        return Err("commits have used up the disk, and left no reserve".to_owned());
    }
    if u64::from(count * FILLER_BYTES) < (room_bytes - stats_before.reserve_bytes) / 4 {
        return Err(format!("a disk with room for {room_bytes} bytes has taken only {count} commits"));
    }

    for first in (0..count).step_by(REMOVED_AT_ONCE.into()) {
        let removal = Edit { first, more: REMOVED_AT_ONCE - 1, bytes: None, ..filler };
        if !matches!(machine.commit(&[removal])?, Answer::Done(())) {
            return Err("a store that commits have filled refuses a removal".to_owned());
        }
    }

    run_maintenance(machine)?;
    check_idle_space(machine)?;
    if !matches!(machine.commit(&[filler])?, Answer::Done(())) {
        return Err("a store that was full and is empty again refuses a commit".to_owned());
    }
    reads::check_all(machine)
}

fn stats(machine: &Machine) -> StoreStats {
    machine.store().and_then(|store| store.stats()).unwrap_or_default()
}

fn overhead_bytes(machine: &Machine, stats: &StoreStats) -> u64 {
    (OVERHEAD_BYTES * (machine.model.rows.len() + stats.segments)) as u64
}

/// The size of all files whose names end like this.
fn file_bytes(machine: &Machine, suffix: &str) -> u64 {
    machine.disk.sizes().iter().filter(|(name, _)| name.ends_with(suffix)).map(|(_, bytes)| *bytes as u64).sum()
}

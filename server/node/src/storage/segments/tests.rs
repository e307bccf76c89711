//! The laws of the store, checked against a map:
//!
//! 1. It reads like the map, whatever compaction has done.
//! 2. After any crash it holds every acknowledged commit, no refused one, and all or nothing of one that failed.
//! 3. Damage to one file removes rows and says so. It never brings back an older row, and a document without its
//!    record still shows where its changes ended.
//!
//! [`losses`] has the laws for damage to several files, and [`space`] those of compaction and a full disk.

mod losses;
mod space;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use knot_engine::storage::VALUE_PREFIX;
use knot_engine::{Random, Seed};
use knot_measure::sampled;

use super::memory::{MemoryFolder, Volume};
use super::rows::FIRST_CHANGE;
use super::scrub::Scrub;
use super::*;
use crate::storage::testing::{Model, apply, commit, contents, put};
use crate::storage::{NODE_KEY, SALVAGED_KEY};

fn random(seed: u8) -> Random {
    Random::new(&Seed::from([seed; 32]), "segments")
}

fn below(random: &mut Random, end: usize) -> usize {
    usize::try_from(random.below(end as u64)).unwrap()
}

fn open(folder: &MemoryFolder) -> Result<SegmentStore, StorageError> {
    SegmentStore::simulated(Arc::new(folder.clone()), false, None)
}

/// With the real sizes, and without any maintenance.
fn open_idle(folder: &MemoryFolder) -> SegmentStore {
    drop(open(folder).unwrap());
    SegmentStore::new(Replayed::read(Arc::new(folder.clone())).unwrap(), Tuning::REAL)
}

fn place(document: u64) -> Place {
    *blake3::hash(&document.to_le_bytes()).as_bytes().first_chunk().unwrap()
}

fn value(document: u64, bytes: Option<Bytes>) -> Write {
    Write { table: Table::Meta, key: [VALUE_PREFIX, &place(document)].concat().into(), value: bytes }
}

fn record(document: u64, bytes: Option<Bytes>) -> Write {
    Write { table: Table::Documents, key: place(document).to_vec().into(), value: bytes }
}

fn change(document: u64, order: u64, bytes: Option<Bytes>) -> Write {
    Write {
        table: Table::Changes,
        key: [&place(document)[..], &order.to_be_bytes()[4..]].concat().into(),
        value: bytes,
    }
}

/// Bytes that no other write has.
fn unique(random: &mut Random) -> Bytes {
    let repeats = if random.below(60) == 0 { 1_100 + below(random, 1_500) } else { 1 + below(random, 12) };
    random.below(u64::MAX).to_le_bytes().repeat(repeats).into()
}

fn unique_or_removal(random: &mut Random) -> Option<Bytes> {
    (random.below(4) > 0).then(|| unique(random))
}

/// What an engine writes, and keys of any other shape.
fn some_writes(random: &mut Random) -> Vec<Write> {
    let mut writes = Vec::new();
    for _ in 0..=random.below(3) {
        let (document, first) = (random.below(12), random.below(3) * 240 + random.below(30));
        match random.below(12) {
            0 => writes.extend((first..first + random.below(70)).map(|order| change(document, order, None))),
            1 => {
                writes.extend((first..first + random.below(50)).map(|order| {
                    change(document % 2, order, Some(random.below(u64::MAX).to_le_bytes().to_vec().into()))
                }))
            }
            2 => {
                let mut key = change(document, u64::from(u32::MAX) - random.below(4), None).key.to_vec();
                key.resize([0, 23, 25, 28, 29][below(random, 5)], 7);
                let key = if random.below(2) == 0 { key } else { [VALUE_PREFIX, &key].concat() };
                writes.push(Write {
                    table: Table::ALL[below(random, 3)],
                    key: key.into(),
                    value: unique_or_removal(random),
                });
            }
            3 | 4 => {
                let key = ["members", "snapshot/a", "zone"][below(random, 3)].into();
                writes.push(Write { table: Table::Meta, key, value: unique_or_removal(random) });
            }
            5 => writes.push(value(document, unique_or_removal(random))),
            _ => writes.extend([
                change(document, first % 5, Some(unique(random))),
                record(document, unique_or_removal(random)),
                value(document, unique_or_removal(random)),
            ]),
        }
    }
    writes
}

fn expected_scan(model: &Model, query: &Query) -> Scan {
    let is_within = |(table, key): &(Table, Bytes)| {
        *table == query.table && *key >= query.start && (query.end.is_empty() || *key < query.end)
    };
    let (mut scan, mut bytes) = (Scan { entries: Vec::new(), complete: true }, 0);
    for ((_, key), value) in model.iter().filter(|(key, _)| is_within(key)) {
        if bytes >= query.bytes_max && !scan.entries.is_empty() {
            return Scan { complete: false, ..scan };
        }
        bytes += key.len() + value.len();
        scan.entries.push((key.clone(), value.clone()));
    }
    scan
}

fn some_query(model: &Model, random: &mut Random) -> Query {
    let table = Table::ALL[below(random, 3)];
    let keys: Vec<&Bytes> = model.keys().filter(|(found, _)| *found == table).map(|(_, key)| key).collect();
    let mut bound = || {
        let mut key = keys.get(below(random, keys.len() + 1)).map(|key| key.to_vec()).unwrap_or_default();
        key.resize((key.len() + 1).saturating_sub([0, 1, 1, 2, 5, 26][below(random, 6)]), 0);
        Bytes::from(key)
    };
    Query { table, start: bound(), end: bound(), bytes_max: [0, 300, 5_000, usize::MAX][below(random, 4)] }
}

fn assert_reads_like(store: &SegmentStore, model: &Model, random: &mut Random) {
    for _ in 0..4 {
        let query = some_query(model, random);
        assert!(store.scan(&query).unwrap() == expected_scan(model, &query), "{query:?}");
    }
    let document = random.below(12);
    let rows =
        [record(document, None), value(document, None)].map(|write| model.get(&(write.table, write.key)).cloned());
    assert_eq!(store.has_value(&place(document)), rows[1].is_some());
    let expected = match rows {
        [Some(record), Some(value)] => ValueLookup::Found { record, value },
        _ => ValueLookup::Missing,
    };
    assert!(store.look_up_value(&place(document), random.below(2) == 0) == expected);
    let places: Vec<Place> = (0..12).chain([document]).map(place).collect();
    let lookups = look_up_values(store, &places, usize::MAX);
    assert!(lookups.into_iter().eq(places.iter().map(|place| store.look_up_value(place, true))));
    check_scan_of_documents(store, places, random);
    let mut records = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        records.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    };
    store.for_each_document(&mut visit).unwrap();
    records.sort();
    let all = Query { table: Table::Documents, start: Bytes::new(), end: Bytes::new(), bytes_max: usize::MAX };
    assert!(records == expected_scan(model, &all).entries);
}

fn has_compacted(folder: &MemoryFolder) -> bool {
    folder.list().unwrap().iter().any(|name| SegmentId::from_file_name(name).is_some_and(|id| id.part > 0))
}

/// Visits values until they have `bytes_max`.
fn look_up_values(store: &dyn Storage, places: &[Place], bytes_max: usize) -> Vec<ValueLookup> {
    let mut lookups = Vec::new();
    let mut bytes = 0;
    store.visit_values(places, true, &mut |rows| {
        if let crate::storage::ValueRows::Found { value, .. } = rows {
            bytes += value.len();
        }
        lookups.push(rows.into());
        if bytes < bytes_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    lookups
}

/// A scan of several documents returns the start of what a scan of each does, and says whether that is all.
fn check_scan_of_documents(store: &dyn Storage, mut places: Vec<Place>, random: &mut Random) {
    random.shuffle(&mut places);
    let skipped_changes = u32::try_from(random.below(3)).unwrap();
    let bytes_max = [1, 300, 5_000, usize::MAX][usize::try_from(random.below(4)).unwrap()];

    let mut expected = Vec::new();
    for (index, place) in places.iter().enumerate() {
        let first = if index == 0 { skipped_changes } else { 0 };
        let [start, end] = [first, u32::MAX - 2].map(|order| [&place[..], &order.to_be_bytes()].concat().into());
        let rows = store.scan(&Query { table: Table::Changes, start, end, bytes_max: usize::MAX }).unwrap().entries;
        // A key of another length belongs to no document.
        expected.extend(rows.into_iter().filter(|(key, _)| key.len() == place.len() + size_of::<u32>()));
    }

    let scan = store.scan_documents(&DocumentsQuery { places, skipped_changes, bytes_max }).unwrap();
    assert!(expected.starts_with(&scan.entries));
    assert_eq!(scan.complete, scan.entries.len() == expected.len());
    assert!(scan.complete || (!scan.entries.is_empty() && bytes_max < usize::MAX));
}

#[test]
fn it_reads_like_a_map_through_compactions_and_restarts() {
    for seed in 0..sampled(4) {
        let (mut random, mut folder, mut model) = (random(seed), MemoryFolder::default(), Model::new());
        let mut store = open(&folder).unwrap();
        for _ in 0..500 {
            commit(&store, &mut model, some_writes(&mut random));
            assert_reads_like(&store, &model, &mut random);
            if random.below(80) == 0 {
                folder = folder.after_power_cut(&mut random);
                store = open(&folder).unwrap();
            }
        }
        assert!(contents(&store) == model && has_compacted(&folder) && store.take_damaged().is_empty());
    }
}

#[test]
fn crashes_full_disks_and_failed_syncs_keep_acknowledged_commits_and_drop_refused_ones() {
    let (mut refusals, mut failures) = (0, 0);
    for seed in 0..sampled(12) {
        let (mut random, mut folder, mut model) = (random(seed), MemoryFolder::default(), Model::new());
        // What the store holds if the last failed commit took effect.
        let mut alternative = None;
        for run in 0..60 {
            let (mut volume, after) = (folder.volume(), Some(below(&mut random, 150)));
            match random.below(4) {
                0 => volume.room = after,
                1 => volume.sync_fuse = after.map(|changes| changes / 3),
                _ => volume.fuse = after,
            }
            drop(volume);
            match open(&folder) {
                Ok(store) => {
                    let found = contents(&store);
                    assert!(found == model || Some(&found) == alternative.as_ref(), "seed {seed}, run {run}");
                    // On a full disk, the recovered commit may still be only cached.
                    if folder.volume().room == Some(0) {
                        folder.volume().room = None;
                        store.commit(&[]).unwrap();
                    }
                    (model, alternative) = (found, None);
                    for _ in 0..60 {
                        let writes = some_writes(&mut random);
                        match store.commit(&[&writes]) {
                            Ok(()) => apply(&mut model, &writes),
                            Err(StorageError::Full) => {
                                refusals += 1;
                                assert!(contents(&store) == model);
                                folder.volume().room = Some(below(&mut random, 2) * below(&mut random, 30));
                            }
                            Err(_) => {
                                failures += 1;
                                assert!(store.has_failed() && store.commit(&[]).is_err());
                                apply(alternative.insert(model.clone()), &writes);
                                break;
                            }
                        }
                    }
                    if random.below(4) == 0 {
                        let _ = store.close();
                    }
                }
                Err(error) => assert!(matches!(error, StorageError::Failed(_) | StorageError::Full), "{error}"),
            }
            folder = if random.below(3) == 0 { folder.after_kill() } else { folder.after_power_cut(&mut random) };
        }
    }
    assert!(refusals > sampled(100) && failures > sampled(100), "{refusals} and {failures}");
}

#[test]
fn a_lack_of_descriptors_refuses_commits_and_ends_nothing() {
    let (mut random, folder, mut model, mut refusals) = (random(0), MemoryFolder::default(), Model::new(), 0);
    let mut store = open(&folder).unwrap();
    for round in 0..sampled(600) {
        // The shortage begins at any call of a commit, a checkpoint, a scrub or a compaction.
        folder.volume().descriptors = Some(below(&mut random, 12));
        for _ in 0..8 {
            let writes = some_writes(&mut random);
            match store.commit(&[&writes]) {
                Ok(()) => apply(&mut model, &writes),
                Err(StorageError::Full) => refusals += 1,
                Err(error) => panic!("round {round}: {error}"),
            }
        }
        assert!(store.erase_removed().err().is_none_or(|error| !error.is_fatal()), "round {round}");
        assert!(contents(&store) == model, "round {round}");
        if round % 10 == 0 {
            assert!(contents(&open(&folder.after_power_cut(&mut random)).unwrap()) == model, "round {round}");
        }
        if round % 50 == 0 {
            store.close().unwrap();
            folder.volume().descriptors = None;
            store = open(&folder).unwrap();
        }
    }
    folder.volume().descriptors = None;
    store.erase_removed().unwrap();
    assert!(refusals > sampled(50) && contents(&open(&folder.after_kill()).unwrap()) == model, "{refusals}");
}

fn damage_somewhere(bytes: &mut Vec<u8>, random: &mut Random) {
    let (at, from) = (below(random, bytes.len()), below(random, bytes.len()));
    let (page, length) = (at - at % 512, bytes.len());
    match random.below(5) {
        0 | 1 => bytes[at] ^= 1 << random.below(8),
        2 => bytes[page..length.min(page + 512)].fill(0),
        3 => bytes.copy_within(from..length.min(from + (length - page).min(512)), page),
        _ => bytes.truncate(at + 1),
    }
}

#[test]
fn damage_to_any_file_removes_rows_visibly_and_revives_none() {
    let (mut random, whole, mut model) = (random(1), MemoryFolder::default(), Model::new());
    let store = open(&whole).unwrap();
    commit(&store, &mut model, [put(Table::Meta, "node", "identity")]);
    (0..300).for_each(|_| commit(&store, &mut model, some_writes(&mut random)));
    store.close().unwrap();
    let (names, mut salvages) = (whole.list().unwrap(), 0);
    for trial in 0..sampled(1_000) {
        let (folder, name) = (whole.after_kill(), &names[below(&mut random, names.len())]);
        folder.damage(name, |bytes| damage_somewhere(bytes, &mut random));
        let is_noticed = open(&folder.after_kill()).is_err();
        // It must also work while the loss cannot be recorded.
        folder.volume().room = (trial % 2 == 0).then_some(0);
        let store = SegmentStore::simulated(Arc::new(folder.clone()), true, None).unwrap();
        let mut found = contents(&store);
        folder.volume().room = None;
        store.erase_removed().unwrap();
        assert!(contents(&open(&folder.after_power_cut(&mut random)).unwrap()) == found, "trial {trial}");
        let is_marked = found.remove(&(Table::Meta, SALVAGED_KEY.into())).is_some();
        for document in 0..12 {
            let Write { table, key, .. } = record(document, None);
            let [first, end] = [0, 1 << 16].map(|order| (Table::Changes, change(document, order, None).key));
            let last_change = |rows: &Model| {
                rows.range(&first..&end).map(|(key, _)| key.clone()).rfind(|(_, key)| key.len() == first.1.len())
            };
            if !found.contains_key(&(table, key)) {
                assert_eq!(last_change(&found), last_change(&model), "trial {trial}: a shorter log");
            }
        }
        found.retain(|key, value| !value.is_empty() || key.0 != Table::Changes || model.get(key) == Some(value));
        assert!(found.iter().all(|(key, value)| model.get(key) == Some(value)), "trial {trial}: an older row");
        let lost: Vec<_> = model.keys().filter(|key| !found.contains_key(key)).collect();
        let is_cache = |(table, key): &&(Table, Bytes)| Group::from_key(*table, key).1 == VALUE;
        assert_eq!(is_marked, !lost.iter().all(is_cache), "trial {trial}");
        assert!(lost.is_empty() || (is_noticed && name.ends_with(".data")), "trial {trial}");
        assert!(found.contains_key(&(Table::Meta, NODE_KEY.into())), "trial {trial}");
        salvages += usize::from(is_marked);
    }
    assert!(salvages > sampled(100), "{salvages}");
}

/// Flips a bit of the first `text` in the data files.
fn flip(folder: &MemoryFolder, text: &[u8]) -> String {
    let find = |bytes: &[u8]| bytes.windows(text.len()).position(|found| found == text);
    let mut files = folder.contents().into_iter().filter(|(name, _)| name.ends_with(".data"));
    let (name, at) = files.find_map(|(name, bytes)| Some((name, find(&bytes)?))).unwrap();
    folder.damage(&name, |bytes| bytes[at] ^= 1);
    name
}

fn meta_keys(store: &SegmentStore) -> String {
    let keys = contents(store).into_keys().map(|(_, key)| String::from_utf8_lossy(&key).into_owned());
    keys.collect::<Vec<_>>().join(" ")
}

#[test]
fn damage_before_a_checkpoint_costs_that_commit_and_is_not_taken_for_a_torn_write() {
    let folder = MemoryFolder::default();
    let store = open_idle(&folder);
    for key in ["a", "b", "c"] {
        store.commit(&[&[put(Table::Meta, key, &format!("this is {key}"))]]).unwrap();
    }
    let (torn, damaged) = (folder.after_kill(), folder.after_kill());
    flip(&torn, b"this is c");
    assert_eq!(meta_keys(&open(&torn).unwrap()), "a b");
    flip(&damaged, b"this is b");
    assert!(matches!(open(&damaged), Err(StorageError::Corrupt(_))));
    drop(SegmentStore::simulated(Arc::new(damaged.clone()), true, None).unwrap());
    assert_eq!(meta_keys(&open(&damaged).unwrap()), "a c driver/salvaged lost");
    assert!(
        matches!(flip(&folder, b"this is b"), name if store.log.checkpoint().unwrap_err().to_string().contains(&name))
    );
    assert!(store.damage().is_some());
}

#[test]
fn a_last_commit_that_a_checkpoint_has_found_damaged_is_not_taken_for_a_torn_write() {
    let folder = MemoryFolder::default();
    let store = open_idle(&folder);
    ["overwritten", "the latest"]
        .into_iter()
        .for_each(|value| store.commit(&[&[put(Table::Meta, "a", value)]]).unwrap());
    flip(&folder, b"the latest");
    assert!(matches!(store.log.checkpoint(), Err(StorageError::Corrupt(_))));
    assert!(matches!(open(&folder.after_kill()), Err(StorageError::Corrupt(_))));
}

#[test]
fn an_outdated_manifest_is_refused_and_nothing_is_deleted() {
    let folder = MemoryFolder::default();
    let store = open(&folder).unwrap();
    let outdated = folder.contents();
    store.commit(&[&[put(Table::Meta, "a", "1")]]).unwrap();
    outdated.into_iter().for_each(|(name, old)| folder.damage(&name, |bytes| *bytes = old));
    let before = folder.contents();
    assert!(matches!(open(&folder), Err(StorageError::Corrupt(why)) if why.contains("newer than the manifest")));
    assert!(folder.contents() == before);
}

#[test]
fn a_damaged_change_is_skipped_and_reported_and_the_scrub_removes_it() {
    let (folder, mut model) = (MemoryFolder::default(), Model::new());
    let store = open_idle(&folder);
    let lost = change(1, 0, Some("this is a change".into()));
    let text = |text: &'static str| Some(Bytes::from(text));
    commit(&store, &mut model, [lost.clone(), record(1, text("a name")), put(Table::Meta, "node", "identity")]);
    store.log.checkpoint().unwrap();
    flip(&folder, b"this is a change");
    model.remove(&(lost.table, lost.key.clone()));
    assert!(contents(&store) == model);
    assert_eq!(store.take_damaged(), [(lost.table, lost.key.clone())]);
    flip(&folder, b"identity");
    folder.damage(COPY_NAMES[0], |bytes| bytes[20] ^= 1);
    let mut scrub = Scrub::begin(&store.log).unwrap();
    while scrub.step(&store.log).unwrap() {}
    assert!(scrub.has_found_damage && store.take_damaged().contains(&(lost.table, lost.key)));
    folder.damage(COPY_NAMES[1], |bytes| bytes[20] ^= 1);
    model.insert((Table::Meta, SALVAGED_KEY.into()), Bytes::from_static(&[1]));
    assert!(contents(&store) == model && contents(&open(&folder.after_kill()).unwrap()) == model);
}

#[test]
fn a_change_that_an_open_store_loses_with_its_record_stays_as_an_empty_row() {
    let (folder, mut model) = (MemoryFolder::default(), Model::new());
    let store = open_idle(&folder);
    let text = |text: &'static str| Some(Bytes::from(text));
    commit(&store, &mut model, [change(1, 0, text("the first change"))]);
    store.commit(&[&[change(1, 1, text("the last change"))]]).unwrap();
    store.commit(&[&[record(1, text("the record"))]]).unwrap();
    store.log.checkpoint().unwrap();
    flip(&folder, b"the last change");
    flip(&folder, b"the record");
    // A step of a scrub may reach only the change.
    let last = store.log.index().runs(&Group::Document(place(1)), &(FIRST_CHANGE + 1..u32::MAX)).collect::<Vec<_>>();
    store.log.discard(&last).unwrap();
    apply(&mut model, &[change(1, 1, text("")), crate::storage::salvage_flag(true)]);
    assert!(contents(&open(&folder.after_kill()).unwrap()) == model);
}

#[test]
fn a_disk_that_has_refused_a_commit_takes_no_smaller_one_until_it_has_room() {
    let folder = MemoryFolder::default();
    let store = open_idle(&folder);
    let write = |room| {
        folder.volume().room = room;
        store.commit(&[&[put(Table::Meta, "a", "1")]])
    };
    write(None).unwrap();
    write(Some(1)).expect("a small commit is one write");
    assert!(matches!((write(Some(0)), write(Some(1))), (Err(StorageError::Full), Err(StorageError::Full))));
    write(None).unwrap();
}

#[test]
fn a_data_file_that_is_deleted_under_an_open_store_is_written_again() {
    let (folder, mut model) = (MemoryFolder::default(), Model::new());
    let store = open(&folder).unwrap();
    commit(&store, &mut model, [put(Table::Meta, "before", "1")]);
    folder.remove(&store.log.segments()[0].id.data_name()).unwrap();
    (0..12).for_each(|key| commit(&store, &mut model, [put(Table::Meta, &key.to_string(), "2")]));
    assert_eq!(contents(&open(&folder.after_kill()).unwrap()), model);
}

#[test]
fn short_runs_do_not_pile_up_segments() {
    let (folder, mut model) = (MemoryFolder::default(), Model::new());
    for run in 0..200 {
        let store = open(&folder).unwrap();
        (0..6).for_each(|_| commit(&store, &mut model, [put(Table::Meta, "runs", &run.to_string())]));
        assert!(store.log.segments().len() < 80 && contents(&store) == model, "run {run}");
    }
}

#[test]
fn a_backup_sees_a_damaged_record_that_nothing_has_noticed() {
    let folder = MemoryFolder::default();
    let store = open_idle(&folder);
    let lost = record(1, Some("the record".into()));
    store.commit(&[std::slice::from_ref(&lost)]).unwrap();
    flip(&folder, b"the record");
    let query = Query { table: Table::Documents, start: Bytes::new(), end: Bytes::new(), bytes_max: 1 };
    assert_eq!(store.snapshot().unwrap().scan(&query).unwrap().entries, [(lost.key, Bytes::new())]);
    assert_eq!(store.scan(&query).unwrap().entries, []);
}

#[test]
fn a_snapshot_outlasts_compaction_and_there_are_few() {
    let (mut random, folder, mut model) = (random(2), MemoryFolder::default(), Model::new());
    let store = open(&folder).unwrap();
    (0..100).for_each(|_| commit(&store, &mut model, some_writes(&mut random)));
    let (snapshot, then) = (store.snapshot().unwrap(), model.clone());
    (0..100).for_each(|_| commit(&store, &mut model, some_writes(&mut random)));
    store.erase_removed().unwrap();
    for _ in 0..100 {
        let query = some_query(&then, &mut random);
        assert!(snapshot.scan(&query).unwrap() == expected_scan(&then, &query));
    }
    let others: Vec<_> = (0..8).map_while(|_| store.snapshot().ok()).collect();
    assert_eq!(others.len(), SNAPSHOTS_MAX - 1);
    drop(others);
    store.snapshot().unwrap();
    store.close().unwrap();
    assert!(matches!(snapshot.scan(&some_query(&then, &mut random)), Err(StorageError::Closed)));
}

/// As large as a document of 185 bytes makes them.
fn document(number: u64, order: u64) -> [Write; 3] {
    let mut text = [0; 290];
    blake3::Hasher::new().update(&[number, order].map(u64::to_le_bytes).concat()).finalize_xof().fill(&mut text);
    let part = |start: usize, end: usize| Some(Bytes::copy_from_slice(&text[start..end]));
    [change(number, order, part(0, 290)), record(number, part(0, 62)), value(number, part(100, 280))]
}

#[test]
fn the_values_of_neighbours_share_a_read() {
    let folder = MemoryFolder::default();
    let store = open_idle(&folder);
    for batch in 0..10 {
        let writes: Vec<Write> = (0..100).flat_map(|number| document(100 * batch + number, 0)).collect();
        store.commit(&[&writes]).unwrap();
    }

    let values_and_reads = |numbers: Vec<u64>, bytes_max| {
        let reads = folder.volume().reads;
        let places: Vec<Place> = numbers.iter().copied().map(place).collect();
        let lookups = look_up_values(&store, &places, bytes_max);
        for (number, lookup) in numbers.into_iter().zip(&lookups) {
            let [_, record, value] = document(number, 0).map(|write| write.value.unwrap());
            assert_eq!(*lookup, ValueLookup::Found { record, value });
        }
        (lookups.len(), folder.volume().reads - reads)
    };
    assert_eq!(values_and_reads((100..200).collect(), usize::MAX), (100, 1));
    assert_eq!(values_and_reads(vec![900, 0, 500], usize::MAX), (3, 3));
    assert_eq!(values_and_reads(vec![900, 0, 500], 1), (1, 1));

    let (values, reads) = values_and_reads((0..1_000).collect(), usize::MAX);
    assert!((500..700).contains(&values) && reads < 30, "{values} values in {reads} reads");
}

#[test]
fn a_commit_is_one_sync_and_a_document_is_one_read_and_one_run() {
    let folder = MemoryFolder::default();
    let store = open_idle(&folder);
    store.commit(&[&document(0, 0)]).unwrap();
    let before = folder.volume().clone();
    for batch in 0..100 {
        let writes: Vec<Write> = (1..=16).flat_map(|number| document(16 * batch + number, 0)).collect();
        store.commit(&[&writes]).unwrap();
    }
    assert_eq!(folder.volume().syncs - before.syncs, 100);
    store.log.checkpoint().unwrap();
    let Volume { written_bytes, syncs, reads, .. } = *folder.volume();
    assert!(
        written_bytes - before.written_bytes < 1_600 * 500 && syncs < before.syncs + 105,
        "{written_bytes}, {syncs}"
    );
    assert!(matches!(store.look_up_value(&place(7), false), ValueLookup::Found { .. }));
    assert_eq!(folder.volume().reads - reads, 1);
    (0..3).for_each(|order| store.commit(&[&document(7, order)]).unwrap());
    store.erase_removed().unwrap();
    assert_eq!(store.log.index().runs_where(|_| true).count(), 1_601);
}

#[test]
fn removals_of_absent_rows_write_nothing() {
    let folder = MemoryFolder::default();
    let store = open_idle(&folder);
    store.commit(&[&document(0, 0)]).unwrap();
    let syncs = folder.volume().syncs;
    store.commit(&[&[value(1, None), change(0, 1, None)], &[]]).unwrap();
    assert_eq!(folder.volume().syncs, syncs);
}

#[test]
fn random_edits_cost_a_bounded_multiple_of_their_bytes_and_space_stays_bounded() {
    let (mut random, folder) = (random(3), MemoryFolder::default());
    let store = open(&folder).unwrap();
    store.commit(&[&Vec::from_iter((0..400).flat_map(|number| document(number, 0)))]).unwrap();
    let (imported_bytes, mut largest_bytes) = (folder.size_bytes(), 0);
    for _ in 0..1_000 {
        store.commit(&[&Vec::from_iter((0..6).flat_map(|_| document(random.below(400), 0)))]).unwrap();
        largest_bytes = largest_bytes.max(store.size_bytes());
    }
    assert!(folder.volume().written_bytes < 6_000 * 1_500, "{}", folder.volume().written_bytes);
    assert!(largest_bytes < 3 * imported_bytes as u64, "{largest_bytes} for {imported_bytes}");
}

#[test]
fn removed_rows_leave_the_files_while_commits_trickle_in() {
    let folder = MemoryFolder::default();
    let store = open(&folder).unwrap();
    let rows = |numbers: std::ops::Range<u64>| Vec::from_iter(numbers.flat_map(|number| document(number, 0)));
    let trickle = |commits| (0..commits).for_each(|_| store.commit(&[&[put(Table::Meta, "round", "1")]]).unwrap());
    store.commit(&[&rows(0..2_000)]).unwrap();
    trickle(8);
    let (full_bytes, removed) = (folder.size_bytes(), rows(0..400));
    store.commit(&[&Vec::from_iter(removed.iter().map(|write| Write { value: None, ..write.clone() }))]).unwrap();
    trickle(500);
    assert!(folder.size_bytes() < full_bytes * 9 / 10, "{} of {full_bytes}", folder.size_bytes());
    let files = folder.contents();
    let pieces: BTreeSet<&[u8]> = files.values().flat_map(|bytes| bytes.windows(16)).collect();
    assert!(removed.iter().flat_map(|write| &write.value).all(|value| !pieces.contains(&value[..16])));
}

#[test]
fn a_long_history_is_packed_once() {
    let (folder, mut model) = (MemoryFolder::default(), Model::new());
    let store = open_idle(&folder);
    let counted = |order: u64| change(1, order, Some(format!("{order:0>120}").into()));
    commit(&store, &mut model, (0..5_000).map(counted));
    store.erase_removed().unwrap();
    let (size_bytes, runs) = (store.size_bytes(), store.log.index().runs_where(|_| true).count());
    assert!(size_bytes < 5_000 * 120 / 4 && runs <= 20, "{size_bytes} bytes in {runs} runs");
    let packs = || {
        let (index, mut cells) = (store.log.index().clone(), Vec::new());
        for run in index.runs_where(|_| true) {
            let segment = index.segment(run.extent.segment);
            let bytes = segment.read(run.extent).unwrap();
            entry::Entry::parse(&bytes, segment.entry_seed(run.extent.offset))
                .unwrap()
                .read_cells(&run.rows, &mut cells);
        }
        Vec::from_iter(cells.iter().map(entry::Cell::rows).filter(|rows| rows.len() > 1))
    };
    let before = packs();
    commit(&store, &mut model, (5_000..5_020).map(counted));
    store.erase_removed().unwrap();
    assert!(packs() == before && before.len() == 20 && contents(&store) == model);
}

#[test]
fn readers_beside_commits_and_compactions_see_whole_commits() {
    let folder = MemoryFolder::default();
    let store = open(&folder).unwrap();
    let round =
        |round: u32| Vec::from_iter((0..20).map(|number| record(number, Some(format!("{round:0>100}").into()))));
    store.commit(&[&round(0)]).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (1..400).for_each(|number| store.commit(&[&round(number)]).unwrap()));
        let eraser = scope.spawn(|| (0..30).for_each(|_| store.erase_removed().unwrap()));
        let mut last = Bytes::new();
        while !writer.is_finished() || !eraser.is_finished() {
            let found = Vec::from_iter(contents(&store).into_values());
            assert!(found.len() == 20 && found.iter().all(|value| *value == found[0]) && found[0] >= last);
            last = found[0].clone();
        }
    });
    let mut model = Model::new();
    apply(&mut model, &round(399));
    assert!(contents(&open(&folder.after_kill()).unwrap()) == model);
}

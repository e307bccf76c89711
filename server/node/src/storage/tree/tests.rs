//! Tests of checksums, salvage and packs, against a model.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use ::redb::backends::InMemoryBackend;
use ::redb::{ReadableDatabase, StorageBackend};
use bytes::Bytes;
use knot_engine::{Random, Seed};

use super::tables::{Layout, read_format};
use super::*;
use crate::storage::testing::{Model, all, commit, contents, put};
use crate::storage::{
    ACCEPT_LOSS_NAME, DowngradeError, Folder, NODE_KEY, Query, SALVAGED_KEY, Write, downgrade_to, pack,
};

/// Written by the last release with format 2. One of its documents has 800 changes.
const FIXTURE_V2: &[u8] = include_bytes!("../../../fixtures/format-2.redb.lz4");
const PAGE_BYTES: usize = 4 << 10;

fn change(document: u8, order: u64, value: Option<Bytes>) -> Write {
    Write { table: Table::Changes, key: [&[document; 24][..], &order.to_be_bytes()[4..]].concat().into(), value }
}

/// A value that no other write has, or a removal.
fn some_value(random: &mut Random) -> Option<Bytes> {
    let repeats = if random.below(100) == 0 { 600 } else { 1 + usize::try_from(random.below(20)).unwrap() };
    (random.below(4) > 0).then(|| random.below(u64::MAX).to_le_bytes().repeat(repeats).into())
}

fn some_write(random: &mut Random, keys: u64) -> Write {
    let table = Table::ALL[usize::try_from(random.below(3)).unwrap()];
    Write { table, key: format!("{:05}", random.below(keys)).into(), value: some_value(random) }
}

fn file_of(bytes: &[u8]) -> Arc<InMemoryBackend> {
    let file = InMemoryBackend::new();
    file.set_len(bytes.len() as u64).unwrap();
    file.write(0, bytes).unwrap();
    Arc::new(file)
}

fn bytes_of(file: &InMemoryBackend) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
    file.read(0, &mut bytes).unwrap();
    bytes
}

fn finish_pass(store: &RedbStorage) -> Result<(), StorageError> {
    while store.advance_scrub()? {}
    Ok(())
}

fn folder_of_format_2() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(FILE_NAME), lz4_flex::block::decompress_size_prepended(FIXTURE_V2).unwrap()).unwrap();
    dir
}

/// Flips a bit wherever the data file has `text`.
fn flip(dir: &Path, text: &[u8]) {
    let path = dir.join(FILE_NAME);
    let (bytes, file) = (fs::read(&path).unwrap(), fs::File::options().write(true).open(&path).unwrap());
    for (offset, _) in bytes.windows(text.len()).enumerate().filter(|(_, found)| *found == text) {
        file.write_all_at(&[text[0] ^ 1], offset as u64).unwrap();
    }
}

#[test]
fn damage_to_any_page_costs_at_most_its_own_records_and_revives_none() {
    let mut random = Random::new(&Seed::from([1; 32]), "pages");
    let (file, mut model) = (file_of(&[]), Model::new());
    let store = RedbStorage::on_backend(file.clone(), false).unwrap();
    commit(&store, &mut model, [put(Table::Meta, "node", "identity")]);
    let mut earlier = Vec::new();
    for writes in [600, 200, 200, 10, 10] {
        earlier = bytes_of(&file);
        commit(&store, &mut model, (0..writes).map(|_| some_write(&mut random, 200)));
    }
    let (whole, journal_key) = (bytes_of(&file), store.state().unwrap().journal_key);
    earlier.resize(whole.len(), 0);
    let mut salvages = 0;
    for (number, page) in whole.chunks(PAGE_BYTES).enumerate() {
        let mut flipped = page.to_vec();
        flipped[usize::try_from(random.below(1_024)).unwrap()] ^= 1 << random.below(8);
        // A lost write of the header is a lost commit, which only the journal can reveal.
        let lost_write = if number == 0 { page } else { &earlier[number * PAGE_BYTES..][..PAGE_BYTES] };
        for damaged in [&flipped, &[0; PAGE_BYTES][..], lost_write].into_iter().filter(|damaged| *damaged != page) {
            let file = file_of(&whole);
            file.write((number * PAGE_BYTES) as u64, damaged).unwrap();
            if salvage::inspect(&*file).is_ok() {
                continue;
            }
            salvages += 1;
            let copy = file_of(&[]);
            salvage(&*file, copy.clone(), true).unwrap();
            let salvaged = RedbStorage::on_backend(copy, false).unwrap();
            let mut found = contents(&salvaged);
            assert!(found.remove(&(Table::Meta, SALVAGED_KEY.into())).is_some());
            assert!(found.iter().all(|(key, value)| model.get(key) == Some(value)), "page {number}: a stale row");
            assert!(found.contains_key(&(Table::Meta, NODE_KEY.into())), "page {number}");
            assert_eq!(salvaged.state().unwrap().journal_key, journal_key);
            // A large value begins in the page before.
            let near = &whole[number.saturating_sub(1) * PAGE_BYTES..(number + 1) * PAGE_BYTES];
            for (key, value) in model.iter().filter(|(key, _)| !found.contains_key(key)) {
                assert!(near.windows(8).any(|bytes| *bytes == value[..8]), "page {number} cost {key:?}");
            }
        }
    }
    assert!(salvages > 50, "{salvages}");
}

#[test]
fn the_scrub_restores_a_damaged_value_from_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let store = RedbStorage::open(dir.path()).unwrap();
    store.commit(&[&[put(Table::Documents, "a", "first"), put(Table::Documents, "b", "second")]]).unwrap();
    assert_eq!(all(&store, Table::Documents), "a=first b=second");
    flip(dir.path(), b"first");
    store.begin_scrub();
    finish_pass(&store).unwrap();
    assert_eq!((all(&store, Table::Documents), store.take_damaged()), ("a=first b=second".into(), Vec::new()));
    salvage::inspect(&*file_of(&fs::read(dir.path().join(FILE_NAME)).unwrap())).unwrap();
}

#[test]
fn a_damaged_key_ends_the_store_and_the_next_open_salvages_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let store = RedbStorage::open(dir.path()).unwrap();
    store.commit(&[&[put(Table::Documents, "first", "1"), put(Table::Documents, "second", "2")]]).unwrap();
    flip(dir.path(), b"first");
    store.begin_scrub();
    assert!(matches!(finish_pass(&store), Err(StorageError::Corrupt(_))));
    assert!(matches!(store.commit(&[]), Err(StorageError::Corrupt(_))));
    drop(store);
    assert_eq!(all(&RedbStorage::open(dir.path()).unwrap(), Table::Documents), "second=2");
    assert!(dir.path().join("knot.redb.damaged-1").exists());
}

/// Commits `writes`, flips the lowest bit at each `text` in a page that also has `near`, and reopens without a cache.
fn damaged_while_open(writes: &[Write], text: &[u8], near: &[u8]) -> ::redb::Database {
    let file = file_of(&[]);
    RedbStorage::on_backend(file.clone(), false).unwrap().commit(&[writes]).unwrap();
    let uncached = backend::WatchedFile::new(file.clone());
    let database = ::redb::Builder::new().set_cache_size(0).create_with_backend(uncached).unwrap();
    for (number, page) in bytes_of(&file).chunks(PAGE_BYTES).enumerate() {
        let find = |text: &[u8]| page.windows(text.len()).position(|found| found == text);
        if let Some(offset) = find(near).and(find(text)) {
            file.write((number * PAGE_BYTES + offset) as u64, &[text[0] ^ 1]).unwrap();
        }
    }
    database
}

#[test]
fn a_key_that_damage_moves_out_of_the_range_fails_the_scan() {
    let database = damaged_while_open(&[put(Table::Meta, "first", "1")], b"first", b"first");
    let query = Query { table: Table::Meta, start: "f".into(), end: "g".into(), bytes_max: 100 };
    let scanned = Layout::Checked.scan(&database.begin_read().unwrap(), &query, |_, _| true);
    assert!(matches!(scanned, Err(::redb::Error::Corrupted(_))), "{scanned:?}");
}

#[test]
fn a_damaged_identity_is_restored_from_its_spare() {
    let writes = [put(Table::Meta, "node", "identity"), put(Table::Meta, "other", "unspared")];
    let database = damaged_while_open(&writes, b"identity", b"unspared");
    let query = Query { table: Table::Meta, start: Bytes::new(), end: Bytes::new(), bytes_max: 100 };
    let damaged = || Layout::Checked.scan(&database.begin_read().unwrap(), &query, |_, _| true).unwrap().len();
    assert_eq!(damaged(), 1);
    let mut update = tables::Update::begin(&database, Layout::Checked).unwrap();
    update.repair(Table::Meta, NODE_KEY).unwrap();
    assert_eq!((update.commit().unwrap(), damaged()), (Vec::new(), 0));
}

#[test]
fn a_salvaged_document_without_its_record_and_last_change_does_not_look_complete() {
    let dir = tempfile::tempdir().unwrap();
    let text = |text: &'static str| Some(Bytes::from(text));
    let record = |document, value| Write { table: Table::Documents, key: vec![document; 24].into(), value };
    let (store, mut model) = (RedbStorage::open(dir.path()).unwrap(), Model::new());
    commit(&store, &mut model, [change(1, 0, text("kept")), change(2, 0, text("kept")), record(2, text("kept"))]);
    store.commit(&[&[change(1, 1, text("spoilt")), change(2, 1, text("spoilt")), record(1, text("spoilt"))]]).unwrap();
    drop(store);
    flip(dir.path(), b"spoilt");
    crate::storage::testing::apply(&mut model, &[change(1, 1, text("")), crate::storage::salvage_flag(true)]);
    assert!(contents(&RedbStorage::open(dir.path()).unwrap()) == model);
}

#[test]
fn packs_are_invisible_to_scans_overwrites_and_deletes() {
    let mut random = Random::new(&Seed::from([2; 32]), "packs");
    let (store, mut model) = (RedbStorage::on_backend(file_of(&[]), false).unwrap(), Model::new());
    for round in 0..40_u64 {
        let end = 50 * (round + 1);
        let document = u8::from(round % 5 == 0);
        commit(&store, &mut model, (end - 50..end).map(|order| change(document, order, some_value(&mut random))));
        commit(&store, &mut model, (0..3).map(|_| change(0, random.below(end), some_value(&mut random))));
        if round == 30 {
            let base = change(0, 300, Some(vec![7; pack::PACK_BYTES_MAX].into()));
            commit(&store, &mut model, (0..300).map(|order| change(0, order, None)).chain([base]));
        }
        let first = random.below(end);
        let [start, end] = [first, first + random.below(400)].map(|order| change(0, order, None).key);
        let rows = model.range((Table::Changes, start.clone())..(Table::Changes, end.clone()));
        let rows: Vec<_> = rows.map(|((_, key), value)| (key.clone(), value.clone())).collect();
        let scan = store.scan(&Query { table: Table::Changes, start, end, bytes_max: 20_000 }).unwrap();
        assert!(rows.starts_with(&scan.entries) && scan.complete == (rows == scan.entries), "round {round}");
    }
    assert!(contents(&store) == model);
}

#[test]
fn a_damaged_file_of_format_2_keeps_its_intact_pages() {
    let dir = folder_of_format_2();
    let model = contents(&RedbStorage::open(dir.path()).unwrap());
    flip(dir.path(), b"Perth");
    let mut found = contents(&RedbStorage::open(dir.path()).unwrap());
    assert!(found.remove(&(Table::Meta, SALVAGED_KEY.into())).is_some());
    assert!(found.iter().all(|(key, value)| model.get(key) == Some(value)));
    assert!((1..40).contains(&(model.len() - found.len())));
}

#[test]
fn trimming_ends_the_rollback_even_before_the_conversion() {
    let dir = folder_of_format_2();
    let store = TreeStore::open_for(&TreeFiles::new(Arc::new(Folder::claim(dir.path()).unwrap())), false).unwrap();
    store.commit(&[&[put(Table::Meta, "trimmed", "")]]).unwrap();
    drop(store);
    let format = read_format(&::redb::Database::open(dir.path().join(FILE_NAME)).unwrap()).unwrap();
    assert_eq!(format, Some(FORMAT_CHECKED));
    assert!(matches!(downgrade_to(dir.path(), 2), Err(DowngradeError::Trimmed)));
}

#[test]
fn records_are_not_salvaged_without_a_journal_that_may_overwrite_them() {
    let dir = tempfile::tempdir().unwrap();
    RedbStorage::open(dir.path()).unwrap().commit(&[&[put(Table::Documents, "a", "1")]]).unwrap();
    let journal_key = RedbStorage::open(dir.path()).unwrap().state().unwrap().journal_key;
    flip(dir.path(), &journal_key);
    assert!(matches!(RedbStorage::open(dir.path()), Err(StorageError::Corrupt(_))));
    fs::write(dir.path().join(ACCEPT_LOSS_NAME), "").unwrap();
    assert_eq!(all(&RedbStorage::open(dir.path()).unwrap(), Table::Documents), "a=1");
}

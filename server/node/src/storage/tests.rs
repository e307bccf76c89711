//! A server's store in a real folder: the changes of format, and the states that a kill can leave.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::{Random, Seed};

use super::layout::NewSegments;
use super::migration::{Migration, Switch};
use super::names::{NEW_FILE_NAME, NEW_SEGMENTS_NAME};
use super::testing::{Model, all, commit, contents, put};
use super::tree::{TreeFiles, TreeStore};
use super::*;

/// Written by the last release with format 2. One of its documents has 800 changes.
const FIXTURE_V2: &[u8] = include_bytes!("../../fixtures/format-2.redb.lz4");

fn names(dir: &Path) -> String {
    let mut names =
        Vec::from_iter(fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names.join(" ")
}

fn copy_of(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    assert!(std::process::Command::new("cp").arg("-R").arg(dir.join(".")).arg(copy.path()).status().unwrap().success());
    copy
}

/// Opens the folder, and finishes its conversion.
fn converted(dir: &Path) -> JournaledStorage {
    let store = JournaledStorage::open(dir).unwrap();
    store.erase_removed().unwrap();
    assert!(store.keeps_values());
    store
}

fn closed_store_with_one_row() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = JournaledStorage::open(dir.path()).unwrap();
    store.commit(&[&[put(Table::Meta, "a", "the value")]]).unwrap();
    store.close().unwrap();
    dir
}

fn some_writes(random: &mut Random, count: usize) -> Vec<Write> {
    let mut write = || {
        let place = [random.below(200).to_le_bytes()[0]; 24];
        let value = (random.below(5) > 0).then(|| Bytes::from(random.below(u64::MAX).to_le_bytes().repeat(60)));
        match random.below(6) {
            0 => Write { table: Table::Meta, key: [b"marks/", &place[..]].concat().into(), value },
            1 => Write { table: Table::Documents, key: place.to_vec().into(), value },
            _ => Write {
                table: Table::Changes,
                key: [&place[..], &random.below(40).to_be_bytes()[4..]].concat().into(),
                value,
            },
        }
    };
    (0..count).map(|_| write()).collect()
}

#[test]
fn a_migration_keeps_concurrent_commits_and_can_be_killed_at_every_step() {
    let (dir, mut model) = (tempfile::tempdir().unwrap(), Model::new());
    let (mut random, folder) =
        (Random::new(&Seed::from([1; 32]), "migration"), Arc::new(Folder::claim(dir.path()).unwrap()));
    let tree = Arc::new(TreeStore::open_for(&TreeFiles::new(folder.clone()), false).unwrap());
    commit(&*tree, &mut model, some_writes(&mut random, 9_000));
    let switch = Switch::new(tree.clone());
    let (mut migration, mut steps) = (Migration::new(switch.clone(), folder, tree), 0);
    loop {
        let is_running = migration.step().unwrap();
        // Large enough to bypass the journal, so that no checkpoint runs while the folder is copied.
        let writes = some_writes(&mut random, 800);
        switch.commit(&[&writes]).unwrap();
        testing::apply(&mut model, &writes);
        assert!(contents(&converted(copy_of(dir.path()).path())) == model, "step {steps}");
        steps += 1;
        if !is_running {
            break;
        }
    }
    assert!(steps > 4 && switch.current().keeps_values() && contents(&*switch.current()) == model);
    assert_eq!(names(dir.path()), "knot.lock knot.redb segments");
}

#[test]
fn format_2_is_converted_packed_and_converted_back() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(FILE_NAME), lz4_flex::block::decompress_size_prepended(FIXTURE_V2).unwrap()).unwrap();
    let mut model = contents(&RedbStorage::open(dir.path()).unwrap());
    let store = converted(dir.path());
    let plain_bytes: usize = model.iter().map(|((_, key), value)| key.len() + value.len()).sum();
    assert!(contents(&store) == model && 2 * store.size_bytes() < plain_bytes as u64);
    store.commit(&[&[put(Table::Meta, "value/of a document", "{}")]]).unwrap();
    drop(store);
    assert!(matches!(RedbStorage::open(dir.path()), Err(StorageError::Version { found: 4, .. })));
    for format in [3, 2] {
        downgrade_to(dir.path(), format).unwrap();
        assert_eq!(
            (names(dir.path()), tree::stored_format(dir.path()).unwrap()),
            ("knot.lock knot.redb".into(), Some(format))
        );
        model.retain(|(_, key), _| format == 3 || !key.starts_with(b"snapshot/"));
        assert!(
            contents(&RedbStorage::open(dir.path()).unwrap()) == model && contents(&converted(dir.path())) == model
        );
    }
}

#[test]
fn only_format_3_takes_trimmed_data_and_a_refusal_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    converted(dir.path()).commit(&[&[put(Table::Meta, "trimmed", "1")]]).unwrap();
    assert!(matches!(downgrade_to(dir.path(), 2), Err(DowngradeError::Trimmed)));
    assert!(matches!(downgrade_to(dir.path(), 4), Err(DowngradeError::Format(4))));
    assert_eq!(names(dir.path()), "knot.lock knot.redb segments");
    downgrade_to(dir.path(), 3).unwrap();
    assert_eq!(all(&RedbStorage::open(dir.path()).unwrap(), Table::Meta), "trimmed=1");
}

#[test]
fn a_kill_between_the_two_renames_loses_nothing() {
    let dir = closed_store_with_one_row();
    fs::rename(dir.path().join(SEGMENTS_NAME), dir.path().join(NEW_SEGMENTS_NAME)).unwrap();
    for leftover in [NEW_FILE_NAME, JOURNAL_NAME] {
        fs::write(dir.path().join(leftover), "left over").unwrap();
    }
    assert_eq!(check_folder(dir.path()).unwrap(), FolderState::Verified);
    assert_eq!(all(&JournaledStorage::open(dir.path()).unwrap(), Table::Meta), "a=the value");
    assert_eq!(names(dir.path()), "knot.lock knot.redb segments");
}

#[test]
fn an_unfinished_copy_is_never_taken_for_the_data() {
    let dir = tempfile::tempdir().unwrap();
    let new = NewSegments::create(&Arc::new(Folder::claim(dir.path()).unwrap())).unwrap();
    new.fill(&[&[put(Table::Meta, "a", "1")]]).unwrap();
    let killed = copy_of(dir.path());
    drop(new);
    assert_eq!(names(dir.path()), "knot.lock");
    assert_eq!(all(&JournaledStorage::open(killed.path()).unwrap(), Table::Meta), "");
}

#[test]
fn data_of_two_formats_in_one_folder_is_refused_and_untouched() {
    let (dir, old) = (closed_store_with_one_row(), tempfile::tempdir().unwrap());
    RedbStorage::open(old.path()).unwrap().close().unwrap();
    fs::copy(old.path().join(FILE_NAME), dir.path().join(FILE_NAME)).unwrap();
    fs::write(dir.path().join(ACCEPT_LOSS_NAME), "").unwrap();
    let error =
        JournaledStorage::open_for(&Arc::new(Folder::claim(dir.path()).unwrap()), true).unwrap_err().to_string();
    assert!(error.contains("data of format 3 in knot.redb, and data of format 4 in segments"), "{error}");
    assert_eq!(names(dir.path()), "accept-data-loss knot.lock knot.redb segments");
}

#[test]
fn a_lost_or_damaged_marker_is_restored() {
    let dir = closed_store_with_one_row();
    assert!(fs::metadata(dir.path().join(FILE_NAME)).unwrap().len() < 64 << 10);
    for content in [None, Some("rubbish")] {
        fs::remove_file(dir.path().join(FILE_NAME)).unwrap();
        content.inspect(|content| fs::write(dir.path().join(FILE_NAME), content).unwrap());
        assert_eq!(all(&JournaledStorage::open(dir.path()).unwrap(), Table::Meta), "a=the value");
        assert_eq!(tree::stored_format(dir.path()).unwrap(), Some(FORMAT_VERSION));
    }
    assert_eq!(names(dir.path()), "knot.lock knot.redb knot.redb.damaged-1 segments");
}

#[test]
fn even_a_cluster_member_needs_consent_for_a_lost_file_and_needs_it_once() {
    let data = "segments/0000000001-0000.data";
    for lost in [&[data][..], &[data, "segments/0000000001-0000.keys"], &["segments/manifest-a", "segments/manifest-b"]]
    {
        let dir = closed_store_with_one_row();
        lost.iter().for_each(|name| fs::remove_file(dir.path().join(name)).unwrap());
        let open = || JournaledStorage::open_for(&Arc::new(Folder::claim(dir.path()).unwrap()), true);
        assert!(matches!(check_folder(dir.path()), Err(StorageError::Incomplete { .. })), "{lost:?}");
        assert!(matches!(open(), Err(StorageError::Incomplete { .. })), "{lost:?}");
        fs::write(dir.path().join(ACCEPT_LOSS_NAME), "").unwrap();
        for _ in 0..2 {
            assert_eq!(read_meta(&open().unwrap(), b"a").unwrap().is_some(), !lost.contains(&data), "{lost:?}");
        }
    }
}

#[test]
fn only_the_owner_can_read_the_segments() {
    let dir = closed_store_with_one_row();
    let (segments, mode) =
        (dir.path().join(SEGMENTS_NAME), |path: &Path| fs::metadata(path).unwrap().permissions().mode());
    assert_eq!(mode(&segments) & 0o777, 0o700);
    assert_eq!(names(&segments), "0000000001-0000.data 0000000001-0000.keys manifest-a manifest-b");
    assert!(fs::read_dir(&segments).unwrap().all(|file| mode(&file.unwrap().path()) & 0o777 == 0o600));
}

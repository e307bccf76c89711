//! The laws of damage to any set of files:
//!
//! 1. A current row survives if its data file is untouched.
//! 2. A row that is outdated or was removed is doubtful.
//! 3. If any row is missing or outdated, the store says that it is damaged.
//! 4. What a start has accepted stays as it is, and is not reported again.

use knot_engine::storage::LOST_COMMITS_KEY;
use knot_measure::sampled;

use super::*;

/// Several runs with compactions. The last is killed right after a checkpoint.
fn used_store(random: &mut Random) -> (MemoryFolder, Model) {
    let (mut folder, mut model) = (MemoryFolder::default(), Model::new());
    for _ in 0..4 {
        let store = open(&folder).unwrap();
        commit(&store, &mut model, [put(Table::Meta, "node", "identity")]);
        (0..20 + random.below(40)).for_each(|_| commit(&store, &mut model, some_writes(random)));
        store.log.checkpoint().unwrap();
        folder = folder.after_kill();
    }
    (folder, model)
}

/// Returns the names of the damaged files. A segment's files, or the manifests, often go together.
fn damage_files(folder: &MemoryFolder, random: &mut Random) -> BTreeSet<String> {
    let (names, mut damaged) = (folder.list().unwrap(), BTreeSet::new());
    for _ in 0..=random.below(3) {
        let chosen = &names[below(random, names.len())];
        let stem = if random.below(4) == 0 { chosen } else { &chosen[..chosen.rfind(['.', '-']).unwrap()] };
        damaged.extend(names.iter().filter(|name| name.starts_with(stem)).cloned());
    }
    for name in &damaged {
        match random.below(4) {
            0 => folder.remove(name).unwrap(),
            _ if folder.contents()[name].is_empty() => {}
            _ => folder.damage(name, |bytes| damage_somewhere(bytes, random)),
        }
    }
    folder.sync().unwrap();
    damaged
}

/// An unfinished compaction can have moved the file's rows into a pack, where the test cannot see them.
fn may_be_hit(name: &str, damaged: &BTreeSet<String>) -> bool {
    let is_its_output = |output: &String| {
        let (generation, part) = output.split_once('-').unwrap();
        part.ends_with(".data") && part != "0000.data" && name <= format!("{generation}-0000.data").as_str()
    };
    damaged.contains(name) || damaged.iter().any(is_its_output)
}

/// Each readable row, and whether it is doubtful.
fn rows_of(replayed: &Replayed) -> Vec<((Table, Bytes), Bytes, bool)> {
    let (mut reader, mut rows) = (read::RowReader::new(&replayed.index), Vec::new());
    for run in replayed.index.runs_where(|_| true) {
        let is_doubtful = replayed.losses.is_doubtful(&run.extent);
        rows.extend(reader.read(&run).unwrap().into_iter().map(|(row, it)| (run.group.key(row), it, is_doubtful)));
    }
    rows
}

#[test]
fn damage_to_any_files_costs_only_their_rows_and_leaves_no_older_row_undoubted() {
    let (mut outdated, mut rebuilt, mut spared) = (0, 0, 0);
    for seed in 0..sampled(6) {
        let mut random = random(seed);
        let (whole, model) = used_store(&mut random);
        // A value that is compressed or packed is in no file as it is.
        let files = whole.contents();
        let holders = |value: &Bytes| -> Vec<&String> {
            let has_it = |bytes: &[u8]| bytes.windows(value.len()).any(|found| found == value);
            files.iter().filter(|(name, bytes)| name.ends_with(".data") && has_it(bytes)).map(|it| it.0).collect()
        };
        let places: Vec<_> = model.iter().map(|(key, value)| (key, holders(value))).collect();
        for trial in 0..120 {
            let folder = whole.after_kill();
            let damaged = damage_files(&folder, &mut random);
            let what = format!("seed {seed}, trial {trial}: {damaged:?}");
            let Ok(replayed) = Replayed::read(Arc::new(folder.clone())) else {
                assert!(files.keys().all(|name| damaged.contains(name) || name.ends_with(".keys")), "{what}");
                continue;
            };
            let (rows, mut current) = (rows_of(&replayed), BTreeSet::new());
            for (key, value, is_doubtful) in &rows {
                let is_current = model.get(key) == Some(value);
                assert!(is_current || *is_doubtful, "{what}: an older row of {key:?}");
                current.extend(is_current.then_some(key));
                outdated += usize::from(!is_current);
            }
            for (key, holders) in &places {
                let is_untouched = !holders.is_empty() && holders.iter().all(|name| !may_be_hit(name, &damaged));
                assert!(current.contains(key) || !is_untouched, "{what}: {key:?} is lost");
            }
            let is_same = current.len() == model.len() && rows.len() == model.len();
            assert!(is_same || replayed.damage().is_some(), "{what}: a silent loss");
            rebuilt += usize::from(replayed.losses.manifest.is_some());
            spared += usize::from(!replayed.losses.gaps.is_empty() && rows.iter().all(|(.., it)| !it));
            if replayed.ensure_identity().is_ok() {
                assert_stays_accepted(&folder, &mut random, &what);
            }
        }
    }
    assert!(
        outdated > sampled(100) && rebuilt > sampled(30) && spared > sampled(10),
        "{outdated}, {rebuilt} and {spared}"
    );
}

/// The first start can be cut off at any point.
fn assert_stays_accepted(folder: &MemoryFolder, random: &mut Random, what: &str) {
    let accept = |folder: &MemoryFolder| SegmentStore::simulated(Arc::new(folder.clone()), true, None);
    let is_marked = |rows: &Model| rows.contains_key(&(Table::Meta, LOST_COMMITS_KEY.into()));
    let (cut, store) = (folder.after_kill(), accept(folder).unwrap());
    let found = contents(&store);
    assert!(contents(&open(&folder.after_power_cut(random)).expect(what)) == found, "{what}");
    store.erase_removed().unwrap();
    assert!(contents(&open(&folder.after_power_cut(random)).expect(what)) == found, "{what}");
    cut.volume().fuse = Some(below(random, 25));
    drop(accept(&cut));
    // The cut can add a doubt: it may tear a damaged keys file whose later frames had stood in for damaged data.
    let after_cut = contents(&accept(&cut.after_power_cut(random)).expect(what));
    assert!(is_marked(&after_cut) || !is_marked(&found), "{what}: the doubt is forgotten");
}

#[test]
fn the_loss_of_a_commit_behind_which_there_was_a_checkpoint_is_noticed() {
    let folder = MemoryFolder::default();
    let store = open_idle(&folder);
    store.commit(&[&[put(Table::Meta, "a", "revoked")]]).unwrap();
    let (segment, end) = store.log.segments().pop().map(|it| (it.id, it.end() as usize)).unwrap();
    store.commit(&[&[put(Table::Meta, "a", "the latest")]]).unwrap();
    store.log.checkpoint().unwrap();
    let killed = folder.after_kill();
    killed.damage(&segment.data_name(), |bytes| bytes[end..].fill(0));
    killed.remove(&segment.keys_name()).unwrap();
    assert!(matches!(open(&killed), Err(StorageError::Corrupt(why)) if why.contains(&segment.data_name())));
}

#[test]
fn a_spare_replaces_the_older_row_that_a_lost_commit_uncovers() {
    let folder = MemoryFolder::default();
    for (key, value) in [("node", "of the first cluster"), ("node", "adopted"), ("other", "later")] {
        let store = open(&folder).unwrap();
        store.commit(&[&[put(Table::Meta, key, value)]]).unwrap();
        store.close().unwrap();
    }
    let name = flip(&folder, b"adopted");
    folder.remove(&name.replace("data", "keys")).unwrap();
    let store = SegmentStore::simulated(Arc::new(folder), true, None).unwrap();
    assert_eq!(meta_keys(&store), "driver/salvaged lost node other");
    assert_eq!(contents(&store)[&(Table::Meta, NODE_KEY.into())], "adopted");
}

#[test]
fn a_compaction_deletes_an_older_version_only_once_the_loss_of_the_newer_would_be_noticed() {
    let folder = MemoryFolder::default();
    let store = open_idle(&folder);
    store.commit(&[&[put(Table::Meta, "a", "older")]]).unwrap();
    let mut pass = crate::storage::segments::compaction::Pass::begin(&store.log).unwrap();
    store.commit(&[&[put(Table::Meta, "a", "the latest")]]).unwrap();
    while pass.step(&store.log).unwrap() {}

    let killed = folder.after_kill();
    flip(&killed, b"the latest");
    assert!(matches!(open(&killed), Err(StorageError::Corrupt(_))));
}

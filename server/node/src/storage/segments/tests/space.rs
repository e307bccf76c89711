//! The laws of space:
//!
//! 1. An idle store stops writing, and a restart does not make it begin again.
//! 2. A store that commits have filled takes removals, and then has room again.
//! 3. The files stay near twice the live data, however fast commits arrive.

use super::*;

/// Only the test runs its maintenance.
fn open_unattended(folder: &MemoryFolder) -> SegmentStore {
    drop(open(folder).unwrap());
    let tuning = Tuning {
        time_per_commit: None,
        segment_bytes_min: 8 << 10,
        segment_bytes: 64 << 10,
        ..Tuning::simulated(None)
    };
    SegmentStore::new(Replayed::read(Arc::new(folder.clone())).unwrap(), tuning)
}

/// Runs the maintenance through these seconds, and returns how much it has written.
fn idle(store: &SegmentStore, folder: &MemoryFolder, seconds: std::ops::Range<u64>) -> usize {
    let before = folder.volume().written_bytes;
    for now in seconds.map(Duration::from_secs) {
        while lock(&store.schedule).step(&store.log, now) == NextStep::InTurn {}
    }
    folder.volume().written_bytes - before
}

fn noise(number: u64, round: u64, bytes: usize) -> Write {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().update(&[number, round].map(u64::to_le_bytes).concat()).finalize_xof().fill(&mut noise);
    change(number, 0, Some(noise.into()))
}

#[test]
fn an_idle_store_stops_writing() {
    for (bytes, count) in [(300, 12_000), (5_000, 1_000), (40_000, 150)] {
        let folder = MemoryFolder::default();
        let store = open_unattended(&folder);
        let rows = Vec::from_iter((0..count).map(|number| noise(number, 0, bytes)));
        rows.chunks(1 + 20_000 / bytes).for_each(|rows| store.commit(&[rows]).unwrap());
        store.commit(&[&Vec::from_iter((0..count / 6).map(|number| change(number, 0, None)))]).unwrap();
        assert!(idle(&store, &folder, 0..60) > 0 && store.stats().unwrap().compactions == 1, "{bytes}");
        assert_eq!(idle(&store, &folder, 60..120), 0, "{bytes}");
        let (segments, size_bytes) = (store.log.segments().len(), folder.size_bytes());
        assert!(segments > 32 && size_bytes < rows.len() * (bytes + 100) * 7 / 8, "{segments} of {size_bytes} bytes");
        store.close().unwrap();
        assert!(idle(&open_unattended(&folder), &folder, 0..60) < 10_000, "{bytes}");
    }
}

#[test]
fn a_store_that_commits_have_filled_takes_removals_and_empties_itself() {
    const CAPACITY_BYTES: usize = 1 << 20;
    let (mut random, folder, mut model) = (random(4), MemoryFolder::default(), Model::new());
    folder.volume().capacity_bytes = Some(CAPACITY_BYTES);
    let (store, mut numbers) = (open_unattended(&folder), 0..);
    for round in 0..8 {
        loop {
            // Later changes of old documents give a compaction much to gather.
            let (number, bytes) = (numbers.next().unwrap(), 100 + below(&mut random, 3_000));
            let writes = [change(number % 50, number / 50, noise(number, 0, bytes).value)];
            match store.commit(&[&writes]) {
                Ok(()) => apply(&mut model, &writes),
                Err(error) => break assert!(matches!(error, StorageError::Full) && store.is_short_of_space()),
            }
        }
        assert!(model.values().map(Bytes::len).sum::<usize>() > CAPACITY_BYTES * 3 / 4, "round {round}");
        let removed = Vec::from_iter(model.keys().filter(|_| random.below(8) == 0).cloned());
        for (table, key) in removed {
            commit(&store, &mut model, [Write { table, key, value: None }]);
        }
        idle(&store, &folder, 10 * round..10 * round + 3);
        assert!(!store.is_short_of_space() && store.stats().unwrap().failed_compactions == 0, "round {round}");
    }
    assert!(contents(&open(&folder.after_kill()).unwrap()) == model);
}

/// Commits rows of this size until the store refuses one. Returns how many it has taken.
fn fill(store: &SegmentStore, first: u64, bytes: usize) -> u64 {
    (first..).take_while(|number| store.commit(&[&[noise(*number, 0, bytes)]]).is_ok()).count() as u64
}

#[test]
fn the_reserve_holds_if_the_reported_free_space_lags() {
    const CAPACITY_BYTES: usize = 1 << 20;
    let folder = MemoryFolder::default();
    folder.volume().capacity_bytes = Some(CAPACITY_BYTES);
    folder.volume().stale_free_bytes = Some(CAPACITY_BYTES);
    let store = open_unattended(&folder);

    let count = fill(&store, 0, 3_000);
    assert!(store.is_short_of_space() && count > 250, "{count}");
    let measurements = folder.volume().exact_measurements;
    assert!(measurements < 40, "{measurements} slow measurements for {count} commits");

    // The space of these rows returns, although the folder does not report it by itself.
    (0..50).for_each(|number| store.commit(&[&[change(number, 0, None)]]).unwrap());
    idle(&store, &folder, 0..3);
    assert!(!store.is_short_of_space() && store.stats().unwrap().failed_compactions == 0);
    assert!(fill(&store, count, 3_000) > 25);
}

#[test]
fn a_large_commit_leaves_the_reserve_that_its_own_segment_needs() {
    for bytes in (50_000..500_000).step_by(50_000) {
        let folder = MemoryFolder::default();
        folder.volume().capacity_bytes = Some(600_000);
        let store = open_unattended(&folder);
        store.commit(&[&[noise(0, 0, 100)]]).unwrap();

        fill(&store, 1, bytes);
        assert!(store.commit(&[&[change(0, 0, None)]]).is_ok(), "after commits of {bytes} bytes");
    }
}

#[test]
fn commits_cannot_outrun_compaction() {
    let (mut random, folder) = (random(5), MemoryFolder::default());
    let store = open_unattended(&folder);
    (0..500).for_each(|number| store.commit(&[&[noise(number, 0, 2_000)]]).unwrap());
    let (live_bytes, mut largest_bytes) = (store.size_bytes(), 0);
    for round in 1..1_000 {
        store.commit(&[&Vec::from_iter((0..4).map(|_| noise(random.below(500), round, 2_000)))]).unwrap();
        largest_bytes = largest_bytes.max(store.size_bytes());
    }
    assert!(largest_bytes < live_bytes * 9 / 4, "{largest_bytes} for {live_bytes}");
}

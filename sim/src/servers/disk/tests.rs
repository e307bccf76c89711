use knot_server::storage::{SegmentFile, SegmentFolder};

use super::*;
use crate::scenario::Damage;

type Handle = Arc<dyn SegmentFile>;

fn seeded(seed: u64) -> (CrashDisk, Handle) {
    let disk = CrashDisk::new(Draw::new(seed, "disk"));
    let folder = disk.take_over();
    let file = folder.create("file").unwrap();
    folder.sync().unwrap();
    (disk, file)
}

fn disk() -> (CrashDisk, Handle) {
    seeded(1)
}

fn read(file: &Handle, len: usize) -> Vec<u8> {
    let mut out = vec![0; len];
    file.read(0, &mut out).unwrap();
    out
}

fn after(disk: &CrashDisk) -> Handle {
    disk.take_over().open("file").unwrap().unwrap()
}

#[test]
fn a_power_cut_loses_only_unsynced_blocks() {
    let (disk, file) = disk();
    let blocks = 64;
    file.write(0, &vec![1; blocks * BLOCK_BYTES]).unwrap();
    file.sync().unwrap();
    for at in 0..blocks {
        file.write((at * BLOCK_BYTES) as u64, &[2; BLOCK_BYTES]).unwrap();
    }
    disk.end(true);
    let left = read(&after(&disk), blocks * BLOCK_BYTES);
    let kept = left.chunks(BLOCK_BYTES).filter(|block| block[0] == 2).count();
    assert!((1..blocks).contains(&kept), "{kept} of {blocks}");
    assert!(left.iter().all(|byte| [1, 2].contains(byte)));
}

#[test]
fn a_killed_process_keeps_its_writes_but_cannot_add_more() {
    let (disk, file) = disk();
    file.write(0, b"written").unwrap();
    disk.end(false);
    assert!(file.write(0, b"posthum").is_err());
    assert_eq!(read(&after(&disk), 7), b"written");
}

#[test]
fn a_failed_sync_leaves_data_readable_but_not_durable() {
    let (disk, file) = disk();
    file.write(0, b"first").unwrap();
    file.sync().unwrap();
    file.write(0, b"other").unwrap();
    disk.set_sync_fails(true);
    assert!(file.sync().is_err());
    file.sync().unwrap();
    assert_eq!(read(&file, 5), b"other");
    disk.end(true);
    assert_eq!(read(&after(&disk), 5), b"first");
}

#[test]
fn a_fuse_ends_a_process_at_its_operation() {
    let (disk, file) = disk();
    disk.set_fuse(Some(2));
    file.write(0, b"a").unwrap();
    assert!(!disk.is_fuse_blown());
    file.sync().unwrap();
    assert!(disk.is_fuse_blown());
    assert!(file.write(0, b"b").is_err());
}

#[test]
fn regrowing_a_truncated_file_yields_zeros() {
    let (disk, file) = disk();
    file.write(0, &[1; 20]).unwrap();
    file.sync().unwrap();
    file.truncate(10).unwrap();
    file.write(19, &[0]).unwrap();
    file.sync().unwrap();
    disk.end(true);
    assert_eq!(read(&after(&disk), 20), [[1; 10], [0; 10]].concat());
}

#[test]
fn a_power_cut_does_not_restore_truncated_data() {
    let mut lengths = std::collections::BTreeSet::new();
    for seed in 0..64 {
        let (disk, file) = seeded(seed);
        file.write(0, &[1; 8]).unwrap();
        file.sync().unwrap();
        file.write(0, &[2; 8]).unwrap();
        file.truncate(4).unwrap();
        file.write(5, &[0]).unwrap();
        assert_eq!(read(&file, 6), [2, 2, 2, 2, 0, 0]);
        disk.end(true);
        let file = after(&disk);
        let len = usize::try_from(file.size_bytes().unwrap()).unwrap();
        let left = read(&file, len);
        assert!(len != 6 || left[4..] == [0; 2], "{left:?}");
        lengths.insert(len);
    }
    assert_eq!(lengths, [4, 6, 8].into(), "any prefix of the length changes");
}

#[test]
fn a_misdirected_write_is_found_elsewhere_once_the_cache_is_gone() {
    let (disk, file) = disk();
    let blocks = 16;
    file.write(0, &vec![1; blocks * BLOCK_BYTES]).unwrap();
    file.sync().unwrap();
    disk.set_misdirects(true);
    file.write(3 * BLOCK_BYTES as u64, &[2; BLOCK_BYTES]).unwrap();
    file.sync().unwrap();
    assert_eq!(read(&file, 4 * BLOCK_BYTES)[3 * BLOCK_BYTES], 2, "the cache shows it where it was to be");
    disk.end(true);
    let left = read(&after(&disk), blocks * BLOCK_BYTES);
    let found: Vec<usize> = (0..blocks).filter(|at| left[at * BLOCK_BYTES] == 2).collect();
    assert!(found.len() == 1 && found != [3], "{found:?}");
}

#[test]
fn rot_hits_only_used_blocks() {
    let (disk, file) = disk();
    file.write(5 * BLOCK_BYTES as u64, &[255; BLOCK_BYTES]).unwrap();
    file.sync().unwrap();
    disk.end(true);
    for _ in 0..3 {
        disk.damage_any_file(Damage::Flipped);
    }
    let left = read(&after(&disk), 6 * BLOCK_BYTES);
    let zeros: u32 = left[5 * BLOCK_BYTES..].iter().map(|byte| byte.count_zeros()).sum();
    assert!(zeros == 3 || zeros == 1, "{zeros}");
    assert!(left[..5 * BLOCK_BYTES].iter().all(|byte| *byte == 0));
}

#[test]
fn a_power_cut_may_undo_creations_and_removals_until_the_folder_is_synced() {
    let mut listings = std::collections::BTreeSet::new();
    for seed in 0..64 {
        let (disk, _) = seeded(seed);
        let folder = disk.take_over();
        folder.remove("file").unwrap();
        folder.create("new").unwrap();
        disk.end(true);
        listings.insert(disk.take_over().list().unwrap().join(" "));
    }
    assert_eq!(Vec::from_iter(listings), ["", "file", "file new", "new"]);
}

#[test]
fn a_disk_with_a_capacity_has_room_again_once_a_removed_file_is_closed() {
    let (disk, _) = disk();
    let folder = disk.take_over();
    let file = folder.open("file").unwrap().unwrap();
    disk.set_room(Some(100));
    file.write(0, &[1; 60]).unwrap();
    assert_eq!(file.write(60, &[1; 60]).unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    assert_eq!((file.size_bytes().unwrap(), folder.free_bytes()), (100, Some(0)));
    file.write(0, &[2; 100]).unwrap();

    folder.remove("file").unwrap();
    assert_eq!(folder.free_bytes(), Some(0));
    drop(file);
    assert_eq!(folder.free_bytes(), Some(100));
}

#[test]
fn damage_names_the_writes_that_it_has_hit() {
    for seed in 0..16 {
        for damage in [Damage::Flipped, Damage::Truncated, Damage::Missing] {
            let (disk, file) = seeded(seed);
            let writes = [[1; 4], [2; 4], [3; 4]];
            for (offset, write) in (0..).step_by(4).zip(writes) {
                file.write(offset, &write).unwrap();
            }
            file.write(0, writes.as_flattened()).unwrap();
            file.sync().unwrap();
            disk.damage_any_file(damage);

            let left = disk.contents().pop().unwrap_or_default().1;
            let changed = writes.iter().filter(|write| !left.chunks(4).any(|found| found == *write));
            assert!(disk.damaged_writes(0).iter().map(|write| &write.bytes[..]).eq(changed), "{damage:?}");
        }
    }
}

#[test]
fn a_misdirected_read_leaves_the_file_intact() {
    let (disk, file) = disk();
    file.write(0, &[1; BLOCK_BYTES]).unwrap();
    file.write(BLOCK_BYTES as u64, &[2; BLOCK_BYTES]).unwrap();
    disk.set_misreads(true);
    assert_ne!(read(&file, 8), [1; 8]);
    assert_eq!(read(&file, 8), [1; 8]);
    assert_eq!(disk.damaged_writes(0).len(), 1);
}

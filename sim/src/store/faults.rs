//! Holds each fault back until its moment, and applies it to the disk.

use std::collections::BTreeSet;

use knot_engine::Instant;

use super::scenario::{Aim, StoreFault, StoreFaultKind};
use crate::draw::Draw;
use crate::observation::coverage;
use crate::scenario::Damage;
use crate::servers::disk::CrashDisk;

/// More calls of the disk within one call of the store are an endless loop.
const DISK_CALLS_MAX: u64 = 2_000_000;
/// How many writes [`Aim::NewestCommits`] chooses from.
const NEWEST_WRITES: usize = 3;
pub(super) const MANIFESTS: [&str; 2] = ["manifest-a", "manifest-b"];

/// How a fault has ended the process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Death {
    pub(super) power: bool,
}

/// The faults of a run. They follow the store's marks and its calls of the disk.
#[derive(Debug)]
pub(super) struct Faults {
    disk: CrashDisk,
    /// The faults that wait, each with the hits that are left until it strikes.
    armed: Vec<(StoreFault, u32)>,
    pub(super) is_recovering: bool,
    /// The process has died. Its code runs on until the present call returns, but no longer reaches the disk.
    pub(super) death: Option<Death>,
    /// The calls of the disk within the present call of the store.
    pub(super) disk_calls: u64,
    /// How many faults have struck.
    pub(super) strikes: u64,
    /// How many scrubs and compactions have finished.
    pub(super) passes: u64,
    pub(super) marks: BTreeSet<&'static str>,
    pub(super) log: Vec<String>,
}

impl Faults {
    pub(super) fn new(disk: CrashDisk) -> Self {
        Self {
            disk,
            armed: Vec::new(),
            is_recovering: false,
            death: None,
            disk_calls: 0,
            strikes: 0,
            passes: 0,
            marks: BTreeSet::new(),
            log: Vec::new(),
        }
    }

    /// Applies the fault, or lets it wait for its moment.
    pub(super) fn add(&mut self, fault: &StoreFault) {
        if fault.at_mark.is_none() && fault.hit.is_none() && !fault.in_recovery {
            self.strike(fault.kind);
        } else {
            self.armed.push((fault.clone(), fault.hit.unwrap_or(1)));
        }
    }

    pub(super) fn disarm(&mut self) {
        self.armed.clear();
    }

    pub(super) fn handle_mark(&mut self, mark: &'static str) {
        if self.death.is_some() {
            return;
        }

        coverage::on_mark(0, mark, Instant::ZERO);
        self.marks.insert(mark);
        self.passes += u64::from(matches!(mark, "store scrub finished" | "store compaction finished"));
        self.count_hit(Some(mark));
    }

    pub(super) fn handle_disk_call(&mut self) {
        self.disk_calls += 1;
        assert!(self.disk_calls != DISK_CALLS_MAX, "the store calls the disk without end");
        self.count_hit(None);
    }

    /// Counts a hit of a mark, or a call of the disk for `None`, and applies the faults that have waited for it.
    fn count_hit(&mut self, mark: Option<&str>) {
        let mut index = 0;
        while self.death.is_none()
            && let Some((fault, hits_left)) = self.armed.get_mut(index)
        {
            if fault.at_mark.as_deref() == mark && (self.is_recovering || !fault.in_recovery) {
                *hits_left -= 1;
            }
            if *hits_left > 0 {
                index += 1;
                continue;
            }

            let (fault, _) = self.armed.remove(index);
            self.log.push(format!("    {:?} strikes at {}", fault.kind, mark.unwrap_or("a call of the disk")));
            self.strike(fault.kind);
        }
    }

    fn strike(&mut self, kind: StoreFaultKind) {
        self.strikes += 1;
        match kind {
            StoreFaultKind::Crash | StoreFaultKind::PowerCut => {
                self.disk.set_fuse(Some(0));
                self.death = Some(Death { power: kind == StoreFaultKind::PowerCut });
            }
            StoreFaultKind::SyncFails => self.disk.set_sync_fails(true),
            StoreFaultKind::WriteFails => self.disk.set_write_fails(true),
            StoreFaultKind::ReadFails => self.disk.set_reads_fail(true),
            StoreFaultKind::DiskFull => self.disk.set_full(true),
            StoreFaultKind::Capacity { room_bytes } => self.disk.set_room(Some(room_bytes.into())),
            StoreFaultKind::NoDescriptors => self.disk.set_lacks_descriptors(true),
            StoreFaultKind::MisdirectedWrite => self.disk.set_misdirects(true),
            StoreFaultKind::MisdirectedRead => self.disk.set_misreads(true),
            StoreFaultKind::OutdatedManifests => MANIFESTS.into_iter().for_each(|name| self.disk.restore_file(name)),
            StoreFaultKind::Damage { damage, aim, pick } => self.damage(damage, aim, pick),
        }
    }

    fn damage(&self, damage: Damage, aim: Aim, pick: u32) {
        let draw = &mut Draw::new(pick.into(), "store damage");
        let writes_max = if aim == Aim::NewestCommits { NEWEST_WRITES } else { usize::MAX };
        for name in self.targets(aim, draw) {
            self.disk.damage_file(&name, damage, writes_max, draw);
        }
    }

    /// The names of the files to damage. They need not exist.
    fn targets(&self, aim: Aim, draw: &mut Draw) -> Vec<String> {
        let sizes = self.disk.sizes();
        let segments: Vec<&str> = sizes.keys().filter_map(|name| name.strip_suffix(".data")).collect();
        let any = segments.get(draw.index(segments.len().max(1))).unwrap_or(&"");
        let newest = segments.iter().rfind(|segment| segment.ends_with("-0000")).unwrap_or(any);

        match aim {
            Aim::NewestCommits => vec![format!("{newest}.data")],
            Aim::Data => vec![format!("{any}.data")],
            Aim::Keys => vec![format!("{any}.keys")],
            Aim::NewestSegment => vec![format!("{newest}.data"), format!("{newest}.keys")],
            Aim::Segment => vec![format!("{any}.data"), format!("{any}.keys")],
            Aim::Manifest => vec![(*draw.pick(&MANIFESTS)).to_owned()],
            Aim::BothManifests => MANIFESTS.map(str::to_owned).to_vec(),
        }
    }
}

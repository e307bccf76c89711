//! The input of a run, and its file.
//!
//! ```toml
//! [store]
//! seed = 7
//! block_bytes = 512
//! knobs = { store_segment_bytes = 1000 }
//! steps = [
//!   { do = "fault", kind = "power_cut", at_mark = "store keys due" },
//!   { do = "commit", edits = [{ row = "change", of = 3, more = 2, bytes = 40 }] },
//! ]
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::rows::Edit;
use crate::scenario::{Damage, ScenarioError, is_default, knobs, marks};

/// Keeps a commit in a file far below the store's limit.
const EDIT_BYTES_MAX: u64 = 16 << 20;

/// One run of a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoreScenario {
    /// Draws the values, and what a power cut keeps.
    pub(crate) seed: u64,
    /// The unit of torn writes, and of misdirected writes and reads.
    pub(super) block_bytes: usize,
    #[serde(default)]
    pub(super) knobs: BTreeMap<String, u32>,
    pub(super) steps: Vec<Step>,
}

/// What happens next. A step that needs the store opens it first, if it is down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Step {
    /// Commits each edit as one batch.
    Commit {
        edits: Vec<Edit>,
    },
    /// Scans a range, looks up values and reads the snapshots. `pick` selects the keys and sizes.
    Read {
        pick: u32,
    },
    Snapshot,
    DropSnapshots,
    /// Runs this many steps of the maintenance.
    Maintain {
        steps: u16,
    },
    /// Requests a compaction, as an operator does.
    Compact,
    Erase,
    /// Heals the disk, and runs the maintenance until it has had time for all its work.
    Idle,
    /// Fills a small disk with commits, and empties it again.
    Fill {
        room_bytes: u32,
    },
    Close,
    /// Copies the durable files, for [`StoreFaultKind::OutdatedManifests`].
    Copy,
    Fault(StoreFault),
    /// Gives the disk space and descriptors again.
    Heal,
}

/// A fault, and its moment. Without `at_mark` and `hit`, it strikes between two steps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoreFault {
    #[serde(flatten)]
    pub(super) kind: StoreFaultKind,
    /// The fault waits for this mark, also through restarts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) at_mark: Option<String>,
    /// Which hit of the mark, counted from 1. Without a mark, it counts the calls of the disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) hit: Option<u32>,
    /// Only what happens while the store opens counts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) in_recovery: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(super) enum StoreFaultKind {
    Crash,
    PowerCut,
    SyncFails,
    WriteFails,
    ReadFails,
    /// Until [`Step::Heal`], the disk refuses all writes.
    DiskFull,
    /// Until [`Step::Heal`], the files can grow by only this much.
    Capacity {
        room_bytes: u32,
    },
    /// Until [`Step::Heal`], no file can be opened.
    NoDescriptors,
    MisdirectedWrite,
    MisdirectedRead,
    /// The manifests are again those of the last [`Step::Copy`], as in a folder that was copied while the store ran.
    OutdatedManifests,
    /// `pick` selects the file and the position.
    Damage {
        damage: Damage,
        aim: Aim,
        pick: u32,
    },
}

/// Where damage strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Aim {
    /// One of the last writes to the newest data file.
    NewestCommits,
    Data,
    Keys,
    /// Both files of one segment.
    Segment,
    NewestSegment,
    Manifest,
    BothManifests,
}

impl StoreScenario {
    /// Parses and validates a file. Returns `None` if it has no table `[store]`.
    pub(crate) fn from_toml(text: &str) -> Result<Option<Self>, ScenarioError> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct File {
            store: StoreScenario,
        }

        let table: toml::Table = text.parse().map_err(Box::new)?;
        if !table.contains_key("store") {
            return Ok(None);
        }

        let file: File = toml::from_str(text).map_err(Box::new)?;
        file.store.check().map_err(ScenarioError::Invalid)?;
        Ok(Some(file.store))
    }

    /// Writes the file, with one line for each step.
    pub(crate) fn to_toml(&self) -> Result<String, toml::ser::Error> {
        let mut text = format!("[store]\nseed = {}\nblock_bytes = {}\n", self.seed, self.block_bytes);
        if !self.knobs.is_empty() {
            text.push_str(&format!("knobs = {}\n", inline(&self.knobs)?));
        }

        text.push_str("steps = [\n");
        for step in &self.steps {
            text.push_str(&format!("  {},\n", inline(step)?));
        }
        Ok(text + "]\n")
    }

    /// The number of steps.
    pub(crate) fn events(&self) -> usize {
        self.steps.len()
    }

    fn check(&self) -> Result<(), String> {
        if self.block_bytes == 0 {
            return Err("block_bytes must be at least 1".to_owned());
        }
        knobs::check(&self.knobs)?;
        for (index, step) in self.steps.iter().enumerate() {
            step.check().map_err(|why| format!("step {index}: {why}"))?;
        }
        Ok(())
    }
}

impl Step {
    fn check(&self) -> Result<(), String> {
        if let Self::Commit { edits } = self {
            let bytes = edits.iter().map(|edit| u64::from(edit.bytes.unwrap_or(0)) * (u64::from(edit.more) + 1));
            if bytes.sum::<u64>() > EDIT_BYTES_MAX {
                return Err(format!("a commit can have at most {EDIT_BYTES_MAX} bytes"));
            }
        }

        let Self::Fault(fault) = self else { return Ok(()) };
        if let Some(mark) = &fault.at_mark
            && marks::all().all(|known| known.name != mark)
        {
            return Err(format!("there is no mark {mark:?}; `knot-sim list --marks` shows them"));
        }
        if fault.hit == Some(0) {
            return Err("hit counts from 1".to_owned());
        }
        Ok(())
    }
}

/// A value as TOML on one line.
pub(super) fn inline(value: &impl Serialize) -> Result<String, toml::ser::Error> {
    let mut text = String::new();
    value.serialize(toml::ser::ValueSerializer::new(&mut text))?;
    Ok(text)
}

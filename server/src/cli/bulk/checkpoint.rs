//! The acknowledged part of an import, kept in the user's state folder.

use std::path::PathBuf;
use std::{fs, io};

use knot_formats::import::Counts;
use knot_node::storage::write_private;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) counts: Counts,
    /// A hash of the counted records, to detect changed input.
    pub(super) digest: [u8; 32],
    /// The URL of the server that acknowledged the latest batch.
    pub(super) server: Option<String>,
}

pub(super) struct CheckpointFile(PathBuf);

impl CheckpointFile {
    pub(super) fn of(import: &str) -> Option<Self> {
        let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let folder = set("XDG_STATE_HOME").or_else(|| Some(set("HOME")?.join(".local/state")))?;
        Some(Self(folder.join(format!("knot/import-{:.16}.json", blake3::hash(import.as_bytes()).to_hex().as_str()))))
    }

    pub(super) fn read(&self) -> Option<Checkpoint> {
        serde_json::from_slice(&fs::read(&self.0).ok()?).ok()
    }

    pub(super) fn write(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), fs::create_dir_all)?;
        write_private(&self.0, &serde_json::to_vec(checkpoint)?)
    }

    pub(super) fn remove(&self) {
        let _ = fs::remove_file(&self.0);
    }
}

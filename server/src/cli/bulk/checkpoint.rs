//! The acknowledged part of an import, kept in the user's state folder.

use std::path::PathBuf;
use std::{fs, io};

use knot_formats::import::Counts;
use knot_node::storage::write_private;
use serde::{Deserialize, Serialize};

use crate::cli::sessions::path_variable;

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
    /// Names the file after a text that identifies the import. Returns `None` if the user has no state folder.
    pub(super) fn for_import(identity: &str) -> Option<Self> {
        let folder = path_variable("XDG_STATE_HOME").or_else(|| Some(path_variable("HOME")?.join(".local/state")))?;
        let hash = blake3::hash(identity.as_bytes()).to_hex();
        Some(Self(folder.join(format!("knot/import-{:.16}.json", hash.as_str()))))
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

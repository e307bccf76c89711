//! Names of files and rows, and the format version.

/// Name of the data file.
pub const FILE_NAME: &str = "knot.redb";
/// Name of the journal.
pub const JOURNAL_NAME: &str = "knot.journal";
/// The format that this version writes. 1 had no journal, and 2 had no checksums on records.
pub const FORMAT_VERSION: u32 = 3;
/// An operator creates this file to start despite data loss.
pub const ACCEPT_LOSS_NAME: &str = "accept-data-loss";
/// Exists once the server has left its cluster permanently. An operator deletes it to let the server join again.
pub const RETIRED_NAME: &str = "retired";
/// Records the server's zone and name.
pub const SERVER_FILE: &str = "server.toml";

/// Meta row with the cluster id, digest secret and start count.
pub const NODE_KEY: &[u8] = b"node";
/// Meta row that exists once history was trimmed.
pub(super) const TRIMMED_KEY: &[u8] = b"trimmed";
/// Meta row set when records are lost, until the engine has checked for incomplete documents.
pub(crate) const SALVAGED_KEY: &[u8] = b"driver/salvaged";

//! Names of files and rows, and the format version.

/// Name of the folder that holds the data.
pub const SEGMENTS_NAME: &str = "segments";
/// The same folder while it is filled or given up.
pub(super) const NEW_SEGMENTS_NAME: &str = "segments.new";
/// Name of the data file of formats 2 and 3. In format 4 it holds only that number, so that earlier releases do not start.
pub const FILE_NAME: &str = "knot.redb";
/// Name of the journal of formats 2 and 3.
pub const JOURNAL_NAME: &str = "knot.journal";
/// The data file while it is written.
pub(super) const NEW_FILE_NAME: &str = "knot.redb.new";
/// The format that this version writes. 1 to 3 were redb files: 1 had no journal, and 2 had no checksums on records.
pub const FORMAT_VERSION: u32 = 4;
/// An operator creates this file to start despite data loss.
pub const ACCEPT_LOSS_NAME: &str = "accept-data-loss";
/// Exists once the server has left its cluster permanently. An operator deletes it to let the server join again.
pub const RETIRED_NAME: &str = "retired";
/// Records the server's zone and name.
pub const SERVER_FILE: &str = "server.toml";

/// Meta row with the cluster id, digest secret and start count.
pub const NODE_KEY: &[u8] = b"node";
/// Meta row with a leaf's link to its cluster. The uplink writes it before it stores cluster data.
#[doc(hidden)]
pub const LEAF_STATE_KEY: &[u8] = b"leaf/state";
/// Meta row that exists once history was trimmed.
pub(super) const TRIMMED_KEY: &[u8] = b"trimmed";
/// Meta row set when records are lost, until the engine has checked for incomplete documents.
pub(crate) const SALVAGED_KEY: &[u8] = b"driver/salvaged";
/// Meta rows with the engine's reports of damaged documents.
pub(super) const DAMAGED_PREFIX: &[u8] = b"damaged/";

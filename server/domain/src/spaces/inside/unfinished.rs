//! The commands whose streams are open, noted on the hosting server's disk.
//!
//! When the server stops or crashes, the runtime closes each command's input and output. Many commands then exit, and
//! their children look like those that a complete command has left running on purpose. This list tells them apart.

use bytes::Bytes;
use knot_engine::{Table, Write};
use knot_node::handle::Handle;
use knot_node::storage::Query;
use knot_spaces::inside::Mark;

const PREFIX: &str = "stream/";
const PREFIX_END: &str = "stream0";
/// Many times what the streams of one run take.
const READ_BYTES_MAX: usize = 1 << 20;

/// The row `stream/SPACE/RUN/STREAM`. It stays until [`Unfinished::forget`].
pub(super) struct Unfinished {
    pub(super) space_id: String,
    pub(super) run: String,
    pub(super) stream: String,
}

impl Unfinished {
    pub(super) async fn of_other_runs(handle: &Handle, run: &str) -> Vec<Self> {
        let query =
            Query { table: Table::Meta, start: PREFIX.into(), end: PREFIX_END.into(), bytes_max: READ_BYTES_MAX };
        let rows = handle.with_scan(move |scan| scan(&query)).await.ok().flatten().unwrap_or_default();
        rows.iter().filter_map(|(key, _)| Self::parse(key)).filter(|command| command.run != run).collect()
    }

    pub(super) fn mark(&self) -> Mark {
        Mark::new(&self.run, &self.stream)
    }

    pub(super) async fn note(&self, handle: &Handle) {
        self.write(handle, Some(Bytes::new())).await;
    }

    pub(super) async fn forget(&self, handle: &Handle) {
        self.write(handle, None).await;
    }

    /// Ignores a failure: a user may need a shell to make room on a full disk.
    async fn write(&self, handle: &Handle, value: Option<Bytes>) {
        let key = format!("{PREFIX}{}/{}/{}", self.space_id, self.run, self.stream).into();
        let _ = handle.with_storage(|storage| storage.commit(&[&[Write { table: Table::Meta, key, value }]])).await;
    }

    fn parse(key: &[u8]) -> Option<Self> {
        let mut parts = str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.rsplitn(3, '/').map(str::to_owned);
        Some(Self { stream: parts.next()?, run: parts.next()?, space_id: parts.next()? })
    }
}

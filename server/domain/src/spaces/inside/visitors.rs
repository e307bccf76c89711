//! Ends all that a user has started in a space, once the user may no longer enter it.
//!
//! Processes outlive their streams, so the hosting server records on its disk each *visitor*: a user in a space, and
//! the API token if there is one. Every process carries the visitor's tag in its *mark*, an environment variable. A
//! logout ends no visit, because the user keeps the right.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use knot_api::inside::{Open, Reason};
use knot_engine::{Table, Write};
use knot_node::storage::Query;
use knot_spaces::containers::Hosting;
use knot_spaces::inside::{Container, InsideError};
use knot_spaces::record::{State, Wanted};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::link::Request;
use super::rights::{EntryRights, Identity};
use crate::accounts::store::IndexedStore;
use crate::spaces::index::space_index;
use crate::spaces::local::LocalServer;

const PREFIX: &str = "visitor/";
/// Sorts just after all keys with [`PREFIX`], because `0` follows `/`.
const PREFIX_END: &str = "visitor0";
/// Room for 100,000 visitors.
const READ_BYTES_MAX: usize = 16 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECKS_AT_ONCE_MAX: usize = 16;
const TAG_CHARS: usize = 16;

/// The row `visitor/SPACE/USER/TOKEN`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Visitor {
    pub(super) space_id: String,
    /// Empty for the admin token.
    pub(super) user_id: String,
    /// Empty for a session.
    token_id: String,
}

impl Visitor {
    pub(super) fn from_request(Request { space_id, identity, .. }: &Request) -> Self {
        Self {
            space_id: space_id.clone(),
            user_id: identity.user_id.clone().unwrap_or_default(),
            token_id: identity.token_id.clone().unwrap_or_default(),
        }
    }

    /// A short hash, which stands for the visitor in the marks of processes.
    pub(super) fn tag(&self) -> String {
        blake3::hash(self.key().as_bytes()).to_hex()[..TAG_CHARS].to_owned()
    }

    fn key(&self) -> String {
        format!("{PREFIX}{}/{}/{}", self.space_id, self.user_id, self.token_id)
    }

    fn parse(key: &[u8]) -> Option<Self> {
        let mut parts = str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.rsplitn(3, '/').map(str::to_owned);
        Some(Self { token_id: parts.next()?, user_id: parts.next()?, space_id: parts.next()? })
    }
}

/// The visitors of the spaces that run on this server.
pub(super) struct Visitors {
    store: Arc<IndexedStore>,
    local: Arc<LocalServer>,
    rights: Arc<EntryRights>,
    /// The visitors that are watched. The lock also orders the writes of their rows.
    known: Mutex<BTreeSet<Visitor>>,
}

impl Visitors {
    pub(super) fn new(store: &Arc<IndexedStore>, local: &Arc<LocalServer>, rights: &Arc<EntryRights>) -> Self {
        Self { store: store.clone(), local: local.clone(), rights: rights.clone(), known: Mutex::default() }
    }

    /// Begins to watch a visitor. The admin token is not watched, because it has no record that could lose a right.
    pub(super) async fn register(&self, visitor: Visitor) {
        let mut known = self.known.lock().await;
        if !visitor.user_id.is_empty() && known.insert(visitor.clone()) {
            self.write(&visitor, Some(Bytes::new())).await;
        }
    }

    /// Checks all visitors for ever. While the stored visitors cannot be read, it retries and checks the new ones.
    pub(super) async fn watch(&self) {
        let mut is_loaded = self.load().await;
        if !is_loaded {
            tracing::warn!("cannot read which users have entered spaces; will retry");
        }

        loop {
            sleep(CHECK_INTERVAL).await;
            if !is_loaded {
                is_loaded = self.load().await;
            }

            let all = self.known.lock().await.clone();
            stream::iter(all).for_each_concurrent(CHECKS_AT_ONCE_MAX, |visitor| Box::pin(self.check(visitor))).await;
        }
    }

    /// Adds the stored visitors to the watched ones. Returns whether the read has succeeded.
    async fn load(&self) -> bool {
        let query =
            Query { table: Table::Meta, start: PREFIX.into(), end: PREFIX_END.into(), bytes_max: READ_BYTES_MAX };
        let Ok(Some(rows)) = self.store.handle().with_scan(move |scan| scan(&query)).await else { return false };
        self.known.lock().await.extend(rows.iter().filter_map(|(key, _)| Visitor::parse(key)));
        true
    }

    /// Forgets a visitor whose space no longer runs here. If it runs and the visitor has lost the right, ends the
    /// visitor's processes first.
    async fn check(&self, visitor: Visitor) {
        let may_run = self.may_run(&visitor.space_id);
        if may_run && !self.has_lost_right(&visitor).await {
            return;
        }
        let Hosting::On(containers) = self.local.hosting() else { return };

        // A stream that begins from here on registers the visitor again.
        self.known.lock().await.remove(&visitor);
        let end = async { Container::find(&*containers, &visitor.space_id).await?.end_visitor(&visitor.tag()).await };
        let ended = if may_run { Box::pin(end).await } else { Ok(()) };

        let mut known = self.known.lock().await;
        match ended {
            // A new stream needs the row.
            Ok(()) | Err(InsideError::NoContainer) if known.contains(&visitor) => {}
            Ok(()) | Err(InsideError::NoContainer) => self.write(&visitor, None).await,
            Err(error) => {
                tracing::warn!(space = visitor.space_id, %error, "cannot end the processes of a former user; will retry");
                known.insert(visitor.clone());
            }
        }
    }

    /// Whether the space is assigned to this server, and is not known to have ended.
    fn may_run(&self, space_id: &str) -> bool {
        let directory = self.store.directory();
        let Some(record) = space_index(&directory).records().get(space_id) else { return false };
        let report = space_index(&directory).report(record).filter(|report| report.is_of(record));
        let has_ended = report.is_some_and(|report| matches!(report.state, State::Stopped | State::Failed));
        record.node_id == self.local.node_id() && record.wanted != Wanted::Deleted && !has_ended
    }

    async fn has_lost_right(&self, Visitor { space_id, user_id, token_id }: &Visitor) -> bool {
        let token_id = if token_id.is_empty() { None } else { Some(token_id.clone()) };
        let identity = Identity { user_id: Some(user_id.clone()), session_id: None, token_id };

        // Reading the log needs the least rights. Only a denial counts, so a failed read ends no process.
        let logs = Open::Logs { follow: false, tail: None };
        self.rights.admit_identity(&identity, space_id, &logs).await.is_err_and(|error| error.reason == Reason::Denied)
    }

    /// Writes or deletes a visitor's row. It ignores a failure: a user may need a shell to make room on a full disk.
    async fn write(&self, visitor: &Visitor, value: Option<Bytes>) {
        let row = Write { table: Table::Meta, key: visitor.key().into(), value };
        let _ = self.store.handle().with_storage(|storage| storage.commit(&[&[row]])).await;
    }
}

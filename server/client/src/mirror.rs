//! Keeps the result of a query in memory, from the change feed.
//!
//! A cache that drops an entry on a change and reads it again can stay stale for ever: the read may reach a server that
//! does not have the change yet. A mirror takes its values from the feed itself, so it has no such race.
//!
//! A task follows one server at a time, and publishes what it has through a `watch` channel:
//!
//! ```text
//!                  snapshot-end                 401, 403, too large
//!   (opening) -------------------> Connected -----------------------> Ended
//!                                    |   ^                              ^
//!      lost connection, reset,       v   | snapshot-end                 |
//!      damaged document            Reconnecting ------------------------'
//! ```
//!
//! Until `snapshot-end`, events go into a copy that no reader sees.
//!
//! | Module | Job |
//! |---|---|
//! | [`view`] | the documents in memory, and their size |
//! | [`session`] | one connection: decides whether a server's data is complete, and reads its events |
//! | [`task`] | chooses the server, reconnects and publishes |

mod session;
mod task;
mod view;

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::session::{Selection, Window};
use self::task::{MirrorTask, Published};
pub use self::view::MirrorView;
use crate::collection::Collection;
use crate::condition::Sort;
use crate::error::Error;
use crate::find::append;
use crate::query::Query;
use crate::url::ServerUrl;

/// The default size limit of a mirror. A document counts as its event in the feed: its JSON, its key and about 130
/// bytes.
pub const MIRROR_BYTES_MAX: usize = 64 << 20;

/// The result of a query, which a background task keeps current.
///
/// ```
/// # use knot_client::{Collection, Field, Query};
/// # async fn follow(flags: Collection) -> Result<(), Box<dyn std::error::Error>> {
/// let enabled = Query::new().matching(Field::new("on").eq(true));
/// let mut mirror = flags.mirror::<serde_json::Value>(&enabled).await?;
/// loop {
///     println!("{} flags are on", mirror.view()?.len());
///     mirror.changed().await?;
/// }
/// # }
/// ```
///
/// A mirror shows only complete snapshots, and the changes that follow them. It takes no snapshot from a server that is
/// not ready or reports damage. While it has no server, it keeps its last result and retries without end.
///
/// # Going back in time
///
/// Every connection carries the client's causal token. So after a failover, the mirror shows all writes that the client
/// has made or [imported](crate::Client::import_causal_token), or stays [`Reconnecting`](MirrorStatus::Reconnecting).
/// Reads yield no token, so the new server may still lack a write of another client that the mirror has shown. The
/// mirror shows that write again once it has replicated. [`MirrorView::snapshots`] tells when this can have happened.
///
/// Clones share the task, which stops when the last of them is dropped.
pub struct Mirror<T = Value> {
    published: watch::Receiver<Published<T>>,
    /// Counts the calls of `refresh`.
    refreshes: watch::Sender<u64>,
    task: Arc<JoinSet<()>>,
}

/// Whether a [`Mirror`] receives changes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum MirrorStatus {
    /// The mirror follows this server. It takes 45 s to notice a server that hangs.
    Connected(ServerUrl),
    /// The mirror shows its last result, and looks for a server. Holds the latest failure.
    Reconnecting(Arc<Error>),
    /// The mirror has stopped for good, and shows nothing: it has lost access, or its result has become too large.
    Ended(Arc<Error>),
}

/// A mirror that has not been opened yet. Add options, then await it.
///
/// That tries each server once, and returns as soon as the mirror holds a complete snapshot.
#[derive(Debug)]
#[must_use = "a mirror opens only when it is awaited"]
pub struct MirrorBuilder<T = Value> {
    collection: Collection,
    selection: Selection,
    document: PhantomData<fn() -> T>,
}

impl<T> Mirror<T> {
    /// The current result. This copies nothing, and later changes do not affect it. Fails once the mirror has ended.
    ///
    /// If you still hold a view when the next change arrives, the mirror copies its index of keys.
    pub fn view(&self) -> Result<MirrorView<T>, Arc<Error>> {
        self.published.borrow().view()
    }

    /// Whether the mirror receives changes, and why not.
    #[must_use]
    pub fn status(&self) -> MirrorStatus {
        self.published.borrow().status.clone()
    }

    /// Whether the status is [`MirrorStatus::Connected`].
    #[must_use]
    pub fn is_connected(&self) -> bool {
        matches!(self.status(), MirrorStatus::Connected(_))
    }

    /// Waits until the result or the status has changed since the last call, and returns the result. Several changes may
    /// count as one. Fails once the mirror has ended. Cancelling it loses no change.
    pub async fn changed(&mut self) -> Result<MirrorView<T>, Arc<Error>> {
        let has_task = self.published.changed().await.is_ok();
        self.view_after_wait(has_task)
    }

    /// Waits until the mirror shows all writes that its client has made or imported, and returns the result.
    ///
    /// The mirror reconnects for this, which costs a full snapshot if a load balancer picks another server. While no
    /// server holds the writes, the call keeps waiting, so give it a deadline.
    pub async fn refresh(&self) -> Result<MirrorView<T>, Arc<Error>> {
        let mut wanted = 0;
        self.refreshes.send_modify(|count| {
            *count += 1;
            wanted = *count;
        });

        let has_task = self.published.clone().wait_for(|published| published.refreshes >= wanted).await.is_ok();
        self.view_after_wait(has_task)
    }

    /// Returns the result after a wait. `has_task` is false if the wait ended because the task is gone.
    fn view_after_wait(&self, has_task: bool) -> Result<MirrorView<T>, Arc<Error>> {
        let view = self.view()?;
        assert!(has_task, "the task publishes why it ends");
        Ok(view)
    }
}

impl<T> Clone for Mirror<T> {
    fn clone(&self) -> Self {
        Self { published: self.published.clone(), refreshes: self.refreshes.clone(), task: self.task.clone() }
    }
}

impl<T> fmt::Debug for Mirror<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mirror").field("status", &self.status()).finish_non_exhaustive()
    }
}

impl<T> MirrorBuilder<T> {
    /// Replaces the limit [`MIRROR_BYTES_MAX`]. Beyond it, the mirror ends with [`Error::TooLarge`]. While it takes a
    /// new snapshot, the mirror holds the old one too.
    pub fn bytes_max(mut self, limit: usize) -> Self {
        self.selection.bytes_max = limit;
        self
    }

    /// Keeps only the first `count` documents in this order, up to 1,000, such as the newest messages of a chat.
    /// [`MirrorView::iter`] then has that order. Servers of release 51b150e7 and earlier refuse such a mirror.
    pub fn first(mut self, count: usize, order: impl IntoIterator<Item = Sort>) -> Self {
        let mut window = Window { count, order: None };
        for sort in order {
            append(&mut window.order, &sort.to_string());
        }
        self.selection.window = Some(window);
        self
    }

    pub(crate) fn new(collection: Collection, query: Query, key: Option<String>) -> Self {
        let selection = Selection { scope: collection.scope(), query, key, window: None, bytes_max: MIRROR_BYTES_MAX };
        Self { collection, selection, document: PhantomData }
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> IntoFuture for MirrorBuilder<T> {
    type Output = Result<Mirror<T>, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            self.collection.check_names()?;
            if self.selection.key.as_deref() == Some("") {
                return Err(Error::InvalidPart("the key"));
            }

            let refreshes = watch::Sender::new(0);
            let (follower, session) = MirrorTask::open(&self.collection, self.selection, refreshes.subscribe()).await?;
            let published = follower.subscribe();

            let mut task = JoinSet::new();
            task.spawn(follower.run(session));
            Ok(Mirror { published, refreshes, task: Arc::new(task) })
        })
    }
}

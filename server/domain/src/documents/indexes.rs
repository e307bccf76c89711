//! This server's indexes. They are derived from the documents, live only in memory, and are built anew at each start.
//!
//! One task, the [`follower`], writes them. A query first asks it to catch up, and so sees every write that this server
//! has acknowledged. An index only narrows a query: without one, the same query scans and gets the same answer.

mod follower;

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use knot_engine::documents::Scope;
use knot_node::handle::Handle;
use tokio::sync::{mpsc, oneshot};

use self::follower::Follower;
use crate::accounts::KeySet;
use crate::collections::Collections;
use crate::documents::search::{Candidates, Counted, Filter, Index, IndexedField};

/// A query scans if the follower is further behind, or if this many queries already wait for it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const WAITING_MAX: usize = 4_096;
/// For a request that reads all matches. Their keys are in memory.
pub(super) const ENTRIES_MAX: usize = 100_000;

/// The indexes of one server. Clones share them. The default has none, so that every query scans.
#[derive(Clone, Debug, Default)]
pub struct Indexes {
    built: Arc<RwLock<BTreeMap<Place, Built>>>,
    catch_up: Option<mpsc::Sender<oneshot::Sender<()>>>,
}

/// A collection in one scope.
pub(crate) type Place = (Scope, Arc<str>);

#[derive(Debug)]
struct Built {
    index: Index,
    state: IndexState,
    /// It may hold documents that were purged before the change stream showed their deletes.
    may_hold_purged: bool,
}

#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IndexState {
    /// Holds the last key that the build has read.
    Building(Option<String>),
    Ready,
    /// It would exceed the memory for all indexes, and is empty.
    TooLarge,
}

#[doc(hidden)]
#[derive(Debug)]
pub struct IndexStatus {
    pub scope: Scope,
    pub state: IndexState,
    pub documents: usize,
    pub bytes: usize,
}

impl Indexes {
    /// Also returns the task that builds and updates them until shutdown. `zone` is the server's own.
    pub fn follow(handle: Handle, collections: Collections, zone: &str) -> (Self, impl Future<Output = ()> + use<>) {
        let (catch_up, waiting) = mpsc::channel(WAITING_MAX);
        let indexes = Self { built: Arc::default(), catch_up: Some(catch_up) };
        let follower = Follower::new(handle, collections, Scope::Zone(zone.into()), indexes.built.clone());
        (indexes, async { _ = follower.run(waiting).await })
    }

    /// Asks a complete index. It may lack the latest writes.
    pub(crate) fn is_ready(&self, place: &Place, serves: impl FnOnce(&Index) -> bool) -> bool {
        self.read().get(place).is_some_and(|built| built.state == IndexState::Ready && serves(&built.index))
    }

    /// Searches an index that has every write from before the call. `None` means that the caller must scan.
    pub(crate) async fn search<T>(&self, place: &Place, search: impl FnOnce(&Index) -> Option<T>) -> Option<T> {
        self.caught_up().await?;
        search(&self.read().get(place).filter(|built| built.state == IndexState::Ready)?.index)
    }

    /// Like [`Indexes::search`] for [`Index::count`].
    pub(crate) async fn count(&self, place: &Place, filter: &Filter, readable: &KeySet) -> Option<Counted> {
        self.caught_up().await?;
        let all = self.read();
        let built = all.get(place).filter(|built| built.state == IndexState::Ready && !built.may_hold_purged)?;
        built.index.count(filter, readable, ENTRIES_MAX)
    }

    /// The documents of a collection that may match now, in all scopes. `None` means that the caller must scan.
    pub(crate) async fn matching(
        &self,
        collection: &str,
        filter: &Filter,
        readable: &KeySet,
    ) -> Option<Vec<(Scope, Candidates)>> {
        let is_its = |place: &Place| *place.1 == *collection;
        self.read().iter().any(|(place, built)| is_its(place) && built.index.serves(filter)).then_some(())?;
        self.caught_up().await?;
        let found = |(place, built): (&Place, &Built)| {
            let index = Some(&built.index).filter(|_| built.state == IndexState::Ready)?;
            Some((place.0.clone(), index.candidates(filter, readable, ENTRIES_MAX)?))
        };
        let all: Option<Vec<_>> = self.read().iter().filter(|(place, _)| is_its(place)).map(found).collect();
        all.filter(|scopes| !scopes.is_empty())
    }

    /// The indexes of a collection, for each scope that this server holds.
    #[doc(hidden)]
    pub async fn status(&self, collection: &str) -> Vec<IndexStatus> {
        self.caught_up().await;
        let status = |((scope, _), Built { index, state, .. }): (&Place, &Built)| IndexStatus {
            scope: scope.clone(),
            state: state.clone(),
            documents: index.len(),
            bytes: index.bytes(),
        };
        self.read().iter().filter(|((_, name), _)| **name == *collection).map(status).collect()
    }

    /// The estimated memory of all indexes.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        self.read().values().map(|built| built.index.bytes()).sum()
    }

    async fn caught_up(&self) -> Option<()> {
        let (answer, answered) = oneshot::channel();
        self.catch_up.as_ref()?.try_send(answer).ok()?;
        tokio::time::timeout(CATCH_UP_TIMEOUT, answered).await.ok()?.ok()
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<Place, Built>> {
        self.built.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Built {
    fn empty(fields: Vec<IndexedField>, state: IndexState) -> Self {
        Self { index: Index::new(fields), state, may_hold_purged: false }
    }
}

impl IndexState {
    #[doc(hidden)]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Building(_) => "building",
            Self::Ready => "ready",
            Self::TooLarge => "too_large",
        }
    }
}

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
/// The most entries that an index offers to a request that reads all matches. The request holds their keys in memory.
pub(super) const ENTRIES_MAX: usize = 100_000;

/// The indexes of one server. Clones share them. The default has none, so that every query scans.
#[derive(Clone, Debug, Default)]
pub struct Indexes {
    built: Arc<RwLock<BTreeMap<ScopedCollection, BuiltIndex>>>,
    /// The scopes that this server holds.
    scopes: Vec<Scope>,
    /// Asks the follower to catch up. It answers on the enclosed channel.
    catch_up: Option<mpsc::Sender<oneshot::Sender<()>>>,
}

/// A collection in one scope.
pub(crate) type ScopedCollection = (Scope, Arc<str>);

/// An index, and how far it can be trusted.
#[derive(Debug)]
struct BuiltIndex {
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
    /// Returns the indexes, and the task that builds and updates them until shutdown. `zone` is the server's own.
    pub fn follow(handle: Handle, collections: Collections, zone: &str) -> (Self, impl Future<Output = ()> + use<>) {
        let (catch_up, waiting) = mpsc::channel(WAITING_MAX);
        let scopes = [Scope::Global, Scope::Zone(zone.into())];
        let indexes = Self { built: Arc::default(), scopes: scopes.to_vec(), catch_up: Some(catch_up) };
        let follower = Follower::new(handle, collections, scopes, indexes.built.clone());
        (indexes, async { _ = follower.run(waiting).await })
    }

    /// Whether the collection has a complete index that `serves` accepts. The index may lack the latest writes.
    pub(crate) fn is_ready(&self, scoped: &ScopedCollection, serves: impl FnOnce(&Index) -> bool) -> bool {
        self.read().get(scoped).and_then(BuiltIndex::ready).is_some_and(serves)
    }

    /// Searches an index that has every write from before the call. `None` means that the caller must scan.
    pub(crate) async fn search<T>(
        &self,
        scoped: &ScopedCollection,
        search: impl FnOnce(&Index) -> Option<T>,
    ) -> Option<T> {
        self.caught_up().await?;
        search(self.read().get(scoped)?.ready()?)
    }

    /// Like [`Indexes::search`] for [`Index::count`].
    pub(crate) async fn count(&self, scoped: &ScopedCollection, filter: &Filter, readable: &KeySet) -> Option<Counted> {
        self.caught_up().await?;
        let all = self.read();
        let built = all.get(scoped)?;
        // A count does not read the proven matches, so it would include purged documents.
        if built.may_hold_purged {
            return None;
        }
        built.ready()?.count(filter, readable, ENTRIES_MAX)
    }

    /// The documents of a collection that may match now, in all scopes. `None` means that the caller must scan.
    pub(crate) async fn matching(
        &self,
        collection: &str,
        filter: &Filter,
        readable: &KeySet,
    ) -> Option<Vec<(Scope, Candidates)>> {
        let is_served = self.in_each_scope(&self.read(), collection).any(|(_, built)| built.index.serves(filter));
        if !is_served {
            return None;
        }
        self.caught_up().await?;

        let mut scopes = Vec::new();
        for (scope, built) in self.in_each_scope(&self.read(), collection) {
            let candidates = built.ready()?.candidates(filter, readable, ENTRIES_MAX)?;
            scopes.push((scope.clone(), candidates));
        }
        if scopes.is_empty() { None } else { Some(scopes) }
    }

    /// The indexes of a collection, for each scope that this server holds.
    #[doc(hidden)]
    pub async fn status(&self, collection: &str) -> Vec<IndexStatus> {
        self.caught_up().await;
        let status = |(scope, BuiltIndex { index, state, .. }): (&Scope, &BuiltIndex)| IndexStatus {
            scope: scope.clone(),
            state: state.clone(),
            documents: index.len(),
            bytes: index.bytes(),
        };
        self.in_each_scope(&self.read(), collection).map(status).collect()
    }

    /// The collections, as `SCOPE/NAME`, whose indexes are [too large](IndexState::TooLarge).
    #[doc(hidden)]
    pub fn dropped(&self) -> Vec<String> {
        let all = self.read();
        let dropped = all.iter().filter(|(_, built)| built.state == IndexState::TooLarge);
        dropped.map(|((scope, name), _)| format!("{scope}/{name}")).collect()
    }

    /// The estimated memory of all indexes.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        self.read().values().map(|built| built.index.bytes()).sum()
    }

    /// Waits until the indexes have every earlier write. Returns `None` if the follower is absent, overloaded or slow.
    async fn caught_up(&self) -> Option<()> {
        let (answer, answered) = oneshot::channel();
        self.catch_up.as_ref()?.try_send(answer).ok()?;
        tokio::time::timeout(CATCH_UP_TIMEOUT, answered).await.ok()?.ok()
    }

    fn in_each_scope<'a>(
        &'a self,
        all: &'a BTreeMap<ScopedCollection, BuiltIndex>,
        collection: &str,
    ) -> impl Iterator<Item = (&'a Scope, &'a BuiltIndex)> {
        self.scopes.iter().filter_map(move |scope| Some((scope, all.get(&(scope.clone(), collection.into()))?)))
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<ScopedCollection, BuiltIndex>> {
        self.built.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BuiltIndex {
    fn empty(fields: Vec<IndexedField>, state: IndexState) -> Self {
        Self { index: Index::new(fields), state, may_hold_purged: false }
    }

    /// The index, if its build is complete.
    fn ready(&self) -> Option<&Index> {
        (self.state == IndexState::Ready).then_some(&self.index)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::Caller;
    use crate::collections::CollectionSettings;
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn a_declaration_visits_no_other_collection() {
        let fixture = Fixture::start();
        let collections = Collections::new(fixture.store(), fixture.audit());
        let (indexes, follower) = Indexes::follow(fixture.store().handle().clone(), collections.clone(), "gb");
        tokio::spawn(follower);
        let declare = async |name: &str, fields: &[&str]| {
            let indexes_of_name = fields.iter().map(|field| (*field).to_owned()).collect();
            let settings = CollectionSettings { indexes: indexes_of_name, ttl: None };
            collections.put(&Caller::machine(), name, settings).await.unwrap();
            indexes.status(name).await.len()
        };
        assert_eq!((declare("kept", &["a"]).await, declare("other", &["a"]).await), (2, 2));

        // A visit would build these indexes again.
        indexes.built.write().unwrap().retain(|(_, name), _| &**name != "other");
        assert_eq!((declare("new", &["a"]).await, declare("new", &[]).await), (2, 0));
        assert_eq!(indexes.read().len(), 2);
    }
}

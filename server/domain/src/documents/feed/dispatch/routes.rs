//! Finds the feeds that an update concerns: by its collection, by the prefixes of its key, and then by its value.
//!
//! A feed with a filter also *watches* the documents that its reader may hold. It gets their updates even if they no
//! longer match, so that it can tell the reader. A [`Fingerprint`] is a hash of a document's id.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use knot_engine::documents::DocumentId;
use serde_json::Value;

use crate::accounts::KeySet;
use crate::documents::feed::result::{Fingerprint, fingerprint};
use crate::documents::search::{Filter, FilterSet};

/// Feeds of all collections are listed under this name, which no collection has.
const ANY_COLLECTION: &str = "";

/// The documents that a feed is about, in any scope.
#[derive(Debug)]
pub(in crate::documents::feed) struct Interest {
    pub(in crate::documents::feed) collection: Option<String>,
    pub(in crate::documents::feed) keys: KeySet,
    pub(in crate::documents::feed) filter: Option<Arc<Filter>>,
}

/// What is known of an updated document.
#[derive(Debug)]
pub(super) enum Reading {
    Value(Value),
    Absent,
    /// The value was not read, so it may match any filter.
    Unknown,
}

/// The interests of all feeds of a board, which knows each feed by a number.
#[derive(Debug, Default)]
pub(super) struct Routes {
    feeds: BTreeMap<u64, Route>,
    /// The feeds by collection, and then by key prefix.
    buckets: BTreeMap<String, BTreeMap<Vec<u8>, Bucket>>,
    /// Each watched document, with the number of a feed that watches it.
    watchers: BTreeSet<(Fingerprint, u64)>,
}

#[derive(Debug)]
struct Route {
    interest: Interest,
    /// The feed's entries in `watchers`, so that closing it need not search those of all feeds. A feed without a filter
    /// has none.
    watched: BTreeSet<Fingerprint>,
}

/// The feeds of one collection and prefix: those without a filter, and those with one.
#[derive(Debug, Default)]
struct Bucket {
    plain: BTreeSet<u64>,
    filtered: FilterSet,
}

impl Routes {
    pub(super) fn add(&mut self, number: u64, interest: Interest) {
        for prefix in interest.keys.prefixes() {
            let prefixes = self.buckets.entry(interest.collection().to_owned()).or_default();
            let bucket = prefixes.entry(prefix.as_bytes().to_vec()).or_default();
            match &interest.filter {
                Some(filter) => bucket.filtered.insert(number, filter.clone()),
                None => _ = bucket.plain.insert(number),
            }
        }
        self.feeds.insert(number, Route { interest, watched: BTreeSet::new() });
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Interest> {
        let Route { interest, watched } = self.feeds.remove(&number)?;
        for document in watched {
            self.watchers.remove(&(document, number));
        }

        let Some(prefixes) = self.buckets.get_mut(interest.collection()) else { return Some(interest) };
        for prefix in interest.keys.prefixes() {
            let Some(bucket) = prefixes.get_mut(prefix.as_bytes()) else { continue };
            bucket.plain.remove(&number);
            bucket.filtered.remove(number);
            if bucket.plain.is_empty() && bucket.filtered.is_empty() {
                prefixes.remove(prefix.as_bytes());
            }
        }
        if prefixes.is_empty() {
            self.buckets.remove(interest.collection());
        }
        Some(interest)
    }

    /// Offers the feed all updates of its keys from now on, whatever their values.
    pub(super) fn drop_filter(&mut self, number: u64) {
        if let Some(interest) = self.remove(number) {
            self.add(number, Interest { filter: None, ..interest });
        }
    }

    pub(super) fn watch(&mut self, number: u64, id: &DocumentId) {
        if let Some(route) = self.feeds.get_mut(&number) {
            let document = fingerprint(id);
            route.watched.insert(document);
            self.watchers.insert((document, number));
        }
    }

    pub(super) fn unwatch(&mut self, number: u64, id: &DocumentId) {
        if let Some(route) = self.feeds.get_mut(&number) {
            let document = fingerprint(id);
            route.watched.remove(&document);
            self.watchers.remove(&(document, number));
        }
    }

    /// Whether the document has the feed's collection and one of its keys.
    pub(super) fn covers(&self, number: u64, id: &DocumentId) -> bool {
        self.feeds.get(&number).is_some_and(|Route { interest, .. }| {
            interest.collection.as_deref().is_none_or(|name| name == id.collection())
                && interest.keys.contains(id.key())
        })
    }

    /// Whether some feed of this document has a filter.
    pub(super) fn needs_value(&self, id: &DocumentId) -> bool {
        self.buckets_of(id).any(|bucket| !bucket.filtered.is_empty())
    }

    /// Calls `visit` with the number of each feed that needs the update. It may name a feed twice.
    pub(super) fn for_each_concerned(&self, id: &DocumentId, reading: &Reading, mut visit: impl FnMut(u64)) {
        let mut has_filters = false;
        for Bucket { plain, filtered } in self.buckets_of(id) {
            plain.iter().copied().for_each(&mut visit);
            has_filters |= !filtered.is_empty();
            match reading {
                Reading::Value(value) => filtered.matching(value).for_each(&mut visit),
                Reading::Unknown => filtered.numbers().for_each(&mut visit),
                Reading::Absent => {}
            }
        }

        // A feed with a filter also needs to know when a document that its reader holds stops matching.
        if has_filters && !self.watchers.is_empty() {
            let document = fingerprint(id);
            for (_, number) in self.watchers.range((document, 0)..=(document, u64::MAX)) {
                visit(*number);
            }
        }
    }

    fn buckets_of<'a>(&'a self, id: &'a DocumentId) -> impl Iterator<Item = &'a Bucket> {
        let collections = [id.collection(), ANY_COLLECTION].into_iter().filter_map(|name| self.buckets.get(name));
        collections.flat_map(|prefixes| at_prefixes_of(id.key().as_bytes(), prefixes))
    }
}

impl Interest {
    fn collection(&self) -> &str {
        self.collection.as_deref().unwrap_or(ANY_COLLECTION)
    }
}

/// The entries whose keys are prefixes of `key`, from the longest to the shortest.
///
/// Each step looks at the greatest entry up to a bound, which begins as `key`. That entry is either a prefix, or shows
/// how long a further prefix can be: if the greatest entry up to `abd` is `abc`, the search continues at `ab`.
fn at_prefixes_of<'a, T>(key: &'a [u8], entries: &'a BTreeMap<Vec<u8>, T>) -> impl Iterator<Item = &'a T> {
    let mut end = Bound::Included(key);
    std::iter::from_fn(move || {
        loop {
            let (found, entry) = entries.range::<[u8], _>((Bound::Unbounded, end)).next_back()?;
            let shared_bytes = key.iter().zip(found).take_while(|(one, other)| one == other).count();
            let shared = &key[..shared_bytes];
            if shared.len() == found.len() {
                end = Bound::Excluded(shared);
                return Some(entry);
            }
            end = Bound::Included(shared);
        }
    })
}

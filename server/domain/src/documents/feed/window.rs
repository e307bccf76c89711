//! The first documents of an order, for a feed with `limit`.
//!
//! The law: the reader holds exactly the matches up to the window's [`Reach`], and at most `limit`. An update moves one
//! document in or out. If that leaves too many, the last one goes, and the reach ends before it. If it leaves too few,
//! a list [extends](Window::extend) the reach, and the feed treats the documents that it names like updates.
//!
//! For example, with a limit of 2 and the matches `b`, `d` and `f`:
//!
//! ```text
//! event        reader holds    reach
//! start        b d             up to d
//! create a     a b             up to b    d is displaced
//! delete a     b d             up to d    a list after b has found d
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use knot_api::changes::ChangesQuery;
use knot_engine::Summary;
use knot_engine::documents::{DocumentId, NameError, Scope, ZONE_BYTES_MAX, is_label};
use knot_node::handle::{Handle, ServerEngine};

use crate::accounts::KeySet;
use crate::documents::Indexes;
use crate::documents::error::DocumentError;
use crate::documents::list::{self, OrderedQuery};
use crate::documents::search::{Filter, SortKey, SortOrder, Subject};

#[derive(Debug)]
pub(super) struct Window {
    query: OrderedQuery,
    limit: usize,
    /// The documents that the reader holds, in order.
    held: BTreeMap<SortKey, Summary>,
    /// Where each of those documents is in `held`.
    positions: BTreeMap<DocumentId, SortKey>,
    reach: Reach,
}

/// How far along the order the window knows all matches.
#[derive(Debug)]
enum Reach {
    Nothing,
    /// The reach ends at this position, and includes it.
    UpTo(SortKey),
    Everything,
}

/// What an update means for the reader.
#[derive(Debug)]
pub(super) enum Placement {
    /// The reader holds the document at `rank`. To make room for it, `displaced` has left the window.
    Inside { rank: String, displaced: Option<Summary> },
    /// The reader must not hold the document.
    Outside { was_inside: bool },
}

impl Window {
    /// `None` if the query has no `limit`. The window stays empty until it is [reset](Window::reset).
    pub(super) fn from_query(query: &ChangesQuery, filter: Option<Arc<Filter>>) -> Result<Option<Self>, DocumentError> {
        let invalid = |why: &str| Err(DocumentError::InvalidQuery(why.to_owned()));
        let (limit, collection) = match (query.limit, &query.collection) {
            (None, _) if query.order.is_none() && query.zone.is_none() => return Ok(None),
            (None, _) => return invalid("`order` and `zone` need a `limit`"),
            (Some(_), None) => return invalid("`limit` needs a `collection`"),
            (Some(limit), Some(collection)) => (limit, collection.clone()),
        };
        list::check_limit(limit)?;

        let scope = match query.zone.as_deref() {
            Some(zone) if !is_label(zone, ZONE_BYTES_MAX) => return Err(NameError::Zone.into()),
            zone => zone.map_or(Scope::Global, |zone| Scope::Zone(zone.into())),
        };
        let order = SortOrder::parse(query.order.as_deref().unwrap_or("key()"))?;

        let readable = Vec::new().into();
        let query = OrderedQuery { scope, collection, readable, filter, has_conflicts: query.conflicts, order };
        Ok(Some(Self { query, limit, held: BTreeMap::new(), positions: BTreeMap::new(), reach: Reach::Nothing }))
    }

    pub(super) const fn scope(&self) -> &Scope {
        &self.query.scope
    }

    /// Begins again for a reader that holds nothing.
    pub(super) fn reset(&mut self, readable: KeySet) {
        self.held = BTreeMap::new();
        self.positions = BTreeMap::new();
        self.reach = Reach::Nothing;
        self.query.readable = readable;
    }

    pub(super) fn has_room(&self) -> bool {
        self.held.len() < self.limit && !matches!(self.reach, Reach::Everything)
    }

    /// Returns the documents that now belong inside. Pass each to [`Window::update`] before the next call.
    pub(super) async fn extend(&mut self, handle: &Handle, indexes: &Indexes) -> Result<Vec<Summary>, DocumentError> {
        let after = if let Reach::UpTo(last) = &self.reach { Some(last.clone()) } else { None };
        let room = self.limit - self.held.len();
        let (found, last) = list::first(handle, indexes, &self.query, after, room).await?;
        self.reach = last.map_or(Reach::Everything, Reach::UpTo);

        let summaries = move |engine: &ServerEngine, _| found.iter().filter_map(|id| engine.summary(id)).collect();
        Ok(handle.query(summaries).await?)
    }

    /// Moves an updated document into, within or out of the window. `matching` is `None` if it is deleted or no match.
    pub(super) fn update(&mut self, summary: &Summary, matching: Option<Subject<'_>>) -> Placement {
        let was_inside = self.positions.remove(&summary.id).and_then(|old| self.held.remove(&old)).is_some();
        let position = matching.map(|document| self.query.order.key_of(document));
        let Some(position) = position.filter(|position| self.reach.includes(position)) else {
            return Placement::Outside { was_inside };
        };

        let rank = position.cursor();
        self.positions.insert(summary.id.clone(), position.clone());
        self.held.insert(position, summary.clone());

        match self.evict_excess() {
            Some(evicted) if evicted.id == summary.id => Placement::Outside { was_inside },
            displaced => Placement::Inside { rank, displaced },
        }
    }

    /// If the window holds too many documents, removes the last one and ends the reach before it.
    fn evict_excess(&mut self) -> Option<Summary> {
        if self.held.len() <= self.limit {
            return None;
        }

        let (_, evicted) = self.held.pop_last()?;
        let (last, _) = self.held.last_key_value()?;
        self.positions.remove(&evicted.id);
        self.reach = Reach::UpTo(last.clone());
        Some(evicted)
    }
}

impl Reach {
    fn includes(&self, position: &SortKey) -> bool {
        match self {
            Self::Nothing => false,
            Self::UpTo(last) => position <= last,
            Self::Everything => true,
        }
    }
}

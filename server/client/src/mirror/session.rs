//! One connection of a mirror to one server.
//!
//! A feed serves whatever its server holds. Its `snapshot-end` says whether that may lack documents, but not on earlier
//! releases. So a session also asks:
//!
//! | When | Request | Rules out |
//! |---|---|---|
//! | before every connection | `/readyz` | a server that still fetches its cluster's data, or has left |
//! | before a full snapshot | the list of the result's keys | damage that hides documents |
//! | after an empty snapshot | `/api/cluster/status` | a new server that cannot reach its peers, which counts as ready |
//!
//! The list precedes the snapshot. In the other order, a document that heals between the two would be missing unnoticed.

use knot_api::ExactValue;
use knot_api::changes::{DocumentChange, FeedEvent};
use knot_api::documents::PAGE_ROWS_MAX;
use knot_api::status::ServerStatus;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::view::{MirrorView, Mirrored, Update};
use crate::causal::CausalToken;
use crate::client::Client;
use crate::collection::Collection;
use crate::error::{Error, ErrorKind};
use crate::events::{EventStream, EventStreamError};
use crate::feed::connect;
use crate::find::{KeyedDocument, damaged, ensure_complete};
use crate::query::Query;
use crate::request::ApiRequest;
use crate::url::ServerUrl;

/// What a mirror holds of its collection.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) scope: String,
    pub(super) query: Query,
    /// A feed cannot select one key. The query then has it as its prefix.
    pub(super) key: Option<String>,
    pub(super) window: Option<Window>,
    pub(super) bytes_max: usize,
}

/// The first documents of an order.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) count: usize,
    pub(super) order: Option<String>,
}

/// An open feed.
pub(super) struct Session {
    pub(super) url: ServerUrl,
    events: EventStream,
    /// Where to resume. `None` if the next connection needs a full snapshot.
    pub(super) position: Option<String>,
    /// The server has stopped sending heartbeats.
    pub(super) is_silent: bool,
}

/// An event that matters to a mirror.
pub(super) enum Progress<T> {
    Update(Update<T>),
    SnapshotEnd,
}

impl Session {
    /// Brings a copy of `view` up to date, from `position` if the server knows it. `collection` must be pinned.
    pub(super) async fn open<T: DeserializeOwned>(
        collection: &Collection,
        selection: &Selection,
        view: &MirrorView<T>,
        position: Option<String>,
    ) -> Result<(Self, MirrorView<T>), Error> {
        let client = collection.client();
        client.with_causal_token(&CausalToken::default()).call::<IgnoredAny>(ApiRequest::get("/readyz")).await?;
        if position.is_some() && selection.window.is_none() {
            let mut session = Self::connect(collection, selection, position).await?;
            match session.catch_up(selection, view.clone()).await {
                Ok(view) => return Ok((session, view)),
                Err(error) if session.position.is_some() => return Err(error),
                // The server has reset the feed, and its data is unchecked.
                Err(_) => {}
            }
        }
        let checked = ensure_undamaged(collection, selection).await;
        if checked
            .as_ref()
            .is_err_and(|error| matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::Forbidden))
        {
            // Only the feed tells a final refusal from a token or a right that the server has not fetched yet.
            Self::connect(collection, selection, None).await?;
            ensure_undamaged(collection, selection).await?;
        } else {
            checked?;
        }
        let mut session = Self::connect(collection, selection, None).await?;
        let view = session.catch_up(selection, MirrorView::new(view.snapshots() + 1)).await;
        // The status also names the remedy.
        if view.as_ref().map_or_else(|error| matches!(error, Error::Incomplete { .. }), MirrorView::is_empty) {
            ensure_has_met_cluster(client).await?;
        }
        Ok((session, view?))
    }

    /// Cancelling it loses no event. After an error, the session is over.
    pub(super) async fn next<T: DeserializeOwned>(&mut self, selection: &Selection) -> Result<Progress<T>, Error> {
        loop {
            let event = self.events.next().await.map_err(|error| {
                self.is_silent = error == EventStreamError::Silent;
                self.interrupted(&error.to_string())
            })?;
            let parsed = FeedEvent::parse(&event.name, &event.data).map_err(|error| Error::decode(&self.url, error))?;
            let progress = match parsed {
                Some(FeedEvent::Change(change) | FeedEvent::Leave(change)) if !selection.has(&change) => None,
                Some(FeedEvent::Change(change)) if !change.deleted => {
                    Some(Progress::Update(self.decode(change, event.data.len())?))
                }
                Some(FeedEvent::Change(gone) | FeedEvent::Leave(gone)) => {
                    Some(Progress::Update((gone.key.into(), None)))
                }
                Some(FeedEvent::SnapshotEnd(end)) if end.incomplete => {
                    let why = "it has not caught up with its cluster, or has damaged data".to_owned();
                    return Err(Error::Incomplete { url: self.url.clone(), why });
                }
                Some(FeedEvent::SnapshotEnd(_)) => Some(Progress::SnapshotEnd),
                Some(FeedEvent::Reset(reset)) => {
                    self.position.take_if(|_| event.id.is_some());
                    return Err(self.interrupted(&reset.reason));
                }
                _ => None,
            };
            self.position = event.id.or(self.position.take());
            if let Some(progress) = progress {
                return Ok(progress);
            }
        }
    }

    async fn connect(collection: &Collection, selection: &Selection, position: Option<String>) -> Result<Self, Error> {
        let mut query = selection.query.to_changes(collection.name());
        query.since.clone_from(&position);
        if let Some(Window { count, order }) = &selection.window {
            (query.limit, query.order) = (Some(*count), order.clone());
            query.zone = selection.scope.strip_prefix("zone:").map(str::to_owned);
        }
        let (url, events) = connect(collection.client(), &query).await?;
        Ok(Self { url, events, position, is_silent: false })
    }

    async fn catch_up<T: DeserializeOwned>(
        &mut self,
        selection: &Selection,
        mut view: MirrorView<T>,
    ) -> Result<MirrorView<T>, Error> {
        while let Progress::Update(update) = self.next(selection).await? {
            view.apply(update, selection.bytes_max)?;
        }
        Ok(view)
    }

    fn decode<T: DeserializeOwned>(
        &self,
        change: DocumentChange<ExactValue>,
        bytes: usize,
    ) -> Result<Update<T>, Error> {
        let DocumentChange { key, etag, rank, value, .. } = change;
        let value = value.ok_or_else(|| damaged(&self.url, &key))?;
        let name = key.as_str().into();
        let document = T::deserialize(Value::from(value)).map(|value| KeyedDocument { key, etag, value });
        Ok((name, Some(Mirrored { document: document.map_err(|error| error.to_string()), rank, bytes })))
    }

    fn interrupted(&self, why: &str) -> Error {
        Error::Interrupted { url: self.url.clone(), why: format!("the feed ended: {why}") }
    }
}

impl Selection {
    fn has(&self, change: &DocumentChange<ExactValue>) -> bool {
        change.scope == self.scope && self.key.as_ref().is_none_or(|key| *key == change.key)
    }
}

/// This also fails on a server outside the collection's zone, whose feed would be empty.
async fn ensure_undamaged(collection: &Collection, selection: &Selection) -> Result<(), Error> {
    // A server that knows windows reports both in its feed.
    if selection.window.is_some() {
        return Ok(());
    }
    // A list leaves out a forbidden key as if it were missing.
    if let Some(key) = &selection.key
        && let Err(error) = collection.get::<IgnoredAny>(key).await
        && error.kind() == ErrorKind::Forbidden
    {
        return Err(error);
    }
    let mut query = selection.query.to_list();
    (query.limit, query.values) = (Some(PAGE_ROWS_MAX), Some(false));
    query.keys.extend(selection.key.clone());
    let mut pages = collection.list::<Value>(&query);
    while let Some(page) = pages.next().await? {
        ensure_complete(collection.client().server(), &page)?;
    }
    Ok(())
}

async fn ensure_has_met_cluster(client: &Client) -> Result<(), Error> {
    let status = match client.call::<ServerStatus>(ApiRequest::get("/api/cluster/status")).await {
        // The token belongs to a user, and a server that knows it has had the cluster's data.
        Err(error) if error.kind() == ErrorKind::Forbidden => return Ok(()),
        other => other?,
    };
    status.history.and_then(|history| history.joining).map_or(Ok(()), |joining| {
        let why = format!("it has not met its cluster; {}", joining.remedy);
        Err(Error::Incomplete { url: client.server().clone(), why })
    })
}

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

use super::view::{Entry, MirrorView, Update};
use crate::causal::CausalToken;
use crate::client::Client;
use crate::collection::Collection;
use crate::error::{Error, ErrorKind};
use crate::events::{EventStream, EventStreamError, ServerEvent};
use crate::feed::{connect, interrupted};
use crate::find::{KeyedDocument, damaged, ensure_complete};
use crate::query::Query;
use crate::request::ApiRequest;
use crate::url::ServerUrl;

/// What a mirror holds of its collection.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) scope: String,
    pub(super) query: Query,
    /// The only key to mirror, if any. A feed cannot select one key, so the query has it as its prefix.
    pub(super) key: Option<String>,
    pub(super) window: Option<Window>,
    pub(super) bytes_max: usize,
}

/// Limits a mirror to the first `count` documents in an order. Such a feed cannot resume from a position.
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
    /// Brings a copy of `view` up to date, from `position` if the server knows it. `collection` must be pinned to one
    /// server, so that the checks and the feed concern the same data.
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
                // The server has reset the feed. A full snapshot must follow, and that needs the check for damage.
                Err(_) => {}
            }
        }

        if let Err(error) = ensure_undamaged(collection, selection).await {
            if !matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::Forbidden) {
                return Err(error);
            }
            // The server may not have fetched the user's credential or grant yet. Only the feed tells that from a final
            // refusal, so its error counts. If it opens, the check gets a second attempt.
            Self::connect(collection, selection, None).await?;
            ensure_undamaged(collection, selection).await?;
        }

        let mut session = Self::connect(collection, selection, None).await?;
        let view = session.catch_up(selection, MirrorView::new(view.snapshots() + 1)).await;

        let may_be_joining = match &view {
            Ok(snapshot) => snapshot.is_empty(),
            // This session fails anyway, but the server's status also names the remedy.
            Err(error) => matches!(error, Error::Incomplete { .. }),
        };
        if may_be_joining {
            ensure_has_met_cluster(client).await?;
        }
        Ok((session, view?))
    }

    /// Waits for the next event that matters. Cancelling it loses none. After an error, the session is over.
    pub(super) async fn next<T: DeserializeOwned>(&mut self, selection: &Selection) -> Result<Progress<T>, Error> {
        loop {
            let event = match self.events.next().await {
                Ok(event) => event,
                Err(error) => {
                    self.is_silent = error == EventStreamError::Silent;
                    return Err(interrupted(&self.url, &error.to_string()));
                }
            };

            let progress = self.on_event(&event, selection)?;
            if event.id.is_some() {
                self.position = event.id;
            }
            if let Some(progress) = progress {
                return Ok(progress);
            }
        }
    }

    /// Returns what `event` means for the mirror, if anything.
    fn on_event<T: DeserializeOwned>(
        &mut self,
        event: &ServerEvent,
        selection: &Selection,
    ) -> Result<Option<Progress<T>>, Error> {
        let parsed = FeedEvent::parse(&event.name, &event.data).map_err(|error| Error::decode(&self.url, error))?;
        match parsed {
            Some(FeedEvent::Change(change) | FeedEvent::Leave(change)) if !selection.includes(&change) => Ok(None),
            Some(FeedEvent::Change(change)) if !change.deleted => {
                let update = self.decode(change, event.data.len())?;
                Ok(Some(Progress::Update(update)))
            }
            Some(FeedEvent::Change(gone) | FeedEvent::Leave(gone)) => {
                let removal = Update { key: gone.key.into(), entry: None };
                Ok(Some(Progress::Update(removal)))
            }
            Some(FeedEvent::SnapshotEnd(end)) if end.is_incomplete_in(&selection.scope) => {
                let why = "it has not caught up with its cluster, or has damaged data".to_owned();
                Err(Error::Incomplete { url: self.url.clone(), why })
            }
            Some(FeedEvent::SnapshotEnd(_)) => Ok(Some(Progress::SnapshotEnd)),
            Some(FeedEvent::Reset(reset)) => {
                // A reset with an id invalidates the position. One without an id only ends the connection.
                if event.id.is_some() {
                    self.position = None;
                }
                Err(interrupted(&self.url, &reset.reason))
            }
            _ => Ok(None),
        }
    }

    async fn connect(collection: &Collection, selection: &Selection, position: Option<String>) -> Result<Self, Error> {
        let mut query = selection.query.to_changes(collection.name());
        query.since.clone_from(&position);
        if let Some(Window { count, order }) = &selection.window {
            query.limit = Some(*count);
            query.order.clone_from(order);
            query.zone = selection.scope.strip_prefix("zone:").map(str::to_owned);
        }

        let (url, events) = connect(collection.client(), &query).await?;
        Ok(Self { url, events, position, is_silent: false })
    }

    /// Applies events to `view` until `snapshot-end`.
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

    /// Converts a change whose event has `bytes` bytes. A value that does not fit `T` becomes an undecodable entry.
    fn decode<T: DeserializeOwned>(
        &self,
        change: DocumentChange<ExactValue>,
        bytes: usize,
    ) -> Result<Update<T>, Error> {
        let DocumentChange { key, etag, rank, value, .. } = change;
        let value = value.ok_or_else(|| damaged(&self.url, &key))?;

        let name = key.as_str().into();
        let document = T::deserialize(Value::from(value)).map(|value| KeyedDocument { key, etag, value });
        let entry = Entry { document: document.map_err(|error| error.to_string()), rank, bytes };
        Ok(Update { key: name, entry: Some(entry) })
    }
}

impl Selection {
    /// Whether the mirror wants this document. The feed also reports other scopes, and other keys with the prefix.
    fn includes(&self, change: &DocumentChange<ExactValue>) -> bool {
        change.scope == self.scope && self.key.as_ref().is_none_or(|key| *key == change.key)
    }
}

/// Fails if damage may hide a selected document. It also fails on a server outside the collection's zone, whose feed
/// would be empty.
async fn ensure_undamaged(collection: &Collection, selection: &Selection) -> Result<(), Error> {
    // Every release that accepts a window also reports both problems in its feed.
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
    query.limit = Some(PAGE_ROWS_MAX);
    query.values = Some(false);
    query.keys.extend(selection.key.clone());

    let mut pages = collection.list::<Value>(&query);
    while let Some(page) = pages.next().await? {
        ensure_complete(collection.client().server(), &page)?;
    }
    Ok(())
}

/// Fails if the server is still joining its cluster, so that an empty snapshot proves nothing.
async fn ensure_has_met_cluster(client: &Client) -> Result<(), Error> {
    let status = match client.call::<ServerStatus>(ApiRequest::get("/api/cluster/status")).await {
        // 403 means that the server knows the user, so it has already received data from its cluster.
        Err(error) if error.kind() == ErrorKind::Forbidden => return Ok(()),
        other => other?,
    };

    if let Some(joining) = status.history.and_then(|history| history.joining) {
        let why = format!("it has not met its cluster; {}", joining.remedy);
        return Err(Error::Incomplete { url: client.server().clone(), why });
    }
    Ok(())
}

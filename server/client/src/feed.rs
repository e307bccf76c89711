//! The change feed, across lost connections.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::{Stream, stream};
use knot_api::changes::{ChangesQuery, FeedEvent};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::sleep;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::events::EventStream;
use crate::request::ApiRequest;
use crate::url::ServerUrl;

/// How often a feed tries all servers without receiving an event, before it ends. The pauses add up to 36 s.
pub const RECONNECTS_MAX: u32 = 12;
/// The first pause before a reconnection. It doubles after each attempt.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// An event or error, and the feed's position after it.
struct Step<T> {
    item: Result<FeedEvent<T>, Error>,
    position: Option<String>,
}

/// The latest state of each document, and then live changes, as a [`Stream`].
///
/// After a lost connection, the feed resumes on the same server without a gap or a duplicate. If it must use another
/// server, or the server no longer has the position, it yields [`FeedEvent::Reset`]: discard what you have built from
/// the feed, because a full snapshot follows. Every connection has its own [`FeedEvent::SnapshotEnd`].
///
/// If a value does not fit `T`, the feed yields [`ErrorKind::Decode`] and continues. Any other error is its last item.
pub struct ChangeFeed<T = Value> {
    steps: Pin<Box<dyn Stream<Item = Step<T>> + Send>>,
    position: Option<String>,
}

impl<T: DeserializeOwned + Send + 'static> ChangeFeed<T> {
    pub(crate) async fn open(client: &Client, query: &ChangesQuery) -> Result<Self, Error> {
        // A position is valid on one server, so the feed must not follow the failovers of other calls.
        let client = client.with_own_choice();
        let connection = Some(connect(&client, query).await?);
        let mut follower = Follower { client, query: query.clone(), connection, reconnects: 0, has_ended: false };

        // Reconnecting with `now` would skip changes, so the feed is open only once it has a real position.
        let mut first = None;
        while first.is_none() && follower.query.since.as_deref() == Some("now") {
            first = follower.receive().await?;
        }
        let first = first.map(|event| Step { item: Ok(event), position: follower.query.since.clone() });

        let rest = stream::unfold(follower, |mut follower| async move {
            if follower.has_ended {
                return None;
            }
            let item = follower.next().await;
            let position = follower.query.since.clone();
            Some((Step { item, position }, follower))
        });
        let steps = futures_util::StreamExt::chain(stream::iter(first), rest);
        Ok(Self { steps: Box::pin(futures_util::StreamExt::fuse(steps)), position: query.since.clone() })
    }
}

impl<T> ChangeFeed<T> {
    /// Waits for the next event. Cancelling it loses none.
    pub async fn next(&mut self) -> Option<Result<FeedEvent<T>, Error>> {
        futures_util::StreamExt::next(self).await
    }

    /// The id of the last event returned. To resume in another process, pass it as [`ChangesQuery::since`].
    #[must_use]
    pub fn position(&self) -> Option<&str> {
        self.position.as_deref()
    }
}

impl<T> Stream for ChangeFeed<T> {
    type Item = Result<FeedEvent<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(step) = ready!(self.steps.as_mut().poll_next(cx)) else {
            return Poll::Ready(None);
        };
        self.position = step.position;
        Poll::Ready(Some(step.item))
    }
}

impl<T> fmt::Debug for ChangeFeed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeFeed").field("position", &self.position).finish_non_exhaustive()
    }
}

/// Reads the events of a [`ChangeFeed`], and reconnects.
struct Follower {
    client: Client,
    /// The query for the next connection. Its `since` is the id of the last event.
    query: ChangesQuery,
    connection: Option<(ServerUrl, EventStream)>,
    /// The number of reconnections since the last event.
    reconnects: u32,
    has_ended: bool,
}

impl Follower {
    /// Waits for the next event, and reconnects after temporary failures.
    async fn next<T: DeserializeOwned>(&mut self) -> Result<FeedEvent<T>, Error> {
        loop {
            let error = match self.receive().await {
                Ok(Some(event)) => return Ok(event),
                Ok(None) => continue,
                Err(error) if error.kind() == ErrorKind::Decode => return Err(error),
                Err(error) => error,
            };

            self.connection = None;
            let is_temporary = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Behind);
            if !is_temporary || self.reconnects == RECONNECTS_MAX {
                self.has_ended = true;
                return Err(error);
            }

            sleep(PAUSE_MAX.min(PAUSE_MIN * (1 << self.reconnects))).await;
            self.reconnects += 1;
        }
    }

    /// Connects if it must. Returns `None` for an event that this release does not know.
    async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<FeedEvent<T>>, Error> {
        let (url, events) = match &mut self.connection {
            Some(connection) => connection,
            None => self.connection.insert(connect(&self.client, &self.query).await?),
        };
        let event = events.next().await.map_err(|error| interrupted(url, &error.to_string()))?;
        let parsed = FeedEvent::parse(&event.name, &event.data);

        // A reset without an id only ends the connection. The position stays valid, so the reader need not see it.
        if let Ok(Some(FeedEvent::Reset(reset))) = &parsed
            && event.id.is_none()
        {
            return Err(interrupted(url, &reset.reason));
        }

        self.reconnects = 0;
        if event.id.is_some() {
            self.query.since = event.id;
        }
        parsed.map_err(|error| Error::decode(url, error))
    }
}

/// Opens the feed. Returns the server that has answered, and its events.
pub(crate) async fn connect(client: &Client, query: &ChangesQuery) -> Result<(ServerUrl, EventStream), Error> {
    let body = client.send(ApiRequest::get("/api/changes").query(query)?).await?.into_body();
    Ok((body.url().clone(), EventStream::new(body)))
}

pub(crate) fn interrupted(url: &ServerUrl, why: &str) -> Error {
    Error::Interrupted { url: url.clone(), why: format!("the feed ended: {why}") }
}

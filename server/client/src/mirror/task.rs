//! The task of a mirror: chooses a server, reconnects, and publishes the result.
//!
//! A *session* is one open change feed on one server. Its *position* is the id of its latest event, from which only
//! that server can resume. A reader's *refresh* forces a new session, which waits for the client's writes.

use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::sleep;

use super::MirrorStatus;
use super::session::{Progress, Selection, Session};
use super::view::MirrorView;
use crate::collection::Collection;
use crate::error::{Error, ErrorKind};

/// The first pause before a reconnection. It doubles after each round in which no server could be used.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// What the readers of a mirror see.
pub(super) struct Published<T> {
    view: MirrorView<T>,
    pub(super) status: MirrorStatus,
    /// The calls of `refresh` that preceded the latest connection.
    pub(super) refreshes: u64,
}

/// The state of the background task that the clones of a mirror share.
pub(super) struct MirrorTask<T> {
    servers: Servers,
    published: Publisher<T>,
    refreshes: watch::Receiver<u64>,
}

/// The collection on each server, with the server in use first.
struct Servers {
    collections: Vec<Collection>,
    selection: Selection,
}

/// Ends the mirror visibly if the task panics in a `Deserialize` of the application, or loses its runtime.
struct Publisher<T>(watch::Sender<Published<T>>);

impl<T> Published<T> {
    pub(super) fn view(&self) -> Result<MirrorView<T>, Arc<Error>> {
        if let MirrorStatus::Ended(error) = &self.status { Err(error.clone()) } else { Ok(self.view.clone()) }
    }
}

impl<T: DeserializeOwned> MirrorTask<T> {
    /// Takes the first snapshot. Returns the task, and the session to pass to [`run`](Self::run).
    pub(super) async fn open(
        collection: &Collection,
        selection: Selection,
        refreshes: watch::Receiver<u64>,
    ) -> Result<(Self, Session), Error> {
        let clients = collection.client().rotation();
        let collections = clients.into_iter().map(|client| collection.through(client)).collect();
        let mut servers = Servers { collections, selection };
        let (session, view) = servers.connect(&MirrorView::new(0), None).await?;

        // Later calls and mirrors need not find out again which servers are down.
        collection.client().move_to(servers.collections[0].client());

        let status = MirrorStatus::Connected(session.url.clone());
        let published = Publisher(watch::Sender::new(Published { view, status, refreshes: 0 }));
        Ok((Self { servers, published, refreshes }, session))
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Published<T>> {
        self.published.0.subscribe()
    }

    /// Follows one session after another, until the mirror must end.
    pub(super) async fn run(mut self, mut session: Session) {
        let error = loop {
            let failure = self.follow(&mut session).await.err();

            // A server that hangs goes to the end of the list. Its position is not valid on the next server.
            let mut position = session.position.take();
            if session.is_silent && self.servers.collections.len() > 1 {
                self.servers.collections.rotate_left(1);
                position = None;
            }
            drop(session);

            match self.reconnect(failure, position).await {
                Ok(next) => session = next,
                Err(error) => break error,
            }
        };
        self.published.end(error);
    }

    /// Publishes live changes. Returns `Ok` when a reader asks for a refresh.
    async fn follow(&mut self, session: &mut Session) -> Result<(), Error> {
        let selection = &self.servers.selection;
        loop {
            // The refresh comes first, so that a busy feed cannot starve it.
            let progress = match select(pin!(self.refreshes.changed()), pin!(session.next(selection))).await {
                Either::Left(_) => return Ok(()),
                Either::Right((progress, _)) => progress?,
            };

            if let Progress::Update(update) = progress {
                let mut outcome = Ok(false);
                self.published.0.send_if_modified(|published| {
                    outcome = published.view.apply(update, selection.bytes_max);
                    matches!(outcome, Ok(true))
                });
                outcome?;
            }
        }
    }

    /// Retries until a session opens, and publishes its view. Fails only if the mirror must end.
    ///
    /// `failure` has ended the last session; a refresh has none. `position` belongs to the published view and the
    /// first server.
    async fn reconnect(&mut self, mut failure: Option<Error>, position: Option<String>) -> Result<Session, Error> {
        let mut pause = PAUSE_MIN;
        loop {
            if let Some(error) = failure {
                if is_final(&error) {
                    return Err(error);
                }
                self.published.0.send_modify(|published| published.status = MirrorStatus::Reconnecting(error.into()));
                sleep(with_jitter(pause)).await;
                pause = PAUSE_MAX.min(pause * 2);
            }

            let refreshes = *self.refreshes.borrow_and_update();
            let shown = self.published.0.borrow().view.clone();
            match self.servers.connect(&shown, position.clone()).await {
                Ok((session, view)) => {
                    let status = MirrorStatus::Connected(session.url.clone());
                    self.published.0.send_replace(Published { view, status, refreshes });
                    return Ok(session);
                }
                Err(error) => failure = Some(error),
            }
        }
    }
}

impl Servers {
    /// Tries each server once. If all fail, returns the error that explains most.
    async fn connect<T: DeserializeOwned>(
        &mut self,
        view: &MirrorView<T>,
        mut position: Option<String>,
    ) -> Result<(Session, MirrorView<T>), Error> {
        let mut failure: Option<Error> = None;
        for (index, collection) in self.collections.iter().enumerate() {
            // Only the first server gets the position, because no other knows it.
            let error = match Box::pin(Session::open(collection, &self.selection, view, position.take())).await {
                Ok(opened) => {
                    self.collections.rotate_left(index);
                    return Ok(opened);
                }
                Err(error) => error,
            };

            if error.kind() == ErrorKind::TooLarge {
                return Err(error);
            }
            if failure.as_ref().is_none_or(|earlier| relevance(&error) > relevance(earlier)) {
                failure = Some(error);
            }
        }
        Err(failure.expect("a client has a server"))
    }
}

impl<T> Publisher<T> {
    /// Ends the mirror and frees its documents, to which the reader may have lost the right.
    fn end(&self, error: Error) {
        self.0.send_modify(|published| {
            published.view = MirrorView::new(0);
            published.status = MirrorStatus::Ended(error.into());
        });
    }
}

impl<T> Drop for Publisher<T> {
    fn drop(&mut self) {
        if !matches!(self.0.borrow().status, MirrorStatus::Ended(_)) {
            self.end(Error::MirrorStopped);
        }
    }
}

/// Whether `error` ends the mirror: it has lost access, or its result is too large.
fn is_final(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::Forbidden | ErrorKind::TooLarge)
}

/// How much one server's error explains why the mirror cannot connect, from least to most.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Relevance {
    OtherZone,
    Unreachable,
    Refused,
    Final,
}

fn relevance(error: &Error) -> Relevance {
    if is_final(error) {
        Relevance::Final
    } else if error.kind() == ErrorKind::WrongZone {
        Relevance::OtherZone
    } else if matches!(error, Error::Unreachable { .. } | Error::Proxy { .. } | Error::Interrupted { .. }) {
        Relevance::Unreachable
    } else {
        Relevance::Refused
    }
}

/// Between half of `pause` and all of it, so that the mirrors of a failed server do not all return at once.
fn with_jitter(pause: Duration) -> Duration {
    let [random, ..] = RandomState::new().hash_one(()).to_le_bytes();
    pause * (256 + u32::from(random)) / 512
}

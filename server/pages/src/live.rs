//! Server-sent events that tell open pages to refresh. They carry no data, so each page's guard still controls access.
//!
//! The events are `page` (watched data changed), `cluster` (membership or uplink changed) and `gone` (access lost). The
//! parameters `run`, `since` and `seen` identify the rendered state: the server's boot, the position in its change
//! stream, and the number of membership transitions.
//!
//! A page *watches* documents or *topics*. A topic, such as `spaces`, names a group of system collections. The *uplink*
//! is a leaf's connection to its cluster.

use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use knot_domain::accounts::{Access, OWN_COLLECTIONS};
use knot_domain::leaves::Status;
use knot_domain::records::kind::Topic;
use knot_domain::records::registry;
use knot_engine::Summary;
use knot_engine::documents::Scope;
use knot_node::handle::{ChangeStream, Interrupt, Reader, ServerEngine};
use knot_routes::api::guard::authenticate;
use knot_routes::api::state::{Shared, stopped};
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::form::Fields;
use super::page::LOGIN;
use super::route::{Page, get, page};

/// Changes within this interval are coalesced.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// A page that has missed more changes than this always refreshes.
const MISSED_CHANGES_MAX: usize = 256;
/// A page names its topics in `watch`, separated by commas.
const TOPICS_MAX: usize = 4;
const EVICTIONS: &str = "knot.evicted";

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/live", LOGIN, get(live))]
}

/// The stream URL for a page that shows `seen` membership transitions.
pub(crate) fn address(engine: &ServerEngine, seen: u64) -> String {
    format!("/live?run={}&since={}&seen={seen}", engine.me().record.boot, engine.sequence())
}

/// The data that a page shows.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Watched {
    Nothing,
    Topic(&'static Topic),
    /// Several topics.
    Any(Vec<Watched>),
    /// All user collections.
    Documents,
    Collection(Scope, String),
    Document(Scope, String, String),
}

impl Watched {
    fn from_query(fields: &Fields) -> Self {
        let scope = || match fields.get("zone") {
            "" => Scope::Global,
            zone => Scope::Zone(zone.into()),
        };
        match (fields.get("watch"), fields.get("collection"), fields.get("key")) {
            ("documents", "", _) => Self::Documents,
            ("documents", collection, "") => Self::Collection(scope(), collection.to_owned()),
            ("documents", collection, key) => Self::Document(scope(), collection.to_owned(), key.to_owned()),
            (names, _, _) if names.contains(',') => {
                Self::Any(names.split(',').take(TOPICS_MAX).map(Self::topic).collect())
            }
            (name, _, _) => Self::topic(name),
        }
    }

    fn topic(name: &str) -> Self {
        registry::topic(name).map_or(Self::Nothing, Self::Topic)
    }

    /// Whether the caller may read the watched data.
    fn is_open_to(&self, access: &Access) -> bool {
        let caller = access.caller();
        let is_open = match self {
            Self::Nothing => true,
            Self::Topic(topic) => topic.is_open_to(caller.permissions),
            Self::Any(topics) => topics.iter().all(|topic| topic.is_open_to(access)),
            Self::Documents => !access.readable().is_empty(),
            Self::Collection(_, name) => !access.readable_keys(name).is_empty(),
            Self::Document(_, name, key) => access.readable_keys(name).contains(key),
        };
        is_open && caller.is_within_limits(true, None)
    }

    /// Whether a change concerns the page. It checks the caller's rights, because even an event without data tells that
    /// something has changed.
    fn is_about(&self, summary: &Summary, access: &Access) -> bool {
        let caller = access.caller();
        let collection = summary.id.collection();
        let key = summary.id.key();

        match self {
            Self::Nothing => false,
            Self::Topic(topic) => {
                topic.is_open_to(caller.permissions)
                    && registry::kind(collection).is_some_and(|kind| kind.notifies(topic, key, caller.user()))
            }
            Self::Any(topics) => topics.iter().any(|topic| topic.is_about(summary, access)),
            Self::Documents => !collection.starts_with(OWN_COLLECTIONS) && access.may_read(&summary.id),
            Self::Collection(scope, name) => {
                collection == name && summary.id.scope() == scope && access.may_read(&summary.id)
            }
            Self::Document(scope, name, document) => {
                collection == name && key == document && summary.id.scope() == scope && access.may_read(&summary.id)
            }
        }
    }
}

async fn live(
    State(api): State<Shared>,
    Extension(access): Extension<Access>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let fields = Fields::from_query(&uri);
    let feed = Feed::new(api, access, headers, &fields);
    let pieces = stream::unfold(feed, |feed| Box::pin(feed.next()));
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream")),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
        (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
    ];
    (headers, Body::from_stream(pieces)).into_response()
}

/// The events that the stream sends next.
#[derive(Clone, Copy, Debug, Default)]
struct Events {
    page: bool,
    cluster: bool,
    gone: bool,
    keepalive: bool,
}

impl Events {
    fn needs_refresh(self) -> bool {
        self.page || self.cluster
    }

    /// Encodes the events for the stream.
    fn text(self) -> String {
        let mut text = String::new();
        for (is_set, name) in [(self.page, "page"), (self.cluster, "cluster"), (self.gone, "gone")] {
            if is_set {
                text.extend(["event: ", name, "\ndata:\n\n"]);
            }
        }
        // A keepalive is an empty comment, which browsers ignore.
        if self.keepalive {
            text.push_str(":\n\n");
        }
        text
    }
}

/// Follows the part of a leaf's status that pages show, and holds the status seen last. It is `None` on a cluster
/// server.
struct UplinkWatch(Option<(watch::Receiver<Status>, Status)>);

impl UplinkWatch {
    /// Waits for a change of more than the traffic counters. Returns `None` at once on a cluster server.
    async fn changed(&mut self) -> Option<()> {
        let (statuses, seen) = self.0.as_mut()?;
        let shown = |status: &Status| Status { bytes_sent: 0, bytes_received: 0, ..status.clone() };
        *seen = statuses.wait_for(|status| shown(status) != shown(seen)).await.ok()?.clone();
        Some(())
    }
}

/// The event stream of one open page.
struct Feed {
    api: Shared,
    access: Access,
    /// The request's headers, with which the feed authenticates again.
    credentials: HeaderMap,
    reader: Reader,
    watched: Watched,
    run: String,
    seen: u64,
    /// Whether the feed has yet to check what the page has missed since it was rendered.
    is_new: bool,
    has_ended: bool,
    /// The feed delays the next refresh until this time.
    quiet_until: Instant,
    changes: ChangeStream,
    transitions: watch::Receiver<u64>,
    uplink: UplinkWatch,
    stopping: watch::Receiver<bool>,
}

impl Feed {
    fn new(api: Shared, access: Access, credentials: HeaderMap, fields: &Fields) -> Self {
        Self {
            changes: api.handle.changes(fields.get("since").parse().unwrap_or(0)),
            transitions: api.handle.transitions().watch(),
            uplink: UplinkWatch(api.leaf_role.uplink().ok().map(|uplink| (uplink.watch(), uplink.status()))),
            stopping: api.stopping.clone(),
            reader: Reader::new(
                api.handle.rights().of(access.caller().user()),
                api.limits.heartbeat,
                api.stopping.clone(),
            ),
            access,
            credentials,
            watched: Watched::from_query(fields),
            run: fields.get("run").to_owned(),
            seen: fields.get("seen").parse().unwrap_or(0),
            is_new: true,
            has_ended: false,
            quiet_until: Instant::now(),
            api,
        }
    }

    /// Waits for the next piece of the response. `None` ends the stream.
    async fn next(mut self) -> Option<(Result<Bytes, std::convert::Infallible>, Self)> {
        if self.has_ended {
            return None;
        }

        let events = if std::mem::take(&mut self.is_new) { self.catch_up().await? } else { self.wait().await? };
        if events.page {
            // The refresh must see these changes in the directory.
            tokio::select! {
                biased;
                () = stopped(&mut self.stopping) => return None,
                caught_up = self.api.accounts.caught_up() => caught_up.ok()?,
            }
        }

        self.has_ended = events.gone;
        self.quiet_until = Instant::now() + DEBOUNCE;
        Some((Ok(events.text().into()), self))
    }

    /// Reports what has changed between the rendering of the page and the start of the stream.
    async fn catch_up(&mut self) -> Option<Events> {
        let run = self.api.handle.query(|engine, _| engine.me().record.boot).await.ok()?;
        let missed = self.changes.next_page(MISSED_CHANGES_MAX).await.ok()?;
        self.changes.seek(missed.latest);

        // A page always refreshes if it is from another run or may have missed a purged delete.
        let is_old = self.run != run.to_string() || missed.may_miss_deletes;
        let page = is_old
            || missed.has_more
            || missed.changes.iter().any(|change| self.watched.is_about(change, &self.access));

        // The URL does not say which status of the uplink the page shows, so on a leaf it always refreshes.
        let is_leaf = self.uplink.0.is_some();
        let cluster = is_old || *self.transitions.borrow_and_update() != self.seen || is_leaf;
        Some(Events { page, cluster, gone: false, keepalive: true })
    }

    /// Waits until there is an event to send. Returns `None` if the server stops.
    async fn wait(&mut self) -> Option<Events> {
        loop {
            let mut events = Events::default();
            let accounts = &self.api.accounts;
            tokio::select! {
                biased;
                interrupt = self.reader.interrupted(|| accounts.now()) => {
                    if interrupt == Interrupt::Shutdown {
                        return None;
                    }
                    events.keepalive = interrupt == Interrupt::Heartbeat;
                    self.reauthorize(&mut events).await;
                }
                changed = self.transitions.changed() => {
                    changed.ok()?;
                    events.cluster = true;
                }
                Some(()) = self.uplink.changed() => events.cluster = true,
                first = self.changes.recv() => match first {
                    Ok(summary) => self.on_change(&summary, &mut events),
                    Err(RecvError::Lagged(_)) => events.page = true,
                    Err(RecvError::Closed) => return None,
                },
            }

            // One refresh covers all changes that arrive during the pause.
            if events.needs_refresh() {
                sleep_until(self.quiet_until).await;
            }
            self.drain(&mut events);
            if events.needs_refresh() || events.gone || events.keepalive {
                return Some(events);
            }
        }
    }

    /// Takes the changes that are already queued.
    fn drain(&mut self, events: &mut Events) {
        for _ in 0..knot_node::handle::FEED_EVENTS_MAX {
            match self.changes.try_recv() {
                Ok(summary) => self.on_change(&summary, events),
                Err(TryRecvError::Lagged(_)) => events.page = true,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            }
        }
    }

    fn on_change(&self, summary: &Summary, events: &mut Events) {
        events.page |= self.watched.is_about(summary, &self.access);
        events.cluster |= summary.id.collection() == EVICTIONS;
    }

    /// Authenticates again. The stream ends if the caller has lost access, and the page refreshes if its rights have
    /// changed.
    async fn reauthorize(&mut self, events: &mut Events) {
        let check = self.reader.right.begin_check();
        // On an error the next check is due soon.
        let Ok(access) = authenticate(&self.api, &Method::GET, &self.credentials).await else { return };
        let Some(access) = access else {
            events.gone = true;
            return;
        };
        let Ok(expires_at) = self.api.accounts.right_expires_at(access.caller()).await else { return };
        self.reader.right.confirm(check, expires_at);

        events.gone = self.watched.is_open_to(&self.access) && !self.watched.is_open_to(&access);
        events.page |= rights_differ(&self.access, &access);
        self.access = access;
    }
}

fn rights_differ(old: &Access, new: &Access) -> bool {
    new.caller().permissions != old.caller().permissions
        || new.readable() != old.readable()
        || new.writable() != old.writable()
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::DocumentId;
    use knot_engine::{Etag, Wall};

    use super::*;
    use knot_domain::accounts::{AUDIT, Caller, Directory, Permissions, ROLES, SESSIONS, USERS, Who};
    use knot_domain::spaces::{SERVERS, SPACES};
    use knot_domain::templates::TEMPLATES;

    fn change(collection: &str, key: &str) -> Summary {
        Summary {
            id: DocumentId::new(Scope::Global, collection, key).unwrap(),
            etag: Etag([0; 16]),
            deleted: false,
            revived: false,
            sequence: 1,
            modified: Wall(0),
            changes: 1,
        }
    }

    fn watched(query: &str) -> Watched {
        Watched::from_query(&Fields::from_query(&format!("/live?{query}").parse().unwrap()))
    }

    #[test]
    fn pages_refresh_only_for_watched_changes() {
        let ann = Who::User { id: "a".repeat(32), username: "ann".to_owned(), session: None };
        let ann = Directory::default().access(Caller { who: ann, ..Caller::machine() });
        let own = format!("{}.1", "a".repeat(32));
        for (query, collection, key, is_about) in [
            ("watch=documents", "plans", "trip", true),
            ("watch=documents", USERS, "1", false),
            ("watch=documents&collection=plans", "plans", "trip", true),
            ("watch=documents&collection=plans", "notes", "trip", false),
            ("watch=documents&collection=plans&key=trip", "plans", "trip", true),
            ("watch=documents&collection=plans&key=trip", "plans", "other", false),
            ("watch=documents&collection=plans&zone=eu", "plans", "trip", false),
            ("watch=accounts", ROLES, "1", true),
            ("watch=templates", TEMPLATES, "1", true),
            ("watch=templates", USERS, "1", false),
            ("watch=own", SESSIONS, &own, true),
            ("watch=own", SESSIONS, "b.1", false),
            ("watch=spaces", SPACES, "1", true),
            ("watch=spaces", SERVERS, "1", true),
            ("watch=spaces", USERS, "1", false),
            ("watch=audit", AUDIT, "1", true),
            ("watch=audit,spaces", SPACES, "1", true),
            ("watch=audit,spaces", USERS, "1", false),
            ("", "plans", "trip", false),
        ] {
            assert_eq!(watched(query).is_about(&change(collection, key), &ann), is_about, "{query} {collection}");
        }
        let nobody =
            Directory::default().access(Caller { permissions: Permissions::default(), ..ann.caller().clone() });
        assert!(!watched("watch=documents&collection=plans").is_about(&change("plans", "trip"), &nobody));
        assert!(!watched("watch=audit").is_about(&change(AUDIT, "1"), &nobody));
    }

    #[test]
    fn events_are_framed() {
        let events = Events { page: true, cluster: true, ..Events::default() };
        assert_eq!(events.text(), "event: page\ndata:\n\nevent: cluster\ndata:\n\n");
        assert_eq!(Events { keepalive: true, ..Events::default() }.text(), ":\n\n");
    }
}

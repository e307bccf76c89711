//! The client, and what its clones share.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hyper::Response;
use hyper::header::HeaderValue;
use knot_api::changes::ChangesQuery;
use knot_api::documents::{CollectionList, CollectionsQuery};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use crate::builder::ClientBuilder;
use crate::causal::{CausalToken, Ledger};
use crate::choice::ServerChoice;
use crate::collection::Collection;
use crate::connection::StreamedBody;
use crate::error::Error;
use crate::failover::{Call, Observer};
use crate::feed::ChangeFeed;
use crate::pool::Pool;
use crate::request::ApiRequest;
use crate::routing::Routing;
use crate::url::ServerUrl;

/// The calls that a client and its clones run at once. Further calls wait their turn. It also limits the idle
/// connections to each server. Streams do not count.
pub const CALLS_MAX: usize = 128;

/// A client for the servers of one cluster.
///
/// Cloning is cheap. Clones share their connections, the server in use and the causal token, and may run calls
/// concurrently. You may cancel any call by dropping its future; a cancelled write may still take effect.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Transport>,
    /// The `Authorization` header for each server.
    credentials: Arc<[Option<HeaderValue>]>,
    /// Which server gets the next request.
    choice: Arc<ServerChoice>,
    /// The causal tokens of this client's writes, and which servers are known to hold those writes.
    ledger: Arc<Mutex<Ledger>>,
}

/// What all clients from one builder share.
pub(crate) struct Transport {
    /// The servers in the order of the builder's list. There is at least one.
    pub(crate) servers: Vec<Endpoint>,
    pub(crate) settings: Settings,
    /// Each running call holds one of the [`CALLS_MAX`] permits.
    calls: Semaphore,
}

/// One server, with the idle connections to it.
pub(crate) struct Endpoint {
    pub(crate) url: ServerUrl,
    pub(crate) pool: Arc<Pool>,
}

/// The options of a [`ClientBuilder`], with the defaults filled in.
pub(crate) struct Settings {
    pub(crate) routing: Box<dyn Routing>,
    pub(crate) connect_timeout: Duration,
    pub(crate) response_timeout: Duration,
    pub(crate) reuses_connections: bool,
    pub(crate) observer: Option<Observer>,
}

impl Client {
    /// Starts with no server, no token and the default timeouts.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// The documents of a global collection. See [`Collection::in_zone`] for those of a zone.
    #[must_use]
    pub fn collection(&self, name: impl Into<String>) -> Collection {
        Collection::new(self.clone(), name.into())
    }

    /// Lists the collections. Servers of release 4524b05 answer [`NotFound`](crate::ErrorKind::NotFound).
    pub async fn collections(&self, query: &CollectionsQuery) -> Result<CollectionList, Error> {
        self.call(ApiRequest::get("/api/collections").query(query)?).await
    }

    /// Opens the change feed. `T` is the type of the values, if `query` asks for them.
    pub async fn changes<T>(&self, query: &ChangesQuery) -> Result<ChangeFeed<T>, Error>
    where
        T: DeserializeOwned + Send + 'static,
    {
        ChangeFeed::open(self, query).await
    }

    /// Calls any route, and reads its JSON response as `T`. An empty response reads as `null`.
    pub async fn call<T: DeserializeOwned>(&self, request: ApiRequest) -> Result<T, Error> {
        Ok(self.call_with_head(&request).await?.into_body())
    }

    /// Like [`call`](Self::call), but returns once the head of a successful response has arrived. There is no failover
    /// after that.
    pub async fn send(&self, request: ApiRequest) -> Result<Response<StreamedBody>, Error> {
        Box::pin(self.prepare(&request).run(|response| async { Ok(response) })).await
    }

    /// The server in use.
    #[must_use]
    pub fn server(&self) -> &ServerUrl {
        &self.shared.servers[self.choice.current()].url
    }

    /// A clone that stays with the server in use, and never fails over.
    #[must_use]
    pub fn pinned(&self) -> Self {
        self.pinned_to(self.choice.current())
    }

    /// A pinned clone for each server that this client may use.
    pub fn each_server(&self) -> impl Iterator<Item = Self> {
        self.choice.allowed().map(|server| self.pinned_to(server))
    }

    /// A clone that authenticates with `token`, such as the session of a login.
    pub fn with_token(&self, token: &str) -> Result<Self, Error> {
        Ok(Self { credentials: vec![Some(bearer(token)?); self.credentials.len()].into(), ..self.clone() })
    }

    /// A clone that sends `token` to the server at `url`, for a token that only this server knows.
    pub fn with_token_for(&self, url: &ServerUrl, token: &str) -> Result<Self, Error> {
        let token = Some(bearer(token)?);
        let mut credentials = self.credentials.to_vec();
        for (server, credential) in self.shared.servers.iter().zip(&mut credentials) {
            if server.url == *url {
                credential.clone_from(&token);
            }
        }
        Ok(Self { credentials: credentials.into(), ..self.clone() })
    }

    /// Exports all that this client depends on. The text grows by up to 1 kB with each remembered write.
    #[must_use]
    pub fn causal_token(&self) -> CausalToken {
        self.ledger().export()
    }

    /// Exports only the latest writes: about 16 documents, in at most 1 kB unless writes ran concurrently. The text is
    /// valid as a `Knot-Causal` header.
    #[must_use]
    pub fn short_causal_token(&self) -> CausalToken {
        self.ledger().export_latest()
    }

    /// Makes this client and its clones read the writes of `token` too.
    pub fn import_causal_token(&self, token: &CausalToken) {
        self.ledger().import(token);
    }

    /// Stops waiting for earlier writes. Later reads may not show them.
    pub fn drop_causal_token(&self) {
        self.ledger().clear();
    }

    /// A clone with a causal token of its own, which starts as `token`. Use one for each user of your application, so
    /// that none waits for the writes of another.
    #[must_use]
    pub fn with_causal_token(&self, token: &CausalToken) -> Self {
        let mut ledger = Ledger::new(self.shared.servers.len());
        ledger.import(token);
        Self { ledger: Arc::new(Mutex::new(ledger)), ..self.clone() }
    }

    pub(crate) fn new(urls: Vec<ServerUrl>, settings: Settings) -> Self {
        let count = urls.len();
        let servers = urls.into_iter().map(|url| Endpoint { url, pool: Arc::default() }).collect();
        Self {
            shared: Arc::new(Transport { servers, settings, calls: Semaphore::new(CALLS_MAX) }),
            credentials: vec![None; count].into(),
            choice: Arc::new(ServerChoice::new(0..count)),
            ledger: Arc::new(Mutex::new(Ledger::new(count))),
        }
    }

    /// A clone that starts at the server in use, but does not follow the failovers of other clones.
    pub(crate) fn with_own_choice(&self) -> Self {
        Self { choice: Arc::new(self.choice.fork()), ..self.clone() }
    }

    /// A pinned clone for each server that this client may use, beginning with the server in use.
    pub(crate) fn rotation(&self) -> Vec<Self> {
        self.choice.starting_at(self.choice.current()).map(|server| self.pinned_to(server)).collect()
    }

    /// Moves this client and its clones to the server of `other`, which is from [`rotation`](Self::rotation).
    pub(crate) fn move_to(&self, other: &Self) {
        self.choice.on_authenticated(other.choice.current());
    }

    /// Makes the next call look for a ready server, beginning after the server in use.
    pub(crate) fn pass_over_server(&self) {
        self.choice.pass_over();
    }

    /// Like [`call`](Self::call), but also returns the status and the headers.
    pub(crate) async fn call_with_head<T: DeserializeOwned>(&self, request: &ApiRequest) -> Result<Response<T>, Error> {
        let _permit = self.shared.calls.acquire().await.expect("the semaphore is never closed");

        // The call itself reads the body, so that a read whose body breaks off can still fail over.
        let limit = self.shared.settings.response_timeout;
        let read = |response: Response<StreamedBody>| async move {
            let (head, body) = response.into_parts();
            Ok((body.url().clone(), head, body.read(limit).await?))
        };
        let (url, head, body) = Box::pin(self.prepare(request).run(read)).await?;

        let body = if body.is_empty() { Bytes::from_static(b"null") } else { body };
        let value = serde_json::from_slice(&body).map_err(|error| Error::decode(&url, error))?;
        Ok(Response::from_parts(head, value))
    }

    fn prepare<'a>(&'a self, request: &'a ApiRequest) -> Call<'a> {
        Call {
            transport: &self.shared,
            credentials: &self.credentials,
            choice: &self.choice,
            ledger: &self.ledger,
            request,
        }
    }

    fn pinned_to(&self, server: usize) -> Self {
        Self { choice: Arc::new(ServerChoice::new(server..server + 1)), ..self.clone() }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("server", &self.server().as_str()).finish_non_exhaustive()
    }
}

fn bearer(token: &str) -> Result<HeaderValue, Error> {
    let mut value =
        HeaderValue::try_from(format!("Bearer {}", token.trim())).map_err(|_| Error::InvalidPart("the token"))?;
    value.set_sensitive(true);
    Ok(value)
}

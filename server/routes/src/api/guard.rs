//! Request middleware: authentication and authorization.
//!
//! Handlers receive a [`Caller`], and an [`Access`] that adds its [grants]. To prevent CSRF, cookie-authenticated
//! writes must be same-origin. Browsers also attach cookies to requests from other sites.
//!
//! A `Caller` has *permissions*, each for a kind of request, and `limits`, which are the scopes of its API token.
//! Grants are consulted only if those refuse the request. A causal token is no credential: it only makes the server
//! wait for earlier writes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use knot_domain::accounts::{Access, Caller, Permission, Secret, SessionKey};
use knot_engine::documents::Scope;
use knot_node::handle::CausalContext;
use tokio::time::Instant;

use super::cors::AllowedOrigin;
use super::detach::DetachOnDrop;
use super::error::ApiError;
use super::operation::{Needs, Operation};
use super::state::{Api, Shared};
use super::usage::RequestPermit;
use super::{causal, changes, cluster, collections, feeds, grants, path, query};

/// The `__Host-` prefix restricts the cookie to this host, over TLS or loopback.
pub(super) const SESSION_COOKIE: &str = "__Host-knot";
/// Fallback for plain HTTP on loopback, where Safari drops `Secure` cookies. The prefix of the regular cookie name
/// requires `Secure`.
pub const LOOPBACK_COOKIE: &str = "knot-loopback";

/// After a longer wait for its permit, a request is authenticated again.
const RIGHTS_AGE_MAX: Duration = Duration::from_millis(250);
/// With these parameters, a list can read far more documents than it returns.
const QUERY_PARAMETERS: [&str; 4] = ["where", "order", "count", "conflicts"];

/// A request extension with the remote address of the connection, which may be a proxy.
#[derive(Clone, Copy, Debug)]
pub struct Peer(pub SocketAddr);

/// A response extension with the route's path pattern, which labels the metrics.
#[derive(Clone, Copy, Debug)]
pub struct RouteLabel(pub &'static str);

/// The middleware of every operation. It authorizes the request, runs its handler and adds the common headers.
pub(super) async fn admit(api: Shared, operation: Arc<Operation>, mut request: Request) -> Response {
    // Everything from here on tells a read by its method.
    if operation.only_reads && request.method() == operation.method {
        *request.method_mut() = Method::GET;
    }

    let context = CausalContext::default();
    let is_write = !is_safe(request.method());
    let has_causal_tokens = request.headers().contains_key(causal::HEADER);

    let admitted = authorize(&api, &operation, &context, &mut request).await;
    let mut response = match admitted {
        Ok(Admission { may_see_servers, permit }) => {
            let handled = operation.handler.handle(request, Arc::clone(&api));
            let response = run(&context, permit, is_write, handled).await;
            // A 421 lists the addresses of another zone's servers.
            let is_elsewhere =
                operation.needs == Needs::Collection && response.status() == StatusCode::MISDIRECTED_REQUEST;
            if is_elsewhere && !may_see_servers { ApiError::HeldElsewhere.into_response() } else { response }
        }
        Err(error) => error.into_response(),
    };

    if is_write {
        causal::add_token(&api, &context, &mut response).await;
    } else if has_causal_tokens && operation.needs == Needs::Collection {
        response = Box::pin(causal::confirm_read(&api, context, response)).await;
    }
    if is_write || has_causal_tokens {
        causal::add_run_id(&api, &mut response);
    }
    response.extensions_mut().insert(RouteLabel(operation.path));
    // Disable heuristic caching.
    response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache"));
    response
}

/// What the guard has granted to a request.
struct Admission {
    /// Whether the caller may learn the addresses of other servers.
    may_see_servers: bool,
    permit: RequestPermit,
}

/// Waits for the request's causal tokens, then authenticates and authorizes the caller.
///
/// Unless the route is public, this adds the [`Caller`] and its [`Access`] to the request's extensions.
async fn authorize(
    api: &Api,
    operation: &Operation,
    context: &CausalContext,
    request: &mut Request,
) -> Result<Admission, ApiError> {
    let method = request.method();
    let uri = request.uri();
    let headers = request.headers();
    if operation.tag != cluster::TAG {
        refuse_write_while_leaving(api, method)?;
    }
    causal::await_header(api, context, headers).await?;

    if operation.needs == Needs::Nothing {
        if is_cross_site_write(request) {
            return Err(ApiError::CrossSite);
        }
        return Ok(Admission { may_see_servers: false, permit: RequestPermit::default() });
    }

    // The reader of a feed takes a refusal as final, so the server confirms it first.
    let is_feed = [changes::PATH, feeds::PATH].contains(&operation.path);
    let is_query = is_safe(method) && is_query(operation, uri);
    let (access, permit) = match authenticate_within_limits(api, method, headers, is_query).await? {
        Some(authenticated) => authenticated,
        None if has_deleted_user(api, headers) => return Err(ApiError::UserDeleted),
        None if is_feed => {
            return Err(Box::pin(changes::confirm_refusal(api, headers, ApiError::Unauthorized, |_| true)).await);
        }
        None => return Err(unauthorized(api, headers).await),
    };

    if let Err(refusal) = check_with_grants(&access, operation, method, uri) {
        if !is_feed {
            return Err(refusal);
        }
        let admits = |current: &Access| check_with_grants(current, operation, method, uri).is_ok();
        return Err(Box::pin(changes::confirm_refusal(api, headers, refusal, admits)).await);
    }

    let caller = access.caller().clone();
    let may_see_servers = may_see_servers(&caller);
    request.extensions_mut().insert(caller);
    request.extensions_mut().insert(access);
    Ok(Admission { may_see_servers, permit })
}

/// A server that hands its data over takes no further writes. The routes and pages of the cluster are exempt, because an
/// operator may still have to resolve what keeps the server from leaving.
#[doc(hidden)]
pub fn refuse_write_while_leaving(api: &Api, method: &Method) -> Result<(), ApiError> {
    if is_safe(method) {
        return Ok(());
    }
    api.handle.transitions().ensure_takes_writes().map_err(ApiError::NotReady)
}

/// Whether the caller may learn the addresses of other servers.
pub fn may_see_servers(caller: &Caller) -> bool {
    caller.may(Permission::ClusterInfo) || caller.may(Permission::ManageCluster)
}

/// Whether another site has made a browser send this write. On a public route, that could log the browser in to an
/// attacker's account (login CSRF).
fn is_cross_site_write(request: &Request) -> bool {
    let headers = request.headers();
    let is_from_browser = headers.contains_key("sec-fetch-site") || headers.contains_key(header::ORIGIN);
    // The response to an origin that CORS allows sets no cookie, so it cannot log the browser in.
    let is_allowed_origin = request.extensions().get::<AllowedOrigin>().is_some();
    !is_safe(request.method()) && is_from_browser && !is_same_origin(headers) && !is_allowed_origin
}

/// Allows a request by the caller's permissions, or else by its grants.
fn check_with_grants(access: &Access, operation: &Operation, method: &Method, uri: &Uri) -> Result<(), ApiError> {
    // The body names the collections, so the handler checks the rights for each feed.
    if operation.path == feeds::PATH {
        return Ok(());
    }

    check(access.caller(), operation.needs, method, uri)
        .or_else(|refused| grants::check(access, operation, uri, refused))
}

/// Whether a read counts against the user's limit on concurrent queries.
fn is_query(operation: &Operation, uri: &Uri) -> bool {
    if [super::rules::INVALID_PATH, feeds::PATH].contains(&operation.path) {
        return true;
    }

    let is_list = operation.path == changes::PATH || operation.path.ends_with("/documents/{collection}");
    if !is_list {
        return false;
    }
    let parameters = query::parse::<Vec<(String, String)>>(uri).unwrap_or_default();
    parameters.iter().any(|(name, _)| QUERY_PARAMETERS.contains(&name.as_str()))
}

/// Whether the bearer token is the key of a session of a deleted user.
///
/// The secret is not checked, because the session may have ended long ago. A caller that knows a user's id thus learns
/// whether that user is deleted, and nothing else.
fn has_deleted_user(api: &Api, headers: &HeaderMap) -> bool {
    let key = headers.get(header::AUTHORIZATION).and_then(bearer_token).and_then(SessionKey::parse);
    key.is_some_and(|key| api.accounts.directory().is_user_deleted(&key.user))
}

/// The 401 for a request without valid credentials. It tells whether this server may not know the token yet.
async fn unauthorized(api: &Api, headers: &HeaderMap) -> ApiError {
    if !headers.contains_key(header::AUTHORIZATION) {
        return ApiError::Unauthorized;
    }
    let completeness = api.handle.completeness(Scope::Global).await;
    let is_joining = completeness.is_ok_and(|completeness| !completeness.has_met_cluster());
    if is_joining { ApiError::UnauthorizedWhileJoining } else { ApiError::Unauthorized }
}

/// Runs the handler. Writes complete even if the client disconnects, and `context` records them.
pub async fn run(
    context: &CausalContext,
    permit: RequestPermit,
    is_write: bool,
    handled: BoxFuture<'static, Response>,
) -> Response {
    let handled = permit.run(is_write, handled);
    if is_write { DetachOnDrop::new(context.clone().scope(handled)).await } else { handled.await }
}

/// Checks a request against the caller's permissions and the scopes of its token. Grants do not count here.
pub fn check(caller: &Caller, needs: Needs, method: &Method, uri: &Uri) -> Result<(), ApiError> {
    let reads = is_safe(method);
    let mut collection = None;
    let is_allowed = match needs {
        Needs::Nothing | Needs::Login => true,
        Needs::OneOf(permissions) => permissions.iter().any(|permission| caller.may(*permission)),
        Needs::OwnOr(permission) => caller.may(permission) || caller.user() == named_user(uri.path()),
        Needs::Collection => {
            let name = path::collection_of(uri.path())?;
            if !reads && name.starts_with(knot_domain::accounts::OWN_COLLECTIONS) {
                return Err(ApiError::ReservedCollection);
            }
            let is_allowed = if reads { caller.may_read(&name) } else { caller.may_edit(&name) };
            collection = Some(name);
            is_allowed
        }
    };

    // A token that is limited to a collection may also follow its feed, and read its settings.
    if collection.is_none() && caller.limits.is_some() {
        collection = changes::collection_of(uri).or_else(|| collections::collection_of(method, uri));
    }
    if !caller.is_within_limits(reads, collection.as_deref()) {
        return Err(ApiError::TokenLimited);
    }
    if is_allowed { Ok(()) } else { Err(ApiError::Forbidden(needs)) }
}

/// The user id in a path below `/api/users/`.
fn named_user(path: &str) -> Option<&str> {
    path.strip_prefix("/api/users/")?.split('/').next()
}

/// Whether the method only reads.
pub fn is_safe(method: &Method) -> bool {
    *method == Method::GET || *method == Method::HEAD
}

/// Like [`authenticate`], and waits until the user's [limits](super::usage) allow another request.
pub async fn authenticate_within_limits(
    api: &Api,
    method: &Method,
    headers: &HeaderMap,
    is_query: bool,
) -> Result<Option<(Access, RequestPermit)>, ApiError> {
    let Some(access) = authenticate(api, method, headers).await? else { return Ok(None) };
    let authenticated_at = Instant::now();
    let permit = api.usage.acquire(access.caller(), is_query).await?;
    if authenticated_at.elapsed() <= RIGHTS_AGE_MAX {
        return Ok(Some((access, permit)));
    }

    // The caller may have lost rights while the request waited.
    Ok(Box::pin(authenticate(api, method, headers)).await?.map(|access| (access, permit)))
}

/// Authenticates a request by its `Authorization` header or, if it has none, by its session cookie.
///
/// Returns `None` without valid credentials.
pub async fn authenticate(api: &Api, method: &Method, headers: &HeaderMap) -> Result<Option<Access>, ApiError> {
    if let Some(authorization) = headers.get(header::AUTHORIZATION) {
        let Some(token) = bearer_token(authorization) else { return Ok(None) };
        return authenticate_bearer(api, token).await;
    }

    let Some(key) = session_from_cookie(headers) else { return Ok(None) };
    let Some(caller) = api.accounts.by_session(&key).await? else { return Ok(None) };
    // A browser also attaches the cookie to requests that other sites cause.
    if !is_safe(method) && !is_same_origin(headers) {
        return Err(ApiError::CrossSite);
    }
    Ok(Some(api.accounts.directory().access(caller)))
}

/// Authenticates a bearer token, which is the admin token, the key of a session or an API token.
async fn authenticate_bearer(api: &Api, token: &str) -> Result<Option<Access>, ApiError> {
    if is_admin_token(api, token) {
        return Ok(Some(api.accounts.directory().access(Caller::machine())));
    }

    Ok(match SessionKey::parse(token) {
        Some(key) => api.accounts.by_session(&key).await?.map(|caller| api.accounts.directory().access(caller)),
        None => api.accounts.access_by_token(&Secret::new(token)).await?,
    })
}

pub(super) fn is_admin_token(api: &Api, token: &str) -> bool {
    // Hash comparison is constant-time.
    blake3::hash(token.as_bytes()) == api.handle.admin_token().unwrap_or(api.token)
}

fn bearer_token(authorization: &HeaderValue) -> Option<&str> {
    let (scheme, token) = authorization.as_bytes().split_at_checked("Bearer ".len())?;
    if !scheme.eq_ignore_ascii_case(b"Bearer ") {
        return None;
    }
    std::str::from_utf8(token.trim_ascii()).ok()
}

/// Parses the session cookie without validating it.
pub(super) fn session_from_cookie(headers: &HeaderMap) -> Option<SessionKey> {
    let key = cookie(headers, SESSION_COOKIE).and_then(SessionKey::parse);
    if key.is_none() && is_loopback(headers) {
        return cookie(headers, LOOPBACK_COOKIE).and_then(SessionKey::parse);
    }
    key
}

/// The value of the first cookie with this name.
pub fn cookie<'a>(headers: &'a HeaderMap, wanted: &str) -> Option<&'a str> {
    cookies(headers, wanted).next()
}

/// The values of all cookies with this name. A browser can hold several, for different paths or domains.
pub(super) fn cookies<'a>(headers: &'a HeaderMap, wanted: &str) -> impl Iterator<Item = &'a str> {
    let cookies = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let pairs = cookies.flat_map(|cookies| cookies.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.filter(move |(name, _)| *name == wanted).map(|(_, value)| value)
}

/// Whether the `Host` header is a loopback name or address.
pub fn is_loopback(headers: &HeaderMap) -> bool {
    let authority = headers.get(header::HOST).and_then(|host| host.to_str().ok()?.parse::<Authority>().ok());
    authority.is_some_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']).to_ascii_lowercase();
        let is_name = host == "localhost" || host.ends_with(".localhost");
        is_name || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
    })
}

/// Whether a browser has sent the request for a page of this server, or for the user, as from the address bar.
pub fn is_same_origin(headers: &HeaderMap) -> bool {
    let text = |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(site) = headers.get("sec-fetch-site").and_then(|value| value.to_str().ok()) {
        return matches!(site, "same-origin" | "none");
    }

    match (text(header::ORIGIN), text(header::HOST)) {
        (Some(origin), Some(host)) => origin.split_once("://").is_some_and(|(_, authority)| authority == host),
        _ => false,
    }
}

/// The client address, honouring `X-Forwarded-For` from trusted proxies.
pub(super) fn client_address(api: &Api, peer: Option<&Peer>, headers: &HeaderMap) -> IpAddr {
    let peer = peer.map_or(IpAddr::from([0, 0, 0, 0]), |Peer(peer)| peer.ip().to_canonical());
    let is_trusted = |address: &IpAddr| api.trusted_proxies.iter().any(|network| network.contains(address));
    if !is_trusted(&peer) {
        return peer;
    }

    let forwarded = headers.get_all("x-forwarded-for").iter().filter_map(|value| value.to_str().ok());
    let hops: Vec<&str> = forwarded.flat_map(|hops| hops.split(',')).collect();
    let mut nearest = peer;
    // Use the rightmost untrusted hop. Earlier entries can be forged.
    for hop in hops.into_iter().rev() {
        let Ok(hop) = hop.trim().parse::<IpAddr>() else { break };
        nearest = hop.to_canonical();
        if !is_trusted(&nearest) {
            break;
        }
    }
    nearest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| ((*name).parse().unwrap(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn detects_cross_site_requests() {
        assert!(is_same_origin(&headers(&[("sec-fetch-site", "same-origin")])));
        assert!(is_same_origin(&headers(&[("sec-fetch-site", "none")])));
        assert!(is_same_origin(&headers(&[("origin", "https://knot.internal:3000"), ("host", "knot.internal:3000")])));
        for other in [
            &[("sec-fetch-site", "cross-site"), ("origin", "https://knot"), ("host", "knot")][..],
            &[("sec-fetch-site", "same-site")],
            &[("origin", "https://evil"), ("host", "knot")],
            &[("origin", "null"), ("host", "knot")],
            &[("host", "knot")],
            &[],
        ] {
            assert!(!is_same_origin(&headers(other)), "{other:?}");
        }
    }

    #[test]
    fn finds_the_session_cookie() {
        let session = "__Host-knot=00000000000000000000000000000000.secret=";
        let shown = HeaderValue::from_str(&format!("a=b; {session}; c=d")).unwrap();
        let headers: HeaderMap = [(header::COOKIE, shown)].into_iter().collect();
        assert_eq!(session_from_cookie(&headers).unwrap().secret, Secret::new("secret="));
        assert!(session_from_cookie(&HeaderMap::new()).is_none());
    }

    #[test]
    fn insecure_cookie_is_accepted_only_on_loopback() {
        let cookie = "knot-loopback=00000000000000000000000000000000.secret";
        for (host, counts) in [
            ("localhost:3000", true),
            ("knot.localhost", true),
            ("127.0.0.1:3000", true),
            ("[::1]:3000", true),
            ("knot.internal:3000", false),
            ("localhost.example", false),
            ("10.0.0.1", false),
        ] {
            assert_eq!(
                session_from_cookie(&headers(&[("host", host), ("cookie", cookie)])).is_some(),
                counts,
                "{host}"
            );
        }
    }
}

//! Serves the web applications in spaces, each on an origin of its own.
//!
//! This module decides who gets in; [`knot_domain::spaces::web_ports`] describes the login. `headers` keeps knot's
//! credentials from the application, `proxy` passes requests on, and `pipe` is one connection into the space.
//!
//! A *pass* is the cookie that opens one port for one session. A browser gets it in exchange for a *ticket*, which
//! knot's own origin issues for a *nonce* in that browser's cookie.

mod headers;
mod pipe;
mod proxy;

use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use knot_domain::accounts::{Caller, SessionKey};
use knot_domain::spaces::Audience;
use knot_domain::spaces::web_ports::WebAddress;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

pub(super) use self::proxy::Proxy;
use super::error::{ApiError, ErrorParts};
use super::guard::{self, authenticate, cookie, cookies};
use super::path::encode;
use super::query;
use super::state::Shared;

/// On a port's origin, this path exchanges a ticket for a pass. All others belong to the application.
pub const LOGIN_PATH: &str = "/.knot/login";
const PASS_COOKIE: &str = "knot-web";
const NONCE_COOKIE: &str = "knot-web-nonce";
/// How many cookies with the name of the pass are tried for one request.
const PASSES_MAX: usize = 4;
/// How long a session that another server has begun may take to arrive here.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A status and a message that knot sends instead of the application's response.
struct Refused(StatusCode, String);

impl<E: Into<ApiError>> From<E> for Refused {
    fn from(error: E) -> Self {
        let ErrorParts { status, message: error, hint } = error.into().parts();
        Self(status, if status == StatusCode::MISDIRECTED_REQUEST { format!("{error}; {hint}") } else { error.into() })
    }
}

/// One credential at one port. Only the requests of the same visit share connections to the application.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Visit {
    address: WebAddress,
    /// Whether the application expects TLS.
    has_tls: bool,
    credential: Credential,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Credential {
    None,
    Pass(String),
    /// The value of `Authorization`.
    Bearer(header::HeaderValue),
}

impl Visit {
    /// Headers that carry the bearer credential, if there is one.
    fn headers(&self) -> HeaderMap {
        let Credential::Bearer(value) = &self.credential else { return HeaderMap::new() };
        HeaderMap::from_iter([(header::AUTHORIZATION, value.clone())])
    }

    /// Authenticates the credential. Returns `None` if there is none, or if it is not valid now.
    async fn caller(&self, api: &Shared) -> Result<Option<Caller>, ApiError> {
        Ok(match &self.credential {
            Credential::None => None,
            Credential::Pass(pass) => api.spaces.web_ports().holder(pass, &self.address).await?,
            Credential::Bearer(_) => {
                authenticate(api, &Method::GET, &self.headers()).await?.map(|access| access.caller().clone())
            }
        })
    }
}

/// The web port that the `Host` header names, if it names one.
pub(crate) fn address_of(headers: &HeaderMap) -> Option<WebAddress> {
    WebAddress::of_host(headers.get(header::HOST)?.to_str().ok()?)
}

pub(super) async fn serve(api: Shared, address: WebAddress, request: Request) -> Response {
    respond(&api, address, request).await.unwrap_or_else(|Refused(status, message)| {
        let plain = [(header::CACHE_CONTROL, "no-store"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
        (status, plain, format!("knot: {message}\n")).into_response()
    })
}

/// Authenticates and authorizes a request, and passes it to the application.
async fn respond(api: &Shared, address: WebAddress, request: Request) -> Result<Response, Refused> {
    let (mut head, body) = request.into_parts();
    let origin = api.spaces.web_ports().origin(&address);
    let Some(origin) = origin.filter(|origin| headers::has_host_of(&head.headers, origin)) else {
        let why = "this name is not below this server's `wildcard_domain`";
        return Err(Refused(StatusCode::NOT_FOUND, why.to_owned()));
    };
    let port = api.spaces.web_ports().find(&address).await?;
    let site = Site { api, address: &address, origin: &origin };
    if head.uri.path() == LOGIN_PATH {
        return site.finish_login(&head.uri, &head.headers).await;
    }

    let bearer = head.headers.get(header::AUTHORIZATION).cloned().map_or(Credential::None, Credential::Bearer);
    let mut visit = Visit { address: address.clone(), has_tls: port.has_tls, credential: bearer };
    let mut caller = visit.caller(api).await?;
    if caller.is_some() || has_credential_of_knot(api, &head.headers).await? {
        // The application must not learn a credential of knot. Any other value is meant for the application.
        head.headers.remove(header::AUTHORIZATION);
    }

    // Without a valid bearer token, try the browser's pass. A public port also admits anonymous visitors.
    let is_public = port.audience == Audience::Public;
    if caller.is_none() {
        let is_own_page = headers::is_from_own_page(&head.headers, |other| site.is_of_same_space(other));
        match site.pass_holder(&head.headers).await? {
            Some((pass, holder)) if is_own_page => {
                visit.credential = Credential::Pass(pass);
                caller = Some(holder);
            }
            _ if is_public => visit.credential = Credential::None,
            Some(_) => {
                let why = "another site may not use your login at this port";
                return Err(Refused(StatusCode::FORBIDDEN, why.to_owned()));
            }
            None => return site.begin_login(&head.method, &head.uri, &head.headers),
        }
    }
    let is_for_sibling = site.is_referred_by_sibling(&head.headers);
    api.spaces.web_ports().check(caller.as_ref(), &address).await?;

    let client = guard::client_address(api, head.extensions.get(), &head.headers);
    headers::rewrite_request(&mut head.headers, &origin, client);
    let mut response = api.web_proxy.forward(api, &visit, caller, Request::from_parts(head, body)).await?;

    headers::rewrite_response(&mut response, is_public);
    if !is_public && !is_for_sibling {
        // Over plain HTTP, a request need not reveal its page, and a cached response needs no request at all.
        response.headers_mut().insert("cross-origin-resource-policy", header::HeaderValue::from_static("same-origin"));
    }
    Ok(response)
}

/// Whether `Authorization` holds a session or token of this cluster, valid or not. One that is refused now can be valid
/// later, as when its user is unblocked.
async fn has_credential_of_knot(api: &Shared, headers: &HeaderMap) -> Result<bool, ApiError> {
    let Some(secret) = super::inside::bearer(headers) else { return Ok(false) };
    let is_session =
        SessionKey::parse(secret.reveal()).is_some_and(|key| api.accounts.directory().user(&key.user).is_some());
    Ok(is_session || api.accounts.has_issued(&secret).await?)
}

/// The origin of one port, with its cookies and the steps of its login.
struct Site<'a> {
    api: &'a Shared,
    address: &'a WebAddress,
    origin: &'a str,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LoginQuery {
    ticket: String,
    /// The path to open after the login.
    to: String,
}

impl Site<'_> {
    /// Returns the first valid pass among the cookies, and its user.
    async fn pass_holder(&self, headers: &HeaderMap) -> Result<Option<(String, Caller)>, Refused> {
        let passes: Vec<&str> = cookies(headers, &self.cookie_name(PASS_COOKIE)).take(PASSES_MAX).collect();
        for pass in passes {
            if let Some(holder) = self.api.spaces.web_ports().holder(pass, self.address).await? {
                return Ok(Some((pass.to_owned(), holder)));
            }
        }
        Ok(None)
    }

    /// Sets the nonce, and redirects a browser to knot's own origin for a ticket. Other clients get a 401.
    fn begin_login(&self, method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<Response, Refused> {
        let accepts_html = headers::text(headers, "accept").is_some_and(|accepted| accepted.contains("text/html"));
        if method != Method::GET || !accepts_html {
            let how = "this port needs a login: open it in a browser, or send an API token as `Authorization: Bearer`";
            return Err(Refused(StatusCode::UNAUTHORIZED, how.to_owned()));
        }

        let ports = self.api.spaces.web_ports();
        // Keep an existing nonce, because several tabs may log in at once.
        let nonce = self.nonce(headers).map_or_else(|| ports.fresh_nonce(), str::to_owned);
        let to = encode(uri.path_and_query().map_or("/", |path| path.as_str()));
        Ok(self.redirect(&format!("{}?nonce={nonce}&to={to}", ports.login_page(self.address)), NONCE_COOKIE, &nonce))
    }

    /// Exchanges a ticket for a pass, and redirects to the page that the browser first asked for.
    async fn finish_login(&self, uri: &Uri, headers: &HeaderMap) -> Result<Response, Refused> {
        let LoginQuery { ticket, to } = query::parse(uri)?;
        let ports = self.api.spaces.web_ports();
        let nonce = self.nonce(headers).ok_or_else(|| self.login_failure())?;
        let pass = ports.redeem(&ticket, self.address, nonce).await?.ok_or_else(|| self.login_failure())?;

        // The session may have begun on another server. Until it arrives, the pass would only start another login.
        let deadline = Instant::now() + REPLICATION_TIMEOUT;
        while ports.holder(&pass, self.address).await?.is_none() {
            if Instant::now() >= deadline {
                return Err(self.login_failure());
            }
            sleep(REPLICATION_POLL_INTERVAL).await;
        }

        // The leading slash keeps the redirect on this origin.
        let to = if to.starts_with('/') && !to.contains(char::is_control) { &to } else { "/" };
        Ok(self.redirect(&format!("{}{to}", self.origin), PASS_COOKIE, &pass))
    }

    fn login_failure(&self) -> Refused {
        let why = format!("the login has expired, or the browser refuses cookies; open {}/ again", self.origin);
        Refused(StatusCode::FORBIDDEN, why)
    }

    fn nonce<'h>(&self, headers: &'h HeaderMap) -> Option<&'h str> {
        let is_nonce = |text: &&str| text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        cookie(headers, &self.cookie_name(NONCE_COOKIE)).filter(is_nonce)
    }

    /// Redirects to `location`, and sets the cookie `name`.
    fn redirect(&self, location: &str, name: &str, value: &str) -> Response {
        let secure = if self.is_https() { "; Secure" } else { "" };
        let cookie = format!("{}={value}; Path=/; HttpOnly; SameSite=Lax{secure}", self.cookie_name(name));
        let headers =
            [(header::LOCATION, location), (header::SET_COOKIE, &cookie), (header::CACHE_CONTROL, "no-store")];
        (StatusCode::SEE_OTHER, AppendHeaders(headers)).into_response()
    }

    /// Adds the prefix `__Host-`, with which no other space can set the cookie. Browsers accept it only over HTTPS.
    fn cookie_name(&self, name: &str) -> String {
        if self.is_https() { format!("__Host-{name}") } else { name.to_owned() }
    }

    fn is_https(&self) -> bool {
        self.origin.starts_with("https:")
    }

    /// Whether the request comes from a page at another port of this space.
    fn is_referred_by_sibling(&self, headers: &HeaderMap) -> bool {
        headers::referrer_origin(headers).is_some_and(|other| other != self.origin && self.is_of_same_space(&other))
    }

    /// Whether `origin` is that of a port of this space.
    fn is_of_same_space(&self, origin: &str) -> bool {
        let Some((_, host)) = origin.split_once("://") else { return false };
        let Some(other) = WebAddress::of_host(host) else { return false };
        // Any domain can have a host name of that form, so compare the whole origin too.
        other.space_id == self.address.space_id
            && self.api.spaces.web_ports().origin(&other).is_some_and(|known| known == origin)
    }
}

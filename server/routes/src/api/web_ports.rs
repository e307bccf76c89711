//! Serves the web applications in spaces, each on an origin of its own.
//!
//! This module authorizes visitors; [`knot_domain::spaces::web_ports`] describes the login. `tokens` and `headers` keep
//! knot's credentials from the application, and `unavailable` responds in place of an application that does not run.
//! `proxy` passes requests on, and `pipe` is one connection into the space.
//!
//! A *pass* is the cookie that opens one port for one session. A browser gets it in exchange for a *ticket*, which
//! knot's own origin issues for a *nonce* in that browser's cookie. The *siblings* of a port are the other ports of its
//! space. A page calls them with the *sibling pass* that it got beside its pass.

mod headers;
mod pipe;
mod proxy;
mod tokens;
mod unavailable;

use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use knot_domain::accounts::Caller;
use knot_domain::spaces::Audience;
use knot_domain::spaces::web_ports::{PassKind, WebAddress, WebPort};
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
    /// The sibling pass of the port whose page has sent the request.
    SiblingPass {
        pass: String,
        page: WebAddress,
    },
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
        let ports = api.spaces.web_ports();
        Ok(match &self.credential {
            Credential::None => None,
            Credential::Pass(pass) => ports.holder(pass, PassKind::Port, &self.address).await?,
            Credential::SiblingPass { pass, page } => {
                // The audiences can change while a connection is open.
                let may_call = ports.find(page).await?.may_call(&ports.find(&self.address).await?);
                if may_call { ports.holder(pass, PassKind::Siblings, page).await? } else { None }
            }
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
    let origins = [api.spaces.web_ports().origin(&address), api.spaces.web_ports().former_origin(&address)];
    let Some(origin) = origins.iter().flatten().find(|origin| headers::has_host_of(&head.headers, origin)).cloned()
    else {
        let why = "this name is not below this server's `wildcard_domain`";
        return Err(Refused(StatusCode::NOT_FOUND, why.to_owned()));
    };

    // A program can stay at the former origin, but a browser can log in only at the present one.
    if let [Some(present), _] = &origins
        && *present != origin
        && headers::is_page_load(&head.method, &head.headers)
    {
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        return Ok(Redirect::temporary(&format!("{present}{path}")).into_response());
    }

    let port = api.spaces.web_ports().find(&address).await?;
    let site = Site { api, address: &address, port: &port, origin: &origin };
    if head.uri.path() == LOGIN_PATH {
        return site.finish_login(&head.uri, &head.headers).await;
    }

    let is_public = port.audience == Audience::Public;
    let sender = site.sender(&head.headers).await;
    if !is_public && matches!(sender, Sender::Sibling(_)) && headers::is_preflight(&head.method, &head.headers) {
        // A preflight never has a cookie, so it must not reach the application. The request that follows needs a login,
        // and the page can read the response only if the application allows that.
        return Ok(headers::allow_preflight(&head.headers));
    }

    let bearer = head.headers.get(header::AUTHORIZATION).cloned().map_or(Credential::None, Credential::Bearer);
    let mut visit = Visit { address: address.clone(), has_tls: port.has_tls, credential: bearer };
    let mut caller = visit.caller(api).await?;
    if caller.is_some() {
        head.headers.remove(header::AUTHORIZATION);
    } else {
        tokens::remove_those_of_knot(api, &mut head.headers).await?;

        // Without a valid bearer token, try the browser's passes. A public port also admits anonymous visitors.
        match site.browser_login(&sender, &head.method, &head.headers).await? {
            Some((credential, holder)) if sender.may_use_login(&head.headers) => {
                visit.credential = credential;
                caller = Some(holder);
            }
            _ if is_public => visit.credential = Credential::None,
            Some(_) => return Err(sender.refusal()),
            None => return site.begin_login(&head.method, &head.uri, &head.headers),
        }
    }
    api.spaces.web_ports().check(caller.as_ref(), &address).await?;

    let is_page_load = headers::is_page_load(&head.method, &head.headers);
    let client = guard::client_address(api, head.extensions.get(), &head.headers);
    headers::rewrite_request(&mut head.headers, &origin, client);
    let mut response = match api.web_proxy.forward(api, &visit, caller.clone(), Request::from_parts(head, body)).await {
        Ok(response) => response,
        Err(refused) => return unavailable::explain(api, &address, caller.as_ref(), is_page_load, refused).await,
    };

    headers::rewrite_response(&mut response, is_public);
    if !is_public && !matches!(sender, Sender::Sibling(_)) {
        // Over plain HTTP, a request need not reveal its page, and a cached response needs no request at all.
        response.headers_mut().insert("cross-origin-resource-policy", header::HeaderValue::from_static("same-origin"));
    }
    Ok(response)
}

/// The page that has caused a request, as far as the browser reveals it.
enum Sender {
    /// A page of a sibling that [may call](WebPort::may_call) this port.
    Sibling(WebAddress),
    /// A page of a sibling with a wider audience.
    WiderSibling,
    /// A page of this port, of another site or of another space; or no page at all.
    Other,
}

impl Sender {
    fn may_use_login(&self, headers: &HeaderMap) -> bool {
        match self {
            Self::Sibling(_) => true,
            Self::WiderSibling | Self::Other => headers::is_from_own_page(headers),
        }
    }

    /// Why the page may not use the browser's login.
    fn refusal(&self) -> Refused {
        let why = match self {
            Self::WiderSibling => "a port with a wider audience may not use your login at this port",
            Self::Sibling(_) | Self::Other => "another site may not use your login at this port",
        };
        Refused(StatusCode::FORBIDDEN, why.to_owned())
    }
}

/// The origin of one port, with its cookies and the steps of its login.
struct Site<'a> {
    api: &'a Shared,
    address: &'a WebAddress,
    port: &'a WebPort,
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
    async fn sender(&self, headers: &HeaderMap) -> Sender {
        let ports = self.api.spaces.web_ports();
        let Some(origin) = headers::page_origin(headers) else { return Sender::Other };
        let Some(page) = origin.split_once("://").and_then(|(_, host)| WebAddress::of_host(host)) else {
            return Sender::Other;
        };
        if page.space_id != self.address.space_id || page.port == self.address.port {
            return Sender::Other;
        }

        // Any domain can have a host name of that form, so compare the whole origin too.
        let found = ports.find(&page).await.ok();
        match found.filter(|sibling| sibling.origin.as_ref() == Some(&origin)) {
            Some(sibling) if sibling.may_call(self.port) => Sender::Sibling(page),
            Some(_) => Sender::WiderSibling,
            None => Sender::Other,
        }
    }

    /// The browser's login at this port or else at the calling sibling, with its user.
    async fn browser_login(
        &self,
        sender: &Sender,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Option<(Credential, Caller)>, Refused> {
        let name = self.cookie_name(PASS_COOKIE);
        if let Some((pass, holder)) = self.pass_holder(headers, &name, PassKind::Port, self.address).await? {
            return Ok(Some((Credential::Pass(pass), holder)));
        }

        let Sender::Sibling(page) = sender else { return Ok(None) };
        // A link leads to a page whose own requests will need this port's pass, so the browser must log in.
        if headers::is_page_load(method, headers) {
            return Ok(None);
        }
        let found = self.pass_holder(headers, &sibling_cookie_name(page), PassKind::Siblings, page).await?;
        Ok(found.map(|(pass, holder)| (Credential::SiblingPass { pass, page: page.clone() }, holder)))
    }

    /// Returns the first cookie called `name` that is a valid pass from a login at `address`, and its user.
    async fn pass_holder(
        &self,
        headers: &HeaderMap,
        name: &str,
        kind: PassKind,
        address: &WebAddress,
    ) -> Result<Option<(String, Caller)>, Refused> {
        let passes: Vec<&str> = cookies(headers, name).take(PASSES_MAX).collect();
        for pass in passes {
            if let Some(holder) = self.api.spaces.web_ports().holder(pass, kind, address).await? {
                return Ok(Some((pass.to_owned(), holder)));
            }
        }
        Ok(None)
    }

    /// Sets the nonce, and redirects a browser to knot's own origin for a ticket. Other clients get a 401.
    fn begin_login(&self, method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<Response, Refused> {
        if !headers::is_page_load(method, headers) {
            let how = "this port needs a login: open it in a browser, or send an API token as `Authorization: Bearer`";
            return Err(Refused(StatusCode::UNAUTHORIZED, how.to_owned()));
        }

        let ports = self.api.spaces.web_ports();
        // Keep an existing nonce, because several tabs may log in at once.
        let nonce = self.nonce(headers).map_or_else(|| ports.fresh_nonce(), str::to_owned);
        let to = encode(uri.path_and_query().map_or("/", |path| path.as_str()));
        let location = format!("{}?nonce={nonce}&to={to}", ports.login_page(self.address));
        Ok(self.redirect(&location, &[format!("{}={nonce}", self.cookie_name(NONCE_COOKIE))]))
    }

    /// Exchanges a ticket for the passes, and redirects to the page that the browser first asked for.
    async fn finish_login(&self, uri: &Uri, headers: &HeaderMap) -> Result<Response, Refused> {
        let LoginQuery { ticket, to } = query::parse(uri)?;
        let ports = self.api.spaces.web_ports();
        let nonce = self.nonce(headers).ok_or_else(|| self.login_failure())?;
        let passes = ports.redeem(&ticket, self.address, nonce).await?.ok_or_else(|| self.login_failure())?;

        // The session may have begun on another server. Until it arrives, the pass would only start another login.
        let deadline = Instant::now() + REPLICATION_TIMEOUT;
        while ports.holder(&passes.port, PassKind::Port, self.address).await?.is_none() {
            if Instant::now() >= deadline {
                return Err(self.login_failure());
            }
            sleep(REPLICATION_POLL_INTERVAL).await;
        }

        // The leading slash keeps the redirect on this origin.
        let to = if to.starts_with('/') && !to.contains(char::is_control) { &to } else { "/" };
        let domain = ports.cookie_domain().unwrap_or_default();
        let cookies = [
            format!("{}={}", self.cookie_name(PASS_COOKIE), passes.port),
            format!("{}={}; Domain={domain}", sibling_cookie_name(self.address), passes.siblings),
        ];
        Ok(self.redirect(&format!("{}{to}", self.origin), &cookies))
    }

    fn login_failure(&self) -> Refused {
        let why = format!("the login has expired, or the browser refuses cookies; open {}/ again", self.origin);
        Refused(StatusCode::FORBIDDEN, why)
    }

    fn nonce<'h>(&self, headers: &'h HeaderMap) -> Option<&'h str> {
        let is_nonce = |text: &&str| text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        cookie(headers, &self.cookie_name(NONCE_COOKIE)).filter(is_nonce)
    }

    /// Redirects to `location`, and sets cookies that no script can read.
    fn redirect(&self, location: &str, cookies: &[String]) -> Response {
        let secure = if self.is_https() { "; Secure" } else { "" };
        let cookies = cookies
            .iter()
            .map(|cookie| (header::SET_COOKIE, format!("{cookie}; Path=/; HttpOnly; SameSite=Lax{secure}")));
        let headers = [(header::LOCATION, location), (header::CACHE_CONTROL, "no-store")];
        (StatusCode::SEE_OTHER, headers, AppendHeaders(cookies)).into_response()
    }

    /// Adds the prefix `__Host-`, with which no other space can set the cookie. Browsers accept it only over HTTPS.
    fn cookie_name(&self, name: &str) -> String {
        if self.is_https() { format!("__Host-{name}") } else { name.to_owned() }
    }

    fn is_https(&self) -> bool {
        self.origin.starts_with("https:")
    }
}

/// The browser sends the sibling passes of all ports to the whole domain, so each needs a name of its own.
fn sibling_cookie_name(WebAddress { space_id, port }: &WebAddress) -> String {
    format!("{PASS_COOKIE}-{port}-{space_id}")
}

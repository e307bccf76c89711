//! The browser steps of logins without a password: single sign-on, and the link of a leaf.
//!
//! [`begin`] puts a secret into a cookie, and sends the browser to the identity provider. The provider sends it back to
//! [`callback`] with a `code`, and with a `state` that has the secret's digest and the login's destination. The
//! callback finishes a login for the pages, and passes any other code on to its application or command.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use knot_domain::accounts::{Destination, LoginAttempt, Refusal, Secret, SignOn};
use knot_node::handle::CausalContext;
use knot_routes::api::auth::login_from;
use knot_routes::api::guard::{Peer, cookie};
use knot_routes::api::operation::Needs;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;

use super::causal;
use super::form::Fields;
use super::guard::local_path;
use super::login::{logged_in, refused, with_session};
use super::page::{PageError, Problem, Shell, show, show_as};
use super::route::{Page, get, page};

/// The time that a user has at the provider.
const LOGIN_SECONDS: u32 = 900;

pub(crate) fn pages() -> Vec<Page> {
    vec![
        page("/login/sso", Needs::Nothing, get(begin)),
        page("/login/sso/link", Needs::Nothing, get(account_form).post(begin_for_account)),
        page(SignOn::CALLBACK, Needs::Nothing, get(callback)),
        page("/login/link", Needs::Nothing, get(link_form).post(redeem_link)),
    ]
}

/// Asks the user before the code goes to the command line.
#[derive(Template)]
#[template(path = "sign_on_command.html")]
struct CommandConsent {
    shell: Shell,
    url: String,
    code: String,
}

/// Asks for the password of the account that the sign-on will link.
#[derive(Template)]
#[template(path = "sign_on_link.html")]
struct AccountForm {
    shell: Shell,
    problem: Option<Problem>,
    provider: String,
    /// Where the login continues. The content security policy lets no form redirect to the provider.
    url: Option<String>,
}

impl AccountForm {
    fn new(api: &Shared, shell: Shell) -> Result<Self, Refusal> {
        let provider = api.accounts.sign_on().settings()?.name.clone();
        Ok(Self { shell: shell.anonymous(), problem: None, provider, url: None })
    }
}

/// The page of a leaf's login link. It is a form, because a preview of the link must not spend the code.
#[derive(Template)]
#[template(path = "login_link.html")]
struct LinkForm {
    shell: Shell,
    code: String,
}

/// Holds the secret of one login. Its name is one of 256, so that two tabs can log in at once.
struct LoginCookie {
    name: String,
    is_https: bool,
}

impl LoginCookie {
    fn new(origin: &str, digest: &str) -> Self {
        let is_https = origin.starts_with("https://");
        Self { name: format!("{}knot-sso-{digest:.2}", if is_https { "__Host-" } else { "" }), is_https }
    }

    /// Returns the secret if it has this digest, which proves that this browser has begun the login.
    fn secret(&self, headers: &HeaderMap, digest: &str) -> Option<Secret> {
        cookie(headers, &self.name).map(Secret::new).filter(|secret| secret.digest() == digest)
    }

    fn clear(&self, response: Response) -> Response {
        self.set("", 0, response)
    }

    fn set(&self, value: &str, seconds: u32, response: impl IntoResponse) -> Response {
        let secure = if self.is_https { "; Secure" } else { "" };
        let text = format!("{}={value}; Path=/; HttpOnly; SameSite=Lax; Max-Age={seconds}{secure}", self.name);
        (AppendHeaders([(header::SET_COOKIE, text)]), response).into_response()
    }
}

async fn begin(
    State(api): State<Shared>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, PageError> {
    let sign_on = api.accounts.sign_on();
    let query = Fields::from_query(&uri);
    let origin = &sign_on.settings()?.url;
    let next = local_path(query.get("next")).filter(|next| next.len() <= Destination::BYTES_MAX).unwrap_or("/");

    // The cookie must belong to the host of the callback. A proxy may rewrite `Host`, so this happens only once.
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    if host != origin.split("://").nth(1) && !query.has("moved") {
        return Ok(Redirect::to(&format!("{origin}/login/sso?moved&next={}", encode(next))).into_response());
    }

    let begun = sign_on.begin(next, None, &login_from(&api, peer.as_deref(), &headers)).await?;
    let login_cookie = LoginCookie::new(origin, &begun.secret.digest());
    Ok(login_cookie.set(begun.secret.reveal(), LOGIN_SECONDS, Redirect::to(&begun.url)))
}

async fn account_form(State(api): State<Shared>, Extension(shell): Extension<Shell>) -> Result<Response, PageError> {
    Ok(show(&AccountForm::new(&api, shell)?))
}

async fn begin_for_account(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let form = AccountForm::new(&api, shell)?;
    let code = fields.optional_secret("code");
    let account = LoginAttempt { name: fields.text("name"), password: fields.secret("password"), code };

    let sign_on = api.accounts.sign_on();
    match sign_on.begin("/profile", Some(&account), &login_from(&api, peer.as_deref(), &headers)).await {
        Ok(begun) => {
            let login_cookie = LoginCookie::new(&sign_on.settings()?.url, &begun.secret.digest());
            let onward = show(&AccountForm { url: Some(begun.url), ..form });
            Ok(login_cookie.set(begun.secret.reveal(), LOGIN_SECONDS, onward))
        }
        Err(error) => {
            let problem = Problem::from_error(&error.into());
            Ok(show_as(problem.status, &AccountForm { problem: Some(problem), ..form }))
        }
    }
}

async fn callback(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, PageError> {
    let sign_on = api.accounts.sign_on();
    let query = Fields::from_query(&uri);
    let (digest, destination) = sign_on.read_state(query.get("state"))?;

    let outcome = if query.has("code") { "code" } else { "error" };
    let passed_on = format!("{outcome}={}&state={}", encode(query.get(outcome)), encode(query.get("state")));
    let next = match destination {
        // A fragment stays out of the logs of the application's web server.
        Destination::Application(url) => return Ok(Redirect::to(&format!("{url}#{passed_on}")).into_response()),
        Destination::Command(url) if query.has("code") => {
            let shell = shell.anonymous();
            return Ok(show(&CommandConsent { shell, url: format!("{url}?{passed_on}"), code: query.text("code") }));
        }
        Destination::Command(url) => return Ok(Redirect::to(&format!("{url}?{passed_on}")).into_response()),
        Destination::Page(next) => next,
    };

    let login_cookie = LoginCookie::new(&sign_on.settings()?.url, digest);
    let secret = login_cookie.secret(&headers, digest).ok_or(Refusal::LoginOver)?;
    if !query.has("code") {
        return Ok(login_cookie.clear(refused(&api, shell, provider_refusal(&query))));
    }

    // The guard records only the writes of forms, and the next page may come from another server.
    let context = CausalContext::default();
    let from = login_from(&api, peer.as_deref(), &headers);
    let mut response = match context.clone().scope(sign_on.finish(&secret, &query.secret("code"), &from)).await {
        Ok(key) => {
            let onward = Redirect::to(local_path(&next).unwrap_or("/")).into_response();
            with_session(&key, &headers, !login_cookie.is_https, onward)
        }
        Err(error) => refused(&api, shell, Problem::from_error(&error.into())),
    };
    causal::remember(&api, &context, login_cookie.is_https, &mut response).await;
    Ok(login_cookie.clear(response))
}

/// Quotes the provider's error, shortened to a bounded length.
fn provider_refusal(query: &Fields) -> Problem {
    let hint = format!("{:.100} {:.300}", query.get("error"), query.get("error_description"));
    Problem { status: StatusCode::FORBIDDEN, error: "The identity provider has refused the login.".to_owned(), hint }
}

async fn link_form(Extension(shell): Extension<Shell>, uri: Uri) -> Response {
    show(&LinkForm { shell: shell.anonymous(), code: Fields::from_query(&uri).text("code") })
}

async fn redeem_link(
    State(api): State<Shared>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let from = login_from(&api, peer.as_deref(), &headers);
    let key = api.accounts.redeem_login_link(&fields.secret("code"), &from).await?;
    Ok(logged_in(&key, &headers, Redirect::to("/")))
}

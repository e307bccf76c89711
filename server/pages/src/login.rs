//! Login and logout.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use knot_domain::accounts::{AccountError, Caller, Refusal, SESSION_MS, Secret, SessionKey};
use knot_routes::api::auth::{cookie, expired_cookie, login_from};
use knot_routes::api::guard::{LOOPBACK_COOKIE, Peer, is_loopback};
use knot_routes::api::operation::Needs;
use knot_routes::api::path::encode;
use knot_routes::api::state::{Api, Shared};

use super::factor::to_enrolment;
use super::form::{Fields, RESUME};
use super::guard::local_path;
use super::page::{LOGIN, PageError, Problem, Shell, show, show_as};
use super::route::{Page, get, page, post};

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/login", Needs::Nothing, get(form).post(log_in)), page("/logout", LOGIN, post(log_out))]
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginForm {
    shell: Shell,
    problem: Option<Problem>,
    /// No users exist yet.
    is_new: bool,
    /// Visitors may sign up without an invitation.
    is_open: bool,
    takes_passwords: bool,
    /// The name of the identity provider.
    provider: Option<String>,
    /// Set once the password was right, and the form asks for a code.
    ticket: Option<Secret>,
    email: String,
    /// The page to show after the login.
    next: String,
    /// The target path of a form that was submitted without a session. The login posts `kept` there.
    resume: String,
    /// The fields of that form.
    kept: Vec<(String, String)>,
}

impl LoginForm {
    fn sign_on_path(&self) -> String {
        format!("/login/sso?next={}", encode(if self.resume.is_empty() { &self.next } else { &self.resume }))
    }

    fn new(api: &Api, shell: Shell) -> Self {
        Self {
            shell,
            problem: None,
            is_new: api.accounts.directory().users().len() == 0,
            is_open: api.accounts.sign_up().is_open(),
            takes_passwords: api.accounts.takes_passwords(),
            provider: api.accounts.sign_on().settings().ok().map(|settings| settings.name.clone()),
            ticket: None,
            email: String::new(),
            next: String::new(),
            resume: String::new(),
            kept: Vec::new(),
        }
    }
}

async fn form(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Result<Response, PageError> {
    let next = Fields::from_query(&uri).text("next");
    if shell.who.is_some() {
        return Ok(Redirect::to(local_path(&next).unwrap_or("/")).into_response());
    }
    api.accounts.ready().await?;
    Ok(show(&LoginForm { next, ..LoginForm::new(&api, shell) }))
}

/// Renders a login page that carries `form` back to `path`.
pub(crate) fn ask_again(api: &Api, shell: Shell, path: &str, form: &Fields) -> Response {
    let problem = Problem {
        status: StatusCode::UNAUTHORIZED,
        error: "Your session has ended.".to_owned(),
        hint: "Log in to continue. Your input is preserved, except for passwords.".to_owned(),
    };
    let page = LoginForm { resume: path.to_owned(), kept: form.to_carry(), ..LoginForm::new(api, shell) };
    show_as(problem.status, &LoginForm { problem: Some(problem), ..page })
}

async fn log_in(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read_login(&api, &headers, body).await?;
    let email = fields.text("email");
    let next = fields.text("next");
    let resume = fields.text(RESUME);
    let from = login_from(&api, peer.as_deref(), &headers);

    // With a second factor, a login has two steps. The password earns a ticket, which the code then redeems.
    let ticket = fields.optional_secret("ticket");
    let outcome = match &ticket {
        Some(ticket) => api.accounts.resume_login(ticket, &fields.secret("code"), &from).await,
        None => api.accounts.login(&email, &fields.secret("password"), from).await,
    };
    let (ticket, error) = match outcome {
        Ok(key) => return Ok(logged_in(&key, &headers, redirect_after_login(&resume, &next))),
        Err(AccountError::Refused(Refusal::NeedsEnrolment)) => return Ok(to_enrolment(&email)),
        Err(AccountError::Refused(Refusal::NeedsCode(ticket))) => (Some(ticket), None),
        // The ticket is no longer valid, so the form asks for the password again.
        Err(error @ AccountError::Refused(Refusal::LoginOver)) => (None, Some(error)),
        Err(error) => (ticket, Some(error)),
    };

    let problem = error.map(|error| Problem::from_error(&error.into()));
    let status = problem.as_ref().map_or(StatusCode::UNAUTHORIZED, |problem| problem.status);
    let page = LoginForm::new(&api, shell.anonymous());
    Ok(show_as(status, &LoginForm { email, next, resume, kept: fields.carried(), ticket, problem, ..page }))
}

fn redirect_after_login(resume: &str, next: &str) -> Redirect {
    match local_path(resume) {
        // A 307 makes the browser repost the carried fields.
        Some(path) => Redirect::temporary(path),
        None => Redirect::to(local_path(next).unwrap_or("/")),
    }
}

/// Shows the login page with the reason why a login has failed.
pub(crate) fn refused(api: &Api, shell: Shell, problem: Problem) -> Response {
    show_as(problem.status, &LoginForm { problem: Some(problem), ..LoginForm::new(api, shell.anonymous()) })
}

/// Adds the cookies of a new session to the response to a form. The form's `Origin` tells whether the browser uses TLS.
pub(crate) fn logged_in(key: &SessionKey, headers: &HeaderMap, to: impl IntoResponse) -> Response {
    let is_plain = headers.get(header::ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"http://"));
    with_session(key, headers, is_plain, to.into_response())
}

/// Adds the cookies of a new session to a response. `is_plain` says that the browser uses no TLS.
pub(crate) fn with_session(key: &SessionKey, headers: &HeaderMap, is_plain: bool, to: Response) -> Response {
    let mut cookies = vec![(header::SET_COOKIE, cookie(key))];
    // Safari drops a `Secure` cookie over plain HTTP, even on loopback.
    if is_plain && is_loopback(headers) {
        cookies.push((header::SET_COOKIE, loopback_cookie(key.text().reveal(), SESSION_MS / 1_000)));
    }
    (AppendHeaders(cookies), to).into_response()
}

fn loopback_cookie(value: &str, seconds: i64) -> HeaderValue {
    let text = format!("{LOOPBACK_COOKIE}={value}; Path=/; HttpOnly; SameSite=Lax; Max-Age={seconds}");
    HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static(""))
}

async fn log_out(State(api): State<Shared>, Extension(by): Extension<Caller>) -> Result<Response, PageError> {
    api.accounts.logout(&by).await?;
    let cookies = [expired_cookie(), loopback_cookie("", 0)].map(|cookie| (header::SET_COOKIE, cookie));
    Ok((AppendHeaders(cookies), Redirect::to("/login")).into_response())
}

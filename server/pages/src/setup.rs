//! The setup page, which creates the first admin account.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{Redirect, Response};
use knot_domain::accounts::{NewUser, PASSWORD_CHARS_MIN, Secret};
use knot_routes::api::auth::login_from;
use knot_routes::api::error::ApiError;
use knot_routes::api::guard::Peer;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;

use super::form::Fields;
use super::login::logged_in;
use super::page::{PageError, Problem, Shell, show_as};
use super::route::{Page, get, page};

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/setup", Needs::Nothing, get(form).post(set_up))]
}

#[derive(Template)]
#[template(path = "setup.html")]
struct SetupForm {
    shell: Shell,
    problem: Option<Problem>,
    /// Whether the server accepts the setup code. If not, the page has no form.
    is_open: bool,
    code: String,
    username: String,
    email: String,
    password_min: usize,
}

impl SetupForm {
    async fn new(api: &Shared, shell: Shell, code: &Secret) -> Result<Self, PageError> {
        let is_open = api.accounts.accepts_setup_code(code).await?;
        let code = if is_open { code.reveal().to_owned() } else { String::new() };
        Ok(Self {
            shell,
            problem: None,
            is_open,
            code,
            username: String::new(),
            email: String::new(),
            password_min: PASSWORD_CHARS_MIN,
        })
    }

    fn show(&self) -> Response {
        let status = match &self.problem {
            Some(problem) => problem.status,
            None if self.is_open => StatusCode::OK,
            None => StatusCode::FORBIDDEN,
        };
        show_as(status, self)
    }
}

async fn form(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Result<Response, PageError> {
    api.accounts.ready().await?;
    Ok(SetupForm::new(&api, shell, &Fields::from_query(&uri).secret("code")).await?.show())
}

async fn set_up(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let code = fields.secret("code");
    let password = fields.secret("password");
    let username = fields.text("username");
    let email = fields.text("email");

    let problem = if password == fields.secret("again") {
        let new = NewUser { username: username.clone(), email: email.clone(), password, ..NewUser::default() };
        let from = login_from(&api, peer.as_deref(), &headers);
        match api.accounts.set_up(&code, new, from).await {
            Ok(key) => return Ok(logged_in(&key, &headers, Redirect::to("/?done=welcome"))),
            Err(error) => Problem::from_error(&ApiError::from(error)),
        }
    } else {
        password_mismatch()
    };

    // With an invalid code, the response is 403 whatever else was wrong.
    let form = SetupForm::new(&api, shell, &code).await?;
    let problem = if form.is_open { Some(problem) } else { None };
    Ok(SetupForm { problem, username, email, ..form }.show())
}

pub(crate) fn password_mismatch() -> Problem {
    Problem::new("The passwords do not match.", "Enter the same password in both fields.")
}

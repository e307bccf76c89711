//! The page on which a visitor creates an account.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{Redirect, Response};
use knot_domain::accounts::{AccountError, PASSWORD_CHARS_MIN, Refusal, Secret, Visitor};
use knot_routes::api::auth::login_from;
use knot_routes::api::guard::Peer;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::{Api, Shared};

use super::factor::to_enrolment;
use super::form::Fields;
use super::login::logged_in;
use super::page::{PageError, Problem, Shell, show_as};
use super::route::{Page, get, page};
use super::setup::password_mismatch;

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/signup", Needs::Nothing, get(form).post(sign_up))]
}

#[derive(Template)]
#[template(path = "signup.html")]
struct SignUpForm {
    shell: Shell,
    problem: Option<Problem>,
    /// Whether this visitor may sign up. If not, the page shows only the reason.
    is_open: bool,
    /// The code of the invitation, if any.
    code: String,
    username: String,
    email: String,
    password_min: usize,
}

async fn form(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Response {
    show(&api, shell, &Fields::from_query(&uri), None).await
}

async fn sign_up(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let username = fields.text("username");
    let email = fields.text("email");
    let password = fields.secret("password");
    if password != fields.secret("again") {
        return Ok(show(&api, shell, &fields, Some(password_mismatch())).await);
    }

    let visitor = Visitor { username, email, password, invitation: invitation(&fields) };
    Ok(match api.accounts.sign_up().sign_up(visitor, login_from(&api, peer.as_deref(), &headers)).await {
        Ok(key) => logged_in(&key, &headers, Redirect::to("/?done=signed-up")),
        Err(AccountError::Refused(Refusal::NeedsEnrolment)) => to_enrolment(&fields.text("username")),
        Err(error) => show(&api, shell, &fields, Some(Problem::from_error(&error.into()))).await,
    })
}

fn invitation(fields: &Fields) -> Option<Secret> {
    fields.optional_secret("code")
}

async fn show(api: &Api, shell: Shell, fields: &Fields, problem: Option<Problem>) -> Response {
    let closed = api.accounts.sign_up().check_open(invitation(fields).as_ref()).await.err();
    let form = SignUpForm {
        // A visitor who is logged in gets the same form, for a second account.
        shell: shell.anonymous(),
        is_open: closed.is_none(),
        problem: closed.map(|error| Problem::from_error(&error.into())).or(problem),
        code: fields.text("code"),
        username: fields.text("username"),
        email: fields.text("email"),
        password_min: PASSWORD_CHARS_MIN,
    };
    show_as(form.problem.as_ref().map_or(StatusCode::OK, |problem| problem.status), &form)
}

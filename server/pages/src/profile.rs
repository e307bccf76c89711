//! The current user's profile, password and sessions.
//!
//! A form carries its *baseline* (`was`): the values that it first showed. A field is *disputed* if both the user
//! (`mine`) and another writer (`theirs`) have changed it since. A form is *resumed* if its session had expired, and
//! the login page has posted it again; it is then shown, but not saved.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::{
    Caller, Directory, FactorStatus, PASSWORD_CHARS_MIN, Refusal, User, UserChange, time_zones,
};
use knot_routes::api::auth::login_from;
use knot_routes::api::error::{self, ApiError};
use knot_routes::api::guard::Peer;
use knot_routes::api::state::Shared;

use super::form::Fields;
use super::leaves::LeafTable;
use super::merge::{Baseline, Submission, Values, to_values, with_changes};
use super::page::{LOGIN, PageError, Problem, Shell, show_as};
use super::record::{invalid_field, plain_text};
use super::route::{Page, get, page, post};
use super::sessions::{self, SessionTable};
use super::setup::password_mismatch;
use super::users::change_of;

/// These fields stay unchanged if a form lacks them, as the form of an earlier release does.
const OPTIONAL_FIELDS: [&str; 3] = ["preferred_shell", "github_username", "ssh_public_key"];

pub(crate) fn pages() -> Vec<Page> {
    vec![
        page("/profile", LOGIN, get(profile).post(change)).preserving_input(),
        page("/profile/password", LOGIN, post(change_password)),
        page("/profile/delete", LOGIN, post(delete_account)),
        page("/profile/sessions/end", LOGIN, post(end_session)),
        page("/profile/sessions/{id}/end", LOGIN, post(end_session)),
    ]
}

#[derive(Template)]
#[template(path = "profile.html")]
struct Profile {
    shell: Shell,
    problem: Option<Problem>,
    username: String,
    user: User,
    roles: Vec<String>,
    sessions: SessionTable,
    /// The origin of single sign-on, if the server has that.
    sign_on_url: Option<String>,
    may_delete: bool,
    leaves: LeafTable,
    password_min: usize,
    /// `None` for a user without a password, and on a leaf.
    factor: Option<FactorStatus>,
    /// Serialized baseline.
    was: String,
    /// Stored values of disputed fields.
    theirs: Values,
}

impl Profile {
    async fn new(api: &Shared, shell: Shell, by: &Caller, uri: &Uri) -> Result<Self, ApiError> {
        api.accounts.ready().await?;
        let id = by.user().ok_or(Refusal::Unknown("user"))?;
        let (username, user, roles) = {
            let directory = api.accounts.directory();
            let user = directory.user(id).ok_or(Refusal::Unknown("user"))?.clone();
            let roles = user.roles.iter().filter_map(|id| directory.role(id));
            let roles = roles.map(|role| directory.role_name(&role).into_owned()).collect();
            (directory.username(&user).into_owned(), user, roles)
        };

        let sessions = SessionTable::new(api, by, id, "/profile", uri).await?;
        let leaves = LeafTable::section(api, by, Some(id)).await?;
        let has_password = !api.accounts.is_leaf() && !api.accounts.directory().uses_sign_on(id);
        let factor = if has_password { Some(api.accounts.factors().status(id).await?) } else { None };

        Ok(Self {
            shell: shell.watching(&[("watch", "own")]),
            problem: None,
            was: Baseline::new(&shown(&user)).text(),
            username,
            user,
            roles,
            sessions,
            sign_on_url: api.accounts.sign_on().settings().ok().map(|settings| settings.url.clone()),
            may_delete: api.accounts.self_deletion().is_allowed() && !api.accounts.is_leaf(),
            leaves,
            password_min: PASSWORD_CHARS_MIN,
            factor,
            theirs: Values::new(),
        })
    }

    fn mine(&self, field: &str) -> String {
        to_values(&self.user).get(field).map(plain_text).unwrap_or_default()
    }

    fn theirs(&self, field: &str) -> Option<String> {
        self.theirs.get(field).map(plain_text)
    }

    fn time_zones() -> impl Iterator<Item = &'static str> {
        time_zones()
    }

    fn refused(self, problem: Problem) -> Response {
        show_as(problem.status, &Self { problem: Some(problem), ..self })
    }
}

async fn profile(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Response, PageError> {
    Ok(show_as(StatusCode::OK, &Profile::new(&api, shell, &by, &uri).await?))
}

async fn change(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let was = Baseline::read(&fields).ok_or(error::RequestError::NoBaseline)?;
    let submission = Submission::new(was, submitted(&fields), &fields);
    let id = by.user().ok_or(Refusal::Unknown("user"))?;

    let problem = if fields.is_resumed() {
        Problem::resumed()
    } else {
        let current_password = fields.current_password();
        let from = login_from(&api, peer.as_deref(), &headers);
        let confirmation = current_password.as_ref().map(|password| (password, &from));
        let change = |_: &Directory, stored: &User| {
            let merged = submission.merge(&shown(stored), &to_values(stored));
            change_of(merged.undisputed()?)
        };
        match api.accounts.change_user_confirmed(&by, id, confirmation, change).await {
            Ok(()) => return Ok(Redirect::to("/profile?done=profile-changed").into_response()),
            Err(error) => Problem::from_error(&error.into()),
        }
    };

    // Nothing was saved. Show the input on top of what is stored now.
    let page = Profile::new(&api, shell, &by, &Uri::default()).await?;
    let shown = shown(&page.user);
    let merged = submission.merge(&shown, &to_values(&page.user));
    let theirs = merged.theirs(shown);
    let user = with_changes(&page.user, merged.changed).map_err(invalid_field)?;
    Ok(Profile { user, theirs, ..page }.refused(problem))
}

fn submitted(fields: &Fields) -> Values {
    let sent = OPTIONAL_FIELDS.into_iter().filter(|name| fields.has(name));
    let names = ["email", "timezone"].into_iter().chain(sent);
    names.map(|name| (name.to_owned(), fields.text(name).replace('\r', "").into())).collect()
}

/// The stored values that the form can change.
fn shown(user: &User) -> Values {
    let on_form = submitted(&Fields::default());
    let is_editable = |name: &str| on_form.contains_key(name) || OPTIONAL_FIELDS.contains(&name);
    to_values(user).into_iter().filter(|(name, _)| is_editable(name)).collect()
}

async fn change_password(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let page = Profile::new(&api, shell, &by, &Uri::default()).await?;
    let password = fields.secret("password");
    if password != fields.secret("again") {
        return Ok(page.refused(password_mismatch()));
    }

    let current_password = fields.secret("present");
    let from = login_from(&api, peer.as_deref(), &headers);
    let change = |_: &Directory, _: &User| Ok(UserChange { password: Some(password), ..UserChange::default() });
    match api.accounts.change_user_confirmed(&by, &page.user.id, Some((&current_password, &from)), change).await {
        Ok(()) => Ok(Redirect::to("/profile?done=password-changed").into_response()),
        Err(error) => Ok(page.refused(Problem::from_error(&error.into()))),
    }
}

async fn end_session(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    id: Option<Path<String>>,
) -> Result<Response, PageError> {
    let user = by.user().ok_or(Refusal::Unknown("user"))?;
    match sessions::revoke(&api, &by, user, id.as_ref().map(|id| id.as_str())).await {
        Ok(done) => Ok(Redirect::to(&format!("/profile?done={done}")).into_response()),
        Err(error) => Ok(Profile::new(&api, shell, &by, &Uri::default()).await?.refused(Problem::from_error(&error))),
    }
}

async fn delete_account(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let password = fields.current_password();
    let code = fields.optional_secret("code");

    let from = login_from(&api, peer.as_deref(), &headers);
    let Err(error) = api.accounts.self_deletion().delete(&by, password.as_ref(), code.as_ref(), &from).await else {
        return Ok(Redirect::to("/login").into_response());
    };
    Ok(Profile::new(&api, shell, &by, &Uri::default()).await?.refused(Problem::from_error(&error.into())))
}

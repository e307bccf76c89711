//! The space details page and its actions.
//!
//! A form carries its *baseline* (`was`): the values that it first showed. A field is *disputed* if both the user
//! (`mine`) and another writer (`theirs`) have changed it since. A form is *resumed* if its session had expired, and
//! the login page has posted it again; it is then shown, but not saved. A *guest* is a user with whom the space is
//! shared.

use std::time::Duration;

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::{AccountError, Caller, Permission};
use knot_domain::spaces::record::{CustomValue, DESCRIPTION_BYTES_MAX, SpaceRecord};
use knot_domain::spaces::{Audience, NAME_BYTES_MAX, PortChoice, SpaceChange, Start, View};
use knot_domain::templates::Template as SpaceTemplate;
use knot_domain::templates::template_index;
use knot_routes::api::state::Shared;
use serde_json::Value;

use super::status::{LastFailure, SpaceStatus};
use super::{CustomInput, FIELD, SpaceRow, custom_inputs, has_runtime, is_http_url};
use crate::form::Fields;
use crate::merge::{Baseline, Submission, Values};
use crate::moment::Moment;
use crate::page::flash::{SPACE_STARTING, SPACE_STOPPING};
use crate::page::{PageError, Problem, Shell, show, show_as};
use crate::record::plain_text;

#[derive(Template)]
#[template(path = "space.html")]
struct SpacePage {
    shell: Shell,
    problem: Option<Problem>,
    /// Whether the problem is about the current state, and so ends with it.
    is_problem_of_state: bool,
    row: SpaceRow,
    status: SpaceStatus,
    guests_may_enter: bool,
    /// The name under which `ssh` reaches the space. `None` if the template forbids SSH.
    ssh_host: Option<String>,
    /// Whether the caller has stored a public key.
    has_ssh_key: bool,
    /// Whether the template lets the owner open further web ports.
    allows_own_ports: bool,
    created: Moment,
    fields: Vec<CustomInput>,
    /// Servers that can run the space.
    nodes: Vec<String>,
    /// The values in the form's inputs.
    draft: Values,
    /// Stored values of disputed fields.
    theirs: Values,
    may_share: bool,
    may_transfer: bool,
    name_max: usize,
    text_max: usize,
}

/// A space resident in another zone.
#[derive(Template)]
#[template(path = "space_away.html")]
struct RemoteSpacePage {
    shell: Shell,
    id: String,
    zone: String,
    urls: Vec<String>,
}

impl SpacePage {
    async fn new(api: &Shared, mut shell: Shell, by: &Caller, id: &str) -> Result<Self, AccountError> {
        let view = api.spaces.read(by, id).await?;
        if is_flash_outdated(shell.done, view.state()) {
            shell.done = Some("");
        }

        // This fails for a space that is being deleted, which no user may enter.
        let access = api.spaces.access(by, id).await.unwrap_or_default();
        let places = api.spaces.places().await?;
        let candidates =
            places.values().filter(|place| place.zone == view.record.zone && place.is_alive && has_runtime(place));
        let nodes = candidates.map(|place| place.name.clone()).collect();

        let template =
            template_index(&api.accounts.directory()).get(&view.record.template_id).cloned().unwrap_or_default();
        let fields = custom_inputs(&template, |name| custom_value(&view.record, name));
        let now = api.accounts.now();
        let draft = shown(&view.record, &template);

        let rules = template_index(&api.accounts.directory()).rules(&view.record.template_id);
        let user = by.user().and_then(|id| api.accounts.directory().user(id).cloned());

        let may = |permission| view.may_change && (by.may(permission) || by.may(Permission::ManageSpaces));
        Ok(Self {
            shell: shell.watching(&[("watch", "spaces")]),
            problem: None,
            is_problem_of_state: false,
            created: Moment::new(view.record.created_at, now),
            fields,
            nodes,
            draft,
            theirs: Values::new(),
            may_share: may(Permission::ShareSpaces),
            may_transfer: may(Permission::TransferSpaces),
            name_max: NAME_BYTES_MAX,
            text_max: DESCRIPTION_BYTES_MAX,
            status: SpaceStatus::new(&api.spaces, &view, now),
            guests_may_enter: access.guests_may_enter,
            ssh_host: (!rules.without_ssh).then(|| ssh_host(&view, by)),
            has_ssh_key: user.is_some_and(|user| !user.ssh_public_key.trim().is_empty()),
            allows_own_ports: !rules.without_own_ports,
            row: SpaceRow { may_enter: access.may_enter, ..SpaceRow::new(api, view, by) },
        })
    }

    fn value(&self, field: &str) -> &str {
        self.draft.get(field).and_then(Value::as_str).unwrap_or_default()
    }

    fn mine(&self, field: &str) -> String {
        self.draft.get(field).map(plain_text).unwrap_or_default()
    }

    fn theirs(&self, field: &str) -> Option<String> {
        self.theirs.get(field).map(plain_text)
    }

    /// Whether the failure is the cause of the space's state.
    fn is_current(&self, failure: &LastFailure) -> bool {
        self.row.state == "failed" && self.status.reason.as_ref() == Some(&failure.reason)
    }

    /// The choices for a web port, with their labels. A user who may not share can only keep the audience or make the
    /// port private.
    fn audiences(&self, current: &Audience) -> Vec<(Audience, &'static str)> {
        let labels =
            ["Users who may enter the space", "Users it is shared with", "All users", "Anyone, without a login"];
        let all = Audience::ALL.into_iter().zip(labels);
        all.filter(|(audience, _)| self.may_share || audience == current || *audience == Audience::Private).collect()
    }

    /// Whether the caller has a terminal, SSH or a web port.
    fn has_way_in(&self) -> bool {
        let may_log_in = self.row.may_enter && (self.row.has_terminal || self.ssh_host.is_some());
        self.row.state != "deleting" && (may_log_in || !self.row.open_ports().is_empty())
    }

    fn may_start(&self) -> bool {
        // With a reason, the server responds and only its runtime does not. The space cannot leave a live server.
        let is_server_lost = self.row.state == "unreachable" && self.status.reason.is_none();
        is_server_lost || matches!(self.row.state, "stopped" | "failed" | "stopping")
    }
}

/// The host name that `knot space ssh-config` gives to a space.
fn ssh_host(view: &View, by: &Caller) -> String {
    let name = &view.record.name;
    if by.user() == Some(&view.record.user_id) {
        return format!("{name}.knot");
    }

    // The user pastes this into a shell, and another user has chosen the owner's name.
    let is_plain = view.owner.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain && !view.owner.is_empty() {
        format!("{name}.{}.knot", view.owner)
    } else {
        format!("{}.knot", view.record.id)
    }
}

/// Whether the flash message announces a start or stop that is over.
fn is_flash_outdated(message: Option<&str>, state: &str) -> bool {
    match message {
        Some(SPACE_STARTING) => !matches!(state, "pending" | "starting"),
        Some(SPACE_STOPPING) => state != "stopping",
        Some(_) | None => false,
    }
}

pub(super) async fn show_one(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    match SpacePage::new(&api, shell.clone(), &by, &id).await {
        Ok(page) => Ok(show(&page)),
        Err(AccountError::Elsewhere { zone, mut urls }) => {
            urls.retain(|url| is_http_url(url));
            Ok(show_as(StatusCode::MISDIRECTED_REQUEST, &RemoteSpacePage { shell, id, zone, urls }))
        }
        Err(error) => Err(error.into()),
    }
}

/// Shows the space's page with the reason why an action has failed.
pub(super) async fn refuse(
    api: &Shared,
    shell: Shell,
    by: &Caller,
    id: &str,
    problem: Problem,
) -> Result<Response, PageError> {
    let page = SpacePage::new(api, shell, by, id).await?;
    Ok(show_as(problem.status, &SpacePage { problem: Some(problem), is_problem_of_state: true, ..page }))
}

/// Answers an action with the space's page, which shows the flash message `flash_key` or the error.
async fn respond(
    api: &Shared,
    shell: Shell,
    by: &Caller,
    id: &str,
    flash_key: &str,
    outcome: Result<(), AccountError>,
) -> Result<Response, PageError> {
    match outcome {
        Ok(()) => Ok(Redirect::to(&format!("/spaces/{id}?done={flash_key}")).into_response()),
        Err(error) => refuse(api, shell, by, id, Problem::from_error(&error.into())).await,
    }
}

/// Like [`respond`], for an action that other pages offer too. They name themselves in `back`, and show the new state.
async fn respond_or_go_back(
    api: &Shared,
    shell: Shell,
    by: &Caller,
    id: &str,
    uri: &Uri,
    flash_key: &str,
    outcome: Result<(), AccountError>,
) -> Result<Response, PageError> {
    let back = match Fields::from_query(uri).get("back") {
        "dashboard" => Some("/".to_owned()),
        "list" => Some("/spaces".to_owned()),
        "terminal" => Some(format!("/spaces/{id}/terminal")),
        _ => None,
    };
    match back {
        Some(back) if outcome.is_ok() => Ok(Redirect::to(&back).into_response()),
        Some(_) | None => respond(api, shell, by, id, flash_key, outcome).await,
    }
}

/// The stored values that the form can change, by the names of their inputs.
fn shown(record: &SpaceRecord, template: &SpaceTemplate) -> Values {
    let mut values = Values::new();
    for (name, text) in [("name", &record.name), ("description", &record.description), ("note", &record.note)] {
        values.insert(name.to_owned(), text.clone().into());
    }
    for field in &template.custom_fields {
        values.insert(format!("{FIELD}{}", field.name), custom_value(record, &field.name).into());
    }
    values
}

/// The stored value of a custom field, or an empty string.
fn custom_value(record: &SpaceRecord, name: &str) -> String {
    let stored = record.custom_fields.iter().find(|field| field.name == name);
    stored.map(|field| field.value.clone()).unwrap_or_default()
}

/// Reads the input for each field of `stored`. This form carries its baseline as plain text, in `was:NAME` inputs.
fn read_submission(fields: &Fields, stored: &Values) -> Submission {
    let mut was = Values::new();
    let mut mine = Values::new();
    for name in stored.keys() {
        was.insert(name.clone(), fields.multiline(&format!("was:{name}")).into());
        mine.insert(name.clone(), fields.multiline(name).into());
    }
    Submission::new(Baseline::new(&was), mine, fields)
}

pub(super) async fn change(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let record = api.spaces.read(&by, &id).await?.record;
    let template: SpaceTemplate =
        template_index(&api.accounts.directory()).get(&record.template_id).cloned().unwrap_or_default();

    let stored = shown(&record, &template);
    let merged = read_submission(&fields, &stored).merge(&stored, &stored);
    let draft: Values = stored.clone().into_iter().chain(merged.changed.clone()).collect();
    let theirs = merged.theirs(stored);

    let problem = if fields.is_resumed() {
        Problem::resumed()
    } else {
        let outcome = match merged.undisputed() {
            Ok(changed) => api.spaces.change(&by, &id, change_of(&changed)).await,
            Err(refusal) => Err(refusal.into()),
        };
        let Err(error) = outcome else {
            return Ok(Redirect::to(&format!("/spaces/{id}?done=space-changed")).into_response());
        };
        Problem::from_error(&error.into())
    };

    let page = SpacePage::new(&api, shell, &by, &id).await?;
    Ok(show_as(problem.status, &SpacePage { problem: Some(problem), draft, theirs, ..page }))
}

fn change_of(changed: &Values) -> SpaceChange {
    let text = |name: &str| changed.get(name).and_then(Value::as_str).map(str::to_owned);
    let custom = changed.iter().filter_map(|(name, value)| {
        let name = name.strip_prefix(FIELD)?.to_owned();
        let value = value.as_str()?.to_owned();
        Some(CustomValue { name, value })
    });
    SpaceChange {
        name: text("name").map(|name| name.trim().to_owned()),
        description: text("description"),
        note: text("note"),
        custom_fields: Some(custom.collect()),
    }
}

pub(super) async fn start(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let node = Fields::read(&api, &headers, body).await?.text("node");
    let start = if node.is_empty() { Start::Somewhere } else { Start::On(&node) };
    let outcome = api.spaces.start(&by, &id, start).await;
    respond_or_go_back(&api, shell, &by, &id, &uri, "space-started", outcome).await
}

pub(super) async fn restart(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    let outcome = api.spaces.start(&by, &id, Start::Again).await;
    respond(&api, shell, &by, &id, "space-started", outcome).await
}

pub(super) async fn stop(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, PageError> {
    let outcome = api.spaces.stop(&by, &id).await;
    respond_or_go_back(&api, shell, &by, &id, &uri, "space-stopped", outcome).await
}

pub(super) async fn share(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let user = Fields::read(&api, &headers, body).await?.text("user");
    let outcome = api.spaces.share(&by, &id, &user).await;
    respond(&api, shell, &by, &id, "space-shared", outcome).await
}

pub(super) async fn unshare(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let user = Fields::read(&api, &headers, body).await?.text("user");
    let outcome = api.spaces.unshare(&by, &id, Some(&user)).await;
    respond(&api, shell, &by, &id, "space-shared", outcome).await
}

pub(super) async fn set_access(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let admits = Fields::read(&api, &headers, body).await?.get("guests") == "allow";
    let outcome = api.spaces.admit_guests(&by, &id, admits).await;
    respond(&api, shell, &by, &id, "space-shared", outcome).await
}

pub(super) async fn postpone(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    let outcome = api.spaces.postpone(&by, &id, Duration::from_hours(1)).await;
    respond(&api, shell, &by, &id, "space-postponed", outcome.map(drop)).await
}

/// Sets the audience of a port, or opens a port. Only the form for a new port has a protocol.
pub(super) async fn choose_port(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let port = fields.get("port").parse().unwrap_or_default();
    let audience = Audience::named(fields.get("audience")).unwrap_or_default();
    let has_tls = fields.has("protocol").then(|| fields.get("protocol") == "https");

    let outcome = api.spaces.choose_port(&by, &id, PortChoice { port, audience, has_tls }).await;
    let flash_key = if has_tls.is_some() { "space-port-opened" } else { "space-shared" };
    respond(&api, shell, &by, &id, flash_key, outcome).await
}

pub(super) async fn close_port(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let port = Fields::read(&api, &headers, body).await?.get("port").parse().unwrap_or_default();
    let outcome = api.spaces.close_port(&by, &id, port).await;
    respond(&api, shell, &by, &id, "space-port-closed", outcome).await
}

pub(super) async fn transfer(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let user = Fields::read(&api, &headers, body).await?.text("user");
    match api.spaces.transfer(&by, &id, &user).await {
        // The previous owner may have lost access.
        Ok(()) => Ok(Redirect::to("/spaces?done=space-given").into_response()),
        Err(error) => refuse(&api, shell, &by, &id, Problem::from_error(&error.into())).await,
    }
}

pub(super) async fn remove(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    match api.spaces.delete(&by, &id).await {
        Ok(()) => Ok(Redirect::to("/spaces?done=space-deleted").into_response()),
        Err(error) => refuse(&api, shell, &by, &id, Problem::from_error(&error.into())).await,
    }
}

//! The list of spaces, and what the other pages of spaces share.
//!
//! A *guest* is a user with whom a space is shared. A *resident* space is stored only in its zone; other zones list it
//! as `Away`. A `Place` describes one server, with its container runtime and the number of its spaces.

mod create;
mod details;
mod status;
mod terminal;
mod web_login;

use std::collections::BTreeMap;

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_domain::accounts::{Caller, Permission};
use knot_domain::spaces::web_ports::WebPort;
use knot_domain::spaces::{Audience, Away, Place, View};
use knot_domain::templates::{CustomField, Template as SpaceTemplate, template_index};
use knot_routes::api::guard::may_see_servers;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;

use super::listing::{Column, Listing, SortKey};
use super::moment::Moment;
use super::page::{PageError, Shell, show};
use super::route::{Page, get, page, post};

/// Input name prefix for custom fields.
const FIELD: &str = "field:";

pub(crate) fn pages() -> Vec<Page> {
    const USES: Needs = Needs::OneOf(&[Permission::UseSpaces, Permission::ManageSpaces]);
    vec![
        page("/spaces", USES, get(list).post(create::submit)).preserving_input(),
        page("/spaces/new", USES, get(create::form)),
        page("/spaces/{id}", USES, get(details::show_one).post(details::change)).preserving_input(),
        page("/spaces/{id}/terminal", USES, get(terminal::open)),
        page("/spaces/{id}/start", USES, post(details::start)),
        page("/spaces/{id}/restart", USES, post(details::restart)),
        page("/spaces/{id}/stop", USES, post(details::stop)),
        page("/spaces/{id}/postpone", USES, post(details::postpone)),
        page("/spaces/{id}/audience", USES, post(details::choose_port)),
        page("/spaces/{id}/close-port", USES, post(details::close_port)),
        page("/spaces/{id}/web/{port}", USES, get(web_login::issue)),
        page("/spaces/{id}/share", USES, post(details::share)),
        page("/spaces/{id}/unshare", USES, post(details::unshare)),
        page("/spaces/{id}/access", USES, post(details::set_access)),
        page("/spaces/{id}/transfer", USES, post(details::transfer)),
        page("/spaces/{id}/delete", USES, post(details::remove)),
    ]
}

const COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("state", "State"),
    ("since", "Since"),
    ("server", "Server"),
    ("zone", "Zone"),
    ("template", "Template"),
    ("owner", "Owner"),
    ("", "Actions"),
];

/// The dashboard lists this many spaces.
const OWN_ROWS_MAX: usize = 20;

/// A space as one caller sees it, in a list or on its own page.
pub(crate) struct SpaceRow {
    pub(crate) view: View,
    pub(crate) state: &'static str,
    /// CSS class, shared with server states.
    pub(crate) colour: &'static str,
    pub(crate) is_mine: bool,
    /// For a user with a share, it is false until [`Self::check_guest_access`] has read the owner's choice.
    pub(crate) may_enter: bool,
    /// Whether the template allows terminals.
    pub(crate) has_terminal: bool,
    web_ports: Vec<WebPort>,
    since: Option<Moment>,
}

impl SpaceRow {
    fn new(api: &Shared, view: View, by: &Caller) -> Self {
        let now = api.accounts.now();
        let state = view.state();
        let colour = match state {
            "running" => "alive",
            "failed" => "failed",
            "stopped" | "removed" => "left",
            _ => "suspect",
        };

        let since = view.silent_since().or(view.started_at()).map(|at| Moment::new(at, now));
        let may_enter = view.may_change;
        let has_terminal = !template_index(&api.accounts.directory()).rules(&view.record.template_id).without_terminal;
        let is_mine = by.user() == Some(&view.record.user_id);
        let web_ports = api.spaces.web_ports().of(&view.record);
        Self { state, colour, is_mine, may_enter, has_terminal, web_ports, since, view }
    }

    /// The web ports that the caller may open. Every audience but `private` includes all users who see the space.
    pub(crate) fn open_ports(&self) -> Vec<&WebPort> {
        self.web_ports.iter().filter(|port| self.may_enter || port.audience != Audience::Private).collect()
    }

    /// Sets `may_enter` for the spaces whose owners admit the caller as a guest.
    async fn check_guest_access(rows: &mut [Self], api: &Shared, by: &Caller) {
        for row in rows.iter_mut().filter(|row| !row.may_enter) {
            // The space may be gone by now.
            row.may_enter = api.spaces.access(by, &row.view.record.id).await.is_ok_and(|access| access.may_enter);
        }
    }

    fn is_transitioning(&self) -> bool {
        matches!(self.state, "pending" | "starting" | "stopping" | "deleting")
    }

    /// Whether a start needs no choice of a server.
    pub(crate) fn can_start(&self) -> bool {
        matches!(self.state, "stopped" | "failed")
    }

    pub(crate) fn can_stop(&self) -> bool {
        !matches!(self.state, "stopping" | "stopped" | "deleting")
    }
}

/// The spaces on a user's dashboard: first the user's own, then the spaces shared with the user.
pub(crate) struct OwnSpaces {
    pub(crate) rows: Vec<SpaceRow>,
    /// The number of spaces without a row: those beyond the limit, and those resident in other zones.
    pub(crate) more: usize,
}

impl OwnSpaces {
    /// Returns `None` if the caller cannot have spaces.
    pub(crate) async fn new(api: &Shared, by: &Caller) -> Result<Option<Self>, PageError> {
        let Some(user) = by.user() else { return Ok(None) };
        if !by.may(Permission::UseSpaces) && !by.may(Permission::ManageSpaces) {
            return Ok(None);
        }

        let visible = api.spaces.list(by).await?;
        let mut views: Vec<View> = visible.here.into_iter().filter(|view| view.record.is_for(user)).collect();
        views.sort_by_key(|view| view.record.user_id != user);
        let away = visible.away.iter().filter(|away| away.stub.user_id == user).count();
        let more = views.len().saturating_sub(OWN_ROWS_MAX) + away;

        let mut rows: Vec<SpaceRow> =
            views.into_iter().take(OWN_ROWS_MAX).map(|view| SpaceRow::new(api, view, by)).collect();
        SpaceRow::check_guest_access(&mut rows, api, by).await;
        Ok(Some(Self { rows, more }))
    }

    pub(crate) fn is_transitioning(&self) -> bool {
        self.rows.iter().any(SpaceRow::is_transitioning)
    }
}

#[derive(Template)]
#[template(path = "spaces.html")]
struct SpacesPage {
    shell: Shell,
    list: Listing,
    rows: Vec<SpaceRow>,
    /// The spaces that are resident in other zones.
    away: Vec<Away>,
    /// Each zone and whether it can run spaces.
    zones: Vec<(String, bool)>,
    /// The servers, or `None` if the caller may not see the cluster.
    places: Option<Vec<Place>>,
    is_transitioning: bool,
}

impl SpacesPage {
    /// The URL of the space's page on a server of its zone.
    fn link(&self, away: &Away) -> Option<String> {
        let url = away.urls.iter().find(|url| is_http_url(url))?;
        Some(format!("{url}/spaces/{}", away.stub.space_id))
    }

    fn can_run(&self) -> bool {
        self.zones.iter().any(|(_, can_run)| *can_run)
    }
}

/// Peers supply these URLs, so only link to HTTP(S).
fn is_http_url(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("http://")
}

fn has_runtime(place: &Place) -> bool {
    place.facts.as_ref().is_some_and(|facts| facts.platform().is_some())
}

async fn list(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Response, PageError> {
    let mut list = Listing::new("/spaces", &uri, COLUMNS);
    let visible = api.spaces.list(&by).await?;
    let is_found = |view: &View| list.matches(&[&view.record.name, &view.owner, &view.template, &view.server]);
    let found = visible.here.into_iter().filter(is_found).map(|view| SpaceRow::new(&api, view, &by)).collect();
    let mut rows = list.arrange(found, |row: &SpaceRow, column| match column {
        "state" => SortKey::text(row.state),
        "since" => SortKey::Text(row.since.as_ref().map(|since| since.iso.clone()).unwrap_or_default()),
        "server" => SortKey::text(&row.view.server),
        "zone" => SortKey::text(&row.view.record.zone),
        "template" => SortKey::text(&row.view.template),
        "owner" => SortKey::text(&row.view.owner),
        _ => SortKey::text(&row.view.record.name),
    });
    SpaceRow::check_guest_access(&mut rows, &api, &by).await;

    let mut places: Vec<Place> = api.spaces.places().await?.into_values().collect();
    places.sort_by_cached_key(|place| (place.zone.clone(), place.name.clone()));
    let mut zones: BTreeMap<String, bool> = BTreeMap::new();
    for place in &places {
        *zones.entry(place.zone.clone()).or_default() |= place.is_alive && has_runtime(place);
    }

    let may_see_cluster = may_see_servers(&by);
    Ok(show(&SpacesPage {
        shell: shell.watching(&[("watch", "spaces")]),
        is_transitioning: rows.iter().any(SpaceRow::is_transitioning),
        list,
        rows,
        away: visible.away,
        zones: zones.into_iter().collect(),
        places: may_see_cluster.then_some(places),
    }))
}

/// The input for one of a template's custom fields.
struct CustomInput {
    name: String,
    /// The name of the input in the form.
    input: String,
    description: String,
    value: String,
}

/// The inputs for a template's custom fields. `value` looks up a field's value by its name.
fn custom_inputs(template: &SpaceTemplate, value: impl Fn(&str) -> String) -> Vec<CustomInput> {
    let field = |field: &CustomField| CustomInput {
        value: value(&field.name),
        input: format!("{FIELD}{}", field.name),
        name: field.name.clone(),
        description: field.description.clone(),
    };
    template.custom_fields.iter().map(field).collect()
}

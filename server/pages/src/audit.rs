//! The audit log page.

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_domain::accounts::{AuditEntry, AuditFilter, Permission};
use knot_routes::api::operation::Needs;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;

use super::form::Fields;
use super::moment::Moment;
use super::page::{PageError, Shell, show};
use super::route::{Page, get, page};

const LINES: usize = 100;

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/audit", Needs::OneOf(&[Permission::ViewAuditLogs]), get(log))]
}

pub(crate) struct Line {
    pub(crate) when: Moment,
    pub(crate) actor: String,
    actor_type: String,
    event: String,
    pub(crate) details: String,
    zone: String,
}

impl Line {
    pub(crate) fn of(entry: AuditEntry, now: i64) -> Self {
        let AuditEntry { when, actor, actor_type, event, details, zone, id: _, properties: _ } = entry;
        Self { when: Moment::of(when, now), actor, actor_type, event, details, zone }
    }
}

#[derive(Template)]
#[template(path = "audit.html")]
struct Log {
    shell: Shell,
    lines: Vec<Line>,
    text: String,
    actor: String,
    event: String,
    here: String,
    /// URL of the first page.
    latest: String,
    next: Option<String>,
    is_first: bool,
}

async fn log(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Result<Response, PageError> {
    let fields = Fields::of(&uri);
    let wanted = |name: &str| Some(fields.text(name)).filter(|text| !text.is_empty());
    let filter =
        AuditFilter { text: wanted("text"), actor: wanted("actor"), event: wanted("event"), after: wanted("after") };
    let (entries, next) = api.accounts.audit_log(&filter, LINES).await?;
    let now = api.accounts.now();
    let (text, actor, event) = (fields.text("text"), fields.text("actor"), fields.text("event"));
    let query = format!("/audit?text={}&actor={}&event={}", encode(&text), encode(&actor), encode(&event));
    let is_first = filter.after.is_none();
    // Entries are immutable, so only the first page changes.
    let shell = shell.watching(&[("watch", if is_first { "audit" } else { "nothing" })]);
    Ok(show(&Log {
        shell,
        lines: entries.into_iter().map(|entry| Line::of(entry, now)).collect(),
        text,
        actor,
        event,
        here: filter.after.map_or_else(|| query.clone(), |after| format!("{query}&after={}", encode(&after))),
        next: next.map(|after| format!("{query}&after={}", encode(&after))),
        is_first,
        latest: query,
    }))
}

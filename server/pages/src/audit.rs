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

const PAGE_ENTRIES: usize = 100;

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/audit", Needs::OneOf(&[Permission::ViewAuditLogs]), get(log))]
}

/// An audit entry as the log and the dashboard show it.
pub(crate) struct AuditLine {
    pub(crate) when: Moment,
    pub(crate) actor: String,
    actor_type: String,
    event: String,
    pub(crate) details: String,
    zone: String,
}

impl AuditLine {
    pub(crate) fn new(entry: AuditEntry, now: i64) -> Self {
        let AuditEntry { when, actor, actor_type, event, details, zone, id: _, properties: _ } = entry;
        Self { when: Moment::new(when, now), actor, actor_type, event, details, zone }
    }
}

#[derive(Template)]
#[template(path = "audit.html")]
struct AuditLogPage {
    shell: Shell,
    lines: Vec<AuditLine>,
    text: String,
    actor: String,
    event: String,
    /// The URL of this page.
    here: String,
    /// The URL of the first page, which has the latest entries.
    latest: String,
    next: Option<String>,
    is_first: bool,
}

async fn log(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Result<Response, PageError> {
    let fields = Fields::from_query(&uri);
    let filter = AuditFilter {
        text: fields.optional_text("text"),
        actor: fields.optional_text("actor"),
        event: fields.optional_text("event"),
        after: fields.optional_text("after"),
    };
    let (entries, next) = api.accounts.audit_log(&filter, PAGE_ENTRIES).await?;
    let now = api.accounts.now();

    let text = fields.text("text");
    let actor = fields.text("actor");
    let event = fields.text("event");
    let latest = format!("/audit?text={}&actor={}&event={}", encode(&text), encode(&actor), encode(&event));
    let page_after = |cursor: &str| format!("{latest}&after={}", encode(cursor));

    // Entries are immutable, so only the first page changes.
    let is_first = filter.after.is_none();
    let shell = shell.watching(&[("watch", if is_first { "audit" } else { "nothing" })]);
    Ok(show(&AuditLogPage {
        shell,
        lines: entries.into_iter().map(|entry| AuditLine::new(entry, now)).collect(),
        text,
        actor,
        event,
        here: filter.after.as_deref().map_or_else(|| latest.clone(), page_after),
        next: next.as_deref().map(page_after),
        is_first,
        latest,
    }))
}

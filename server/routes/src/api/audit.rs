//! The audit log endpoint.

use axum::extract::State;
use axum::http::Uri;
use knot_api::audit::{AuditLogEntry, AuditPage, AuditQuery};
use knot_api::build;
use knot_domain::accounts::{AuditEntry, AuditFilter, Permission};
use knot_engine::Wall;
use knot_formats::timestamp;

use super::error::{ApiError, RequestError};
use super::limits::LIMIT_MAX;
use super::operation::{Needs, Operation, get};
use super::query;
use super::state::Shared;

const LIMIT_DEFAULT: usize = 100;
/// A page is read in batches of this size, so that it can end near [`PAGE_BYTES_MAX`].
const ENTRIES_PER_READ: usize = 50;
/// A page ends after the read that reaches this size.
const PAGE_BYTES_MAX: usize = 1 << 20;

pub(super) fn operations() -> Vec<Operation> {
    const VIEW: Needs = Needs::OneOf(&[Permission::ViewAuditLogs]);
    let list = get("/api/audit-logs", "Audit", "List audit log entries, newest first", VIEW, list);
    vec![list.query::<AuditQuery>().gives::<AuditPage>()]
}

fn describe(entry: AuditEntry) -> AuditLogEntry {
    build!(AuditLogEntry {
        audit_log_id: entry.id,
        zone: entry.zone,
        actor: entry.actor,
        actor_type: entry.actor_type,
        event: entry.event,
        when: timestamp::rfc3339(Wall(entry.when)),
        details: entry.details,
        properties: entry.properties,
    })
}

fn approximate_bytes(entry: &AuditLogEntry) -> usize {
    let properties = serde_json::to_string(&entry.properties).map_or(0, |text| text.len());
    let texts =
        [&entry.audit_log_id, &entry.zone, &entry.actor, &entry.actor_type, &entry.event, &entry.when, &entry.details];
    texts.into_iter().map(String::len).sum::<usize>() + properties
}

async fn list(State(api): State<Shared>, uri: Uri) -> Result<axum::Json<AuditPage>, ApiError> {
    let query: AuditQuery = query::parse(&uri)?;
    let limit = query.max_items.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(RequestError::BadQuery(format!("max-items must be 1 to {LIMIT_MAX}")).into());
    }

    let mut filter = AuditFilter { text: query.q, actor: query.actor, event: query.event, after: query.after };
    // A search uses one read, so that its scan limit covers the whole request.
    let is_search = filter.text.is_some() || filter.actor.is_some() || filter.event.is_some();
    let entries_per_read = if is_search { LIMIT_MAX } else { ENTRIES_PER_READ };

    let mut items: Vec<AuditLogEntry> = Vec::new();
    let mut bytes = 0;
    loop {
        let wanted = (limit - items.len()).min(entries_per_read);
        let (entries, next) = api.accounts.audit_log(&filter, wanted).await?;
        // A short read means the end of the log or the scan limit.
        let is_last = entries.len() < wanted || next.is_none();
        for entry in entries.into_iter().map(describe) {
            bytes += approximate_bytes(&entry);
            items.push(entry);
        }

        if is_last || items.len() == limit || bytes >= PAGE_BYTES_MAX {
            return Ok(axum::Json(build!(AuditPage { count: items.len(), items, next })));
        }
        filter.after = next;
    }
}

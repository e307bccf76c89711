//! The dashboard. It leads with the caller's spaces if the cluster has any spaces, and otherwise with the documents.

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use knot_api::status::Finding;
use knot_domain::accounts::{Access, AuditFilter, Caller, Grants, OWN_COLLECTIONS, Permission, Permissions};
use knot_domain::documents::rules::QuotaUse;
use knot_node::handle::ServerEngine;
use knot_routes::api::error::ApiError;
use knot_routes::api::find_problems;
use knot_routes::api::guard::may_see_servers;
use knot_routes::api::state::Shared;

use super::audit::AuditLine;
use super::documents::Overview;
use super::form::Fields;
use super::health::{self, MemberCounts};
use super::moment::format_duration;
use super::page::{LOGIN, PageError, Shell, show};
use super::route::{Page, get, page};
use super::size::format_bytes;
use super::spaces::OwnSpaces;

/// The dashboard shows this many of the latest audit entries.
const AUDIT_LINES: usize = 8;

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/", LOGIN, get(home))]
}

/// The permissions under one heading.
pub(crate) struct PermissionGroup {
    pub(crate) group: &'static str,
    pub(crate) permissions: Vec<Permission>,
}

#[derive(Template)]
#[template(path = "home.html")]
struct Home {
    shell: Shell,
    findings: Vec<Finding>,
    /// `None` if the page leads with the spaces, or the caller may read no documents.
    overview: Option<Overview>,
    spaces: Option<OwnSpaces>,
    allowed: Vec<PermissionGroup>,
    grants: Grants,
    quotas: Vec<QuotaUse>,
    may_all: bool,
    uptime: String,
    documents: usize,
    is_disk_full: bool,
    quarantined: u64,
    tally: Option<MemberCounts>,
    audit: Option<Vec<AuditLine>>,
}

impl Home {
    /// The bytes in use, and their limit if there is one.
    fn size(QuotaUse { quota, used, .. }: &QuotaUse) -> String {
        let used = format_bytes(used.bytes);
        match quota.bytes {
            Some(limit) => format!("{used} of {}", format_bytes(limit)),
            None => used,
        }
    }

    /// The size of the history and its limit.
    fn history(QuotaUse { quota, history_bytes, .. }: &QuotaUse) -> String {
        let describe = |limit| format!("{} of {}", format_bytes(*history_bytes), format_bytes(limit));
        quota.history_bytes().map(describe).unwrap_or_default()
    }
}

/// Groups consecutive permissions that have the same heading.
pub(crate) fn grouped(permissions: impl Iterator<Item = Permission>) -> Vec<PermissionGroup> {
    let mut groups: Vec<PermissionGroup> = Vec::new();
    for permission in permissions {
        match groups.last_mut() {
            Some(last) if last.group == permission.group() => last.permissions.push(permission),
            Some(_) | None => groups.push(PermissionGroup { group: permission.group(), permissions: vec![permission] }),
        }
    }
    groups
}

async fn home(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Extension(access): Extension<Access>,
) -> Result<Response, PageError> {
    let (documents, is_disk_full, quarantined, summaries) = api
        .handle
        .query(|engine, _| {
            let documents = count_documents(engine);
            (documents, engine.is_disk_full(), engine.quarantined_changes(), health::summaries(engine))
        })
        .await?;
    let may_see_cluster = may_see_servers(&by);
    let findings = if may_see_cluster { find_problems(&api).await? } else { Vec::new() };

    let audit = latest_audit_lines(&api, &by).await?;
    let spaces = OwnSpaces::new(&api, &by).await?;
    let leads_with_spaces = spaces.is_some() && api.spaces.has_any();
    let overview = if leads_with_spaces { None } else { Overview::new(&api, &access).await? };
    let topics = match (&spaces, &audit) {
        (Some(_), Some(_)) => "spaces,audit",
        (Some(_), None) => "spaces",
        (None, Some(_)) => "audit",
        (None, None) => "nothing",
    };
    let shell = shell.watching(&[("watch", topics)]);

    let grants = grants_of(&api, &by);
    let has_quotas = grants.iter().any(|grant| grant.quota().is_limited());
    let quotas = match by.user() {
        Some(user) if has_quotas => api.documents.rules().quotas(&by, user).await.map_err(ApiError::from)?,
        Some(_) | None => Vec::new(),
    };

    Ok(show(&Home {
        shell,
        findings,
        overview,
        spaces,
        allowed: grouped(by.permissions.iter()),
        grants,
        quotas,
        may_all: by.permissions == Permissions::all(),
        uptime: format_duration(api.started.elapsed()),
        documents,
        is_disk_full,
        quarantined,
        tally: (api.is_clustered && may_see_cluster).then(|| MemberCounts::new(&summaries)),
        audit,
    }))
}

/// The documents on this server, without those of system collections.
fn count_documents(engine: &ServerEngine) -> usize {
    let collections = engine.scopes().into_iter().flat_map(|status| engine.collections(&status.scope));
    collections.filter(|(name, _)| !name.starts_with(OWN_COLLECTIONS)).map(|(_, documents)| documents).sum()
}

/// Returns `None` if the caller may not view the audit log.
async fn latest_audit_lines(api: &Shared, by: &Caller) -> Result<Option<Vec<AuditLine>>, ApiError> {
    if !by.may(Permission::ViewAuditLogs) {
        return Ok(None);
    }
    let (entries, _) = api.accounts.audit_log(&AuditFilter::default(), AUDIT_LINES).await?;
    let now = api.accounts.now();
    Ok(Some(entries.into_iter().map(|entry| AuditLine::new(entry, now)).collect()))
}

/// The grants of all of the caller's roles.
fn grants_of(api: &Shared, by: &Caller) -> Grants {
    let directory = api.accounts.directory();
    let user = by.user().and_then(|id| directory.user(id));
    user.into_iter().flat_map(|user| directory.user_grants(user)).cloned().collect()
}

/// Renders the error of a request that reaches no page's handler, such as one with the wrong method.
pub(crate) async fn error_page(api: &Shared, uri: &Uri, headers: &HeaderMap, error: ApiError) -> Response {
    let access = knot_routes::api::guard::authenticate(api, &axum::http::Method::GET, headers).await.ok().flatten();
    match Shell::new(api, access.as_ref(), headers, uri).await {
        Ok(shell) => super::guard::with_security_headers(shell.refuse(&error, Fields::default())),
        Err(error) => error.into_response(),
    }
}

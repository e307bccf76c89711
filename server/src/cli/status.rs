//! `knot status`: a verdict, details and a suggested command.
//!
//! The verdict follows from the server's [`findings`].

use indicatif::DecimalBytes;
use knot_api::cluster::{MemberList, MemberStatus};
use knot_api::status::{CoordinatorStatus, Finding, ServerStatus, TrimmingStatus};
use knot_api::store::StoreStatus;
use knot_http::findings::{self, awaited, has_last_run_failed, last_run, name_of};
use serde_json::{Value, json};

use super::client::{Client, ClientArgs};
use super::cluster::status_label;
use super::error::CliError;
use super::leaf;
use super::output::{counted, or_dash, print, print_table, printable, table};
use super::typed::get;

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot status
  knot status --server https://knot1.internal:3000 --json
The exit code is 0 if healthy, and 1 if a problem needs attention.";

/// Prints the report, and returns whether the server is healthy.
pub(super) async fn run(args: &ClientArgs) -> Result<bool, CliError> {
    let client = Client::from_args(args)?;
    let status = get::<ServerStatus>(&client, "/api/cluster/status").await?;
    let members = get::<MemberList>(&client, "/api/cluster").await?;

    // Earlier releases report only the facts.
    let findings = status.findings.clone().unwrap_or_else(|| findings::list(&status, &members));
    let is_healthy = findings.is_empty();

    if args.json {
        // `well` is the released name of `healthy`.
        let findings: Vec<Value> = findings.iter().map(to_json).collect();
        print(json!({
            "healthy": is_healthy, "well": is_healthy, "url": client.url(), "findings": findings,
            "status": status.json(), "members": members.json(),
        }))?;
    } else {
        print_report(&status, &members, &findings)?;
    }
    Ok(is_healthy)
}

fn to_json(Finding { kind, message, next, .. }: &Finding) -> Value {
    // `says` is the released name of `message`.
    let message = printable(message);
    json!({"kind": kind, "message": message, "says": message, "next": printable(next)})
}

fn print_report(status: &ServerStatus, members: &MemberList, findings: &[Finding]) -> Result<(), CliError> {
    print(match findings.first() {
        None => format!("healthy: {}", in_one_line(status, members)),
        Some(found) if findings.len() == 1 => format!("problem: {}", printable(&found.message)),
        Some(found) => format!("problems: {}", printable(&found.message)),
    })?;
    for found in findings.iter().skip(1) {
        print(format_args!("  {}", printable(&found.message)))?;
    }

    print("")?;
    let mut shown = table(&[]);
    shown.add_rows(details(status, members).into_iter().map(|row| row.map(|cell| printable(&cell))));
    print_table(shown)?;

    print("")?;
    print(match findings.first() {
        Some(found) => format!("next: {}", printable(&found.next)),
        None if status.leaf.is_some() => "next: knot leaf status".to_owned(),
        None => "next: knot cluster members".to_owned(),
    })
}

fn in_one_line(status: &ServerStatus, members: &MemberList) -> String {
    let alive = members.data.iter().filter(|member| member.status == MemberStatus::Alive).count();
    let documents: u64 = status.scopes.iter().map(|scope| scope.documents).sum();
    let name = printable(&status.name);
    format!("{} alive as seen by {name}, {}", counted(alive, "server"), counted(documents, "document"))
}

/// A label and its value.
type Row = [String; 2];

fn row(label: &str, value: &str) -> Row {
    [label.to_owned(), value.to_owned()]
}

fn details(status: &ServerStatus, members: &MemberList) -> Vec<Row> {
    let mut rows = vec![
        row("server", &status.name),
        row("zone", &status.zone),
        row("version", &status.version),
        row("commit", &or_dash(status.commit.as_deref())),
        row("up, s", &status.uptime_s.to_string()),
    ];
    rows.extend(status.leaf.iter().flat_map(leaf::details));

    for scope in &status.scopes {
        rows.push(row(&scope.scope, &format!("{}, {} deleted", counted(scope.documents, "document"), scope.deleted)));
    }
    for scope in &status.completeness {
        if !scope.unconfirmed.is_empty() {
            rows.push(row(
                &format!("unknown in {}", scope.scope),
                &format!("writes of {}", scope.unconfirmed.join(", ")),
            ));
        }
        rows.extend(
            scope.missing.iter().map(|missing| row(&format!("missing in {}", scope.scope), &missing.to_string())),
        );
    }
    if let Some(progress) = &status.catch_up {
        rows.push(row("catching up", &progress.to_string()));
    }
    rows.extend(status.store.iter().flat_map(store_details));

    rows.extend(member_details(members));
    if let Some(coordinator) = &status.coordinator {
        rows.extend(coordinator_details(coordinator.as_ref()));
    }
    rows.extend(status.history.iter().flat_map(history_details));
    rows
}

fn member_details(members: &MemberList) -> Vec<Row> {
    let mut rows = Vec::new();
    let alive = members.data.iter().filter(|member| member.status == MemberStatus::Alive);
    if let Some(ms) = alive.filter_map(|member| Some(member.clock_ahead_ms?.unsigned_abs())).max() {
        rows.push(row("clock offset", &format!("at most {ms} ms")));
    }

    for member in &members.data {
        let rtt = member.rtt_ms.map_or_else(String::new, |ms| format!(", {ms:.1} ms"));
        let state = if member.status == MemberStatus::Left { status_label(member) } else { member.status.to_string() };
        let zone = or_dash(member.zone.as_deref());
        rows.push([format!("member {}", name_of(member)), format!("{state}, zone {zone}{rtt}")]);
    }
    rows
}

fn coordinator_details(coordinator: Option<&CoordinatorStatus>) -> Vec<Row> {
    let Some(coordinator) = coordinator else { return vec![row("coordinator", "-")] };

    let mut rows = vec![row("coordinator", &or_dash(coordinator.server.as_deref()))];
    for task in &coordinator.tasks {
        rows.push([format!("task {}", task.name), last_run(task)]);
        if has_last_run_failed(task)
            && let Some(at) = &task.last_success
        {
            rows.push(row("its last success", at));
        }
    }
    rows
}

fn history_details(history: &TrimmingStatus) -> Vec<Row> {
    let trimmed = counted(history.trimmed_changes, "change");
    let purged = counted(history.purged_documents, "document");
    let mut rows = vec![row("history", &format!("{trimmed} trimmed, {purged} purged in this run"))];

    if let Some(joining) = &history.joining {
        rows.push(row("trimming waits for", &format!("the cluster: {}", joining.remedy)));
    }
    for server in &history.held_back_by {
        rows.push(row("trimming waits for", &format!("{}: {}", awaited(server), server.remedy)));
    }
    rows
}

fn store_details(store: &StoreStatus) -> Vec<Row> {
    if store.converting {
        let progress = format!("converting to the current format; {} attempts failed", store.failed_conversions);
        return vec![row("store", &progress)];
    }

    let [live, garbage, reserve] = [store.live_bytes, store.garbage_bytes, store.reserve_bytes].map(DecimalBytes);
    let free = store
        .free_bytes
        .map_or_else(String::new, |bytes| format!("{} free, {reserve} of it reserved; ", DecimalBytes(bytes)));
    let running = if store.compaction.is_some() { ", one running" } else { "" };
    vec![
        row("store", &format!("{live} live, {garbage} garbage, {} segments", store.segments)),
        row("disk", &format!("{free}a sync takes {:.1} ms, at most {:.1} ms", store.sync_mean_ms, store.sync_max_ms)),
        row("compactions", &format!("{} finished, {} failed{running}", store.compactions, store.failed_compactions)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_counts_servers_and_documents() {
        let status = serde_json::from_value(json!({"name": "n1", "scopes": [{"documents": 3}]})).unwrap();
        let members = serde_json::from_value(json!({"data": [{"name": "n1", "status": "alive"}]})).unwrap();
        assert_eq!(in_one_line(&status, &members), "1 server alive as seen by n1, 3 documents");
    }

    #[test]
    fn a_single_document_is_counted_in_the_singular() {
        let history = json!({"trimmed_changes": 0, "purged_documents": 1});
        let status = json!({"name": "n1", "scopes": [{"scope": "global", "documents": 1}], "history": history});
        let status = serde_json::from_value(status).unwrap();
        let members = serde_json::from_value(json!({"data": []})).unwrap();
        assert_eq!(in_one_line(&status, &members), "0 servers alive as seen by n1, 1 document");

        let rows = details(&status, &members);
        assert!(rows.contains(&row("global", "1 document, 0 deleted")), "{rows:?}");
        assert!(rows.contains(&row("history", "0 changes trimmed, 1 document purged in this run")), "{rows:?}");
    }
}

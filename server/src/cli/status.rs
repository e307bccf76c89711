//! `knot status`: a verdict, details and a suggested command.
//!
//! A *finding* is a problem that needs attention, with its remedy. A server without findings is healthy.

use indicatif::DecimalBytes;
use knot_api::cluster::{MemberInfo, MemberList, MemberStatus, MissingMember, StallCause, StalledMember};
use knot_api::status::{AwaitedServer, CoordinatorStatus, ServerStatus, TaskInfo, TrimmingStatus};
use knot_api::store::StoreStatus;
use serde_json::{Value, json};

use super::client::{Client, ClientArgs};
use super::cluster::{shared_address, status_label};
use super::error::CliError;
use super::leaf;
use super::output::{or_dash, print, print_table, printable, table};
use super::typed::get;

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot status
  knot status --server https://knot1.internal:3000 --json
The exit code is 0 if healthy, and 1 if a problem needs attention.";

const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// A problem that needs attention.
pub(super) struct StatusFinding {
    pub(super) message: String,
    /// A command to run, or another remedy.
    pub(super) next: String,
}

impl StatusFinding {
    /// Both texts may contain text from a server.
    pub(super) fn new(message: &str, next: &str) -> Self {
        Self { message: printable(message), next: printable(next) }
    }

    fn to_json(&self) -> Value {
        // `says` is the released name of `message`.
        json!({"message": self.message, "says": self.message, "next": self.next})
    }
}

/// Prints the report, and returns whether the server is healthy.
pub(super) async fn run(args: &ClientArgs) -> Result<bool, CliError> {
    let client = Client::from_args(args)?;
    let status = get::<ServerStatus>(&client, "/api/cluster/status").await?;
    let members = get::<MemberList>(&client, "/api/cluster").await?;
    let findings = findings(&status, &members);
    let is_healthy = findings.is_empty();

    if args.json {
        // `well` is the released name of `healthy`.
        let findings: Vec<Value> = findings.iter().map(StatusFinding::to_json).collect();
        print(json!({
            "healthy": is_healthy, "well": is_healthy, "url": client.url(), "findings": findings,
            "status": status.json(), "members": members.json(),
        }))?;
    } else {
        print_report(&status, &members, &findings)?;
    }
    Ok(is_healthy)
}

fn print_report(status: &ServerStatus, members: &MemberList, findings: &[StatusFinding]) -> Result<(), CliError> {
    print(match findings.first() {
        None => format!("healthy: {}", in_one_line(status, members)),
        Some(found) => format!("{}: {}", if findings.len() == 1 { "problem" } else { "problems" }, found.message),
    })?;
    for found in findings.iter().skip(1) {
        print(format_args!("  {}", found.message))?;
    }

    print("")?;
    let mut shown = table(&[]);
    shown.add_rows(details(status, members).into_iter().map(|row| row.map(|cell| printable(&cell))));
    print_table(shown)?;

    print("")?;
    print(match findings.first() {
        Some(found) => format!("next: {}", found.next),
        None if status.leaf.is_some() => "next: knot leaf status".to_owned(),
        None => "next: knot cluster members".to_owned(),
    })
}

fn in_one_line(status: &ServerStatus, members: &MemberList) -> String {
    let alive = members.data.iter().filter(|member| member.status == MemberStatus::Alive).count();
    let documents: u64 = status.scopes.iter().map(|scope| scope.documents).sum();
    let servers = if alive == 1 { "1 server".to_owned() } else { format!("{alive} servers") };
    format!("{servers} alive as seen by {}, {documents} documents", printable(&status.name))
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
        rows.push(row(&scope.scope, &format!("{} documents, {} deleted", scope.documents, scope.deleted)));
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
    let trimmed = history.trimmed_changes;
    let purged = history.purged_documents;
    let mut rows = vec![row("history", &format!("{trimmed} changes trimmed, {purged} documents purged in this run"))];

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

/// Lists the findings, the most severe first.
fn findings(status: &ServerStatus, members: &MemberList) -> Vec<StatusFinding> {
    let mut findings = server_findings(status);
    findings.extend(status.leaf.iter().flat_map(leaf::findings));

    findings.extend(member_findings(members));
    if status.expiry_stopped {
        findings.push(StatusFinding::new(
            "nothing expires: too few of the expected servers are alive",
            "restart the missing servers; if they are permanently lost: knot cluster force-leave --failed",
        ));
    }
    findings.extend(clock_finding(status, members));
    if !status.quarantined.is_empty() {
        findings.push(StatusFinding::new("changes are in quarantine", "knot cluster quarantine list"));
    }
    findings.extend(connection_finding(status, members));

    findings.extend(status.history.iter().flat_map(history_findings));
    if let Some(Some(coordinator)) = &status.coordinator {
        findings.extend(coordinator.tasks.iter().filter_map(task_finding));
        for zone in &coordinator.zones_without_backup {
            findings.push(StatusFinding::new(
                &format!("zone {zone} has no scheduled backup, and the backups of other zones lack its documents"),
                &format!("add [server.backup] to a server in zone {zone}, and restart it"),
            ));
        }
    }
    findings
}

/// Lists the problems of the server itself.
fn server_findings(status: &ServerStatus) -> Vec<StatusFinding> {
    let mut findings = Vec::new();
    let mut find = |message: &str, next: &str| findings.push(StatusFinding::new(message, next));
    if status.disk_full {
        find("the disk is full: this server rejects writes", "df -h; writes resume when space is freed");
    }
    if status.store.as_ref().is_some_and(|store| store.converting && store.failed_conversions > 0) {
        find(
            "the data cannot be converted to the current format",
            "read the server's log; it usually lacks disk space",
        );
    }

    if status.fenced {
        find(
            "another live server runs on a copy of this server's data: this one rejects writes",
            "stop one of the two, remove node.key from its data folder, and start it again",
        );
    }
    if status.evicted.contains(&status.id) {
        find(
            "this server was evicted from the cluster: the others refuse it",
            "knot cluster readmit, on another server",
        );
    }

    if let Some(problem) = &status.runtime_problem {
        find(
            &format!("the state of this server's spaces is unknown: {problem}"),
            "start Podman or Docker on this server",
        );
    }
    findings
}

fn member_findings(members: &MemberList) -> Vec<StatusFinding> {
    let mut findings = Vec::new();
    for state in [MemberStatus::Failed, MemberStatus::Suspect, MemberStatus::Stopped] {
        findings.extend(absence_finding(members, &state));
    }
    findings.extend(members.stalled.iter().map(stall_finding));
    for shared in &members.shared_addresses {
        let next = "give each its own `advertise_addr` in [server.cluster], and restart it";
        findings.push(StatusFinding::new(&shared_address(shared), next));
    }
    findings
}

/// Names all members in this state, and gives the remedy for the first.
fn absence_finding(members: &MemberList, state: &MemberStatus) -> Option<StatusFinding> {
    let names = missing(members, state);
    let first = &names.first()?.plain;
    let next = if *state == MemberStatus::Failed {
        format!("knot netcheck {first}; {}", restart_remedy(members, state, first))
    } else if *state == MemberStatus::Stopped {
        restart_remedy(members, state, first)
    } else {
        format!("knot netcheck {first}")
    };

    let shown: Vec<&str> = names.iter().map(|name| name.unambiguous.as_str()).collect();
    Some(StatusFinding::new(&format!("{state}: {}", shown.join(", ")), &next))
}

fn restart_remedy(members: &MemberList, state: &MemberStatus, name: &str) -> String {
    let mut listed = members.missing.iter().flatten();
    match listed.find(|server| server.state == *state && printable(&server.name) == name) {
        Some(MissingMember { zone, last_of_zone: true, .. }) => format!(
            "restart it, because it may have the only copy of zone {zone}; to give up that zone's documents: knot cluster force-leave {name} --close-zone"
        ),
        Some(_) | None => format!("restart it; if it is permanently lost: knot cluster force-leave {name}"),
    }
}

fn stall_finding(member: &StalledMember) -> StatusFinding {
    let name = &member.name;
    let (why, next) = if member.reason == StallCause::DiskFull {
        (": its disk is full", format!("df -h, on {name}"))
    } else if member.reason == StallCause::Backlog {
        (": data waits 20 s or longer on the way", format!("knot netcheck {name} --thorough"))
    } else {
        ("", format!("knot netcheck {name}"))
    };
    StatusFinding::new(&format!("{name} is alive, but replication with it is stalled{why}"), &next)
}

struct MemberName {
    plain: String,
    /// The name with the member's id, if another member has the same name.
    unambiguous: String,
}

impl MemberName {
    fn new(members: &MemberList, id: &str, name: String) -> Self {
        let has_namesake = members.data.iter().any(|other| other.id != id && name_of(other) == name);
        let unambiguous = if has_namesake { format!("{name} ({id})") } else { name.clone() };
        Self { plain: name, unambiguous }
    }
}

/// Returns the names of the members in this state.
fn missing(members: &MemberList, state: &MemberStatus) -> Vec<MemberName> {
    let listed = members.missing.iter().flatten().filter(|server| server.state == *state);
    let names: Vec<_> = listed.map(|server| MemberName::new(members, &server.id, printable(&server.name))).collect();
    if !names.is_empty() {
        return names;
    }

    // Suspects are not in the `missing` list, and release 4524b05 has no such list.
    let in_state = members.data.iter().filter(|member| member.status == *state);
    in_state.map(|member| MemberName::new(members, &member.id, name_of(member))).collect()
}

fn clock_finding(status: &ServerStatus, members: &MemberList) -> Option<StatusFinding> {
    let alive = members.data.iter().filter(|member| member.status == MemberStatus::Alive);
    let mut offsets = alive.filter_map(|member| Some((member, member.clock_ahead_ms?)));
    let (member, ms) = offsets.find(|(_, ms)| ms.unsigned_abs() > CLOCK_SKEW_MS_MAX)?;

    let seconds = ms.unsigned_abs() / 1_000;
    let which = if ms > 0 { "ahead of" } else { "behind" };
    let message = format!("clocks differ: {} is {seconds} s {which} {}", name_of(member), status.name);
    Some(StatusFinding::new(&message, "timedatectl, on both servers"))
}

fn connection_finding(status: &ServerStatus, members: &MemberList) -> Option<StatusFinding> {
    let problem = members.problems.first()?;
    let message = format!("no stream with {}: {}", problem.address, problem.error);
    if members.data.len() != 1 {
        return Some(StatusFinding::new(&message, "knot netcheck"));
    }
    Some(StatusFinding::new(
        &format!("{} knows no other server; {message}", status.name),
        "knot netcheck; compare `peers`, `key` and `name` in [server.cluster] with those of the other servers",
    ))
}

fn history_findings(history: &TrimmingStatus) -> Vec<StatusFinding> {
    let mut findings = Vec::new();
    let mut find = |message: &str, next: &str| findings.push(StatusFinding::new(message, next));
    if history.damaged > 0 {
        find(&format!("damaged documents: {}", history.damaged), "knot cluster damaged list");
    }
    if history.unplaced > 0 {
        find(&format!("edits that could not be merged: {}", history.unplaced), "knot cluster unplaced list");
    }

    if history.overdue {
        if let Some(joining) = &history.joining {
            find("history grows: this server trims nothing until it has met its cluster", &joining.remedy);
        }
        for server in &history.held_back_by {
            find(&format!("history grows: trimming is held back by {}", awaited(server)), &server.remedy);
        }
    }
    findings
}

fn task_finding(task: &TaskInfo) -> Option<StatusFinding> {
    if !task.configured {
        return None;
    }

    let (problem, next) = if task.server.is_none() {
        ("has no coordinator".to_owned(), "remove `coordinator = false` on a server that has the task, and restart it")
    } else if has_last_run_failed(task) {
        (last_run(task), "fix the cause; the server retries within a minute")
    } else {
        return None;
    };
    Some(StatusFinding::new(&format!("task {} {problem}", task.name), next))
}

fn has_last_run_failed(task: &TaskInfo) -> bool {
    task.last.as_ref().is_some_and(|last| last.failed)
}

fn last_run(task: &TaskInfo) -> String {
    let Some(last) = &task.last else { return "has not run".to_owned() };
    format!("{} on {} at {}: {}", if last.failed { "failed" } else { "ran" }, last.server, last.at, last.outcome)
}

fn name_of(member: &MemberInfo) -> String {
    or_dash(member.name.as_deref())
}

fn awaited(server: &AwaitedServer) -> String {
    format!("{} ({}) since {}", server.name, server.state, server.since)
}

#[cfg(test)]
mod tests {
    use super::*;

    macro_rules! decoded {
        ($json:tt) => {
            serde_json::from_value(json!($json)).unwrap()
        };
    }

    #[test]
    fn trimming_that_waits_is_a_finding_only_when_it_is_overdue() {
        let history = |overdue: bool| -> TrimmingStatus {
            decoded!({"overdue": overdue, "damaged": 0, "held_back_by": [{"remedy": "upgrade n2"}]})
        };
        assert!(history_findings(&history(false)).is_empty());
        assert_eq!(history_findings(&history(true))[0].next, "upgrade n2");
    }

    #[test]
    fn findings_are_ordered_by_severity() {
        let status = decoded!({"disk_full": true, "name": "n1", "scopes": [{"documents": 3}]});
        let members = decoded!({"data": [{"name": "n1", "status": "alive"}, {"name": "n2", "status": "failed"}]});
        let alone = decoded!({"id": "1", "fenced": true, "evicted": ["1"], "name": "n1"});
        assert_eq!(findings(&alone, &decoded!({"data": []})).len(), 2);
        let found = findings(&status, &members);
        assert!(found[0].message.contains("disk") && found[1].message == "failed: n2", "{}", found.len());
        let healthy = decoded!({"disk_full": false, "name": "n1", "scopes": [{"documents": 3}]});
        let off = decoded!({"data": [{"name": "n2", "status": "alive", "clock_ahead_ms": -90_500}]});
        assert_eq!(findings(&healthy, &off)[0].message, "clocks differ: n2 is 90 s behind n1");
        let gone = decoded!({
            "data": [{"id": "1", "name": "n1", "status": "alive"}, {"id": "2", "name": "n2", "status": "left"}],
            "missing": [{"id": "2", "name": "n2", "state": "stopped"}, {"id": "3", "name": "n1", "state": "failed"}],
            "shared_addresses": [{"address": "a:1", "servers": ["n1", "n4"]}],
        });
        let found = findings(&healthy, &gone);
        let messages: Vec<&str> = found.iter().map(|finding| finding.message.as_str()).collect();
        let shared = "n1 and n4 advertise one address, a:1: only one of them is reachable";
        assert_eq!(messages, ["failed: n1 (3)", "stopped: n2", shared]);
        assert!(found[1].next.ends_with("knot cluster force-leave n2"), "{}", found[1].next);
        let alone = decoded!({"data": [{"name": "n1", "status": "alive", "clock_ahead_ms": 900}]});
        assert!(findings(&healthy, &alone).is_empty());
        assert_eq!(in_one_line(&healthy, &alone), "1 server alive as seen by n1, 3 documents");
    }
}

//! `knot status`: a verdict, details and a suggested command.

use serde_json::{Value, json};

use super::client::{Client, ClientArgs};
use super::cluster::{shared_address, status_label};
use super::error::CliError;
use super::leaf;
use super::output::{print, print_table, printable, table, text};
use super::people::{get, rows};

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot status
  knot status --server https://knot1.internal:3000 --json
The exit code is 0 if healthy, and 1 if a problem needs attention.";

const CLOCK_SKEW_MS_MAX: u64 = 60_000;

struct Finding {
    says: String,
    next: String,
}

pub(super) async fn run(args: &ClientArgs) -> Result<bool, CliError> {
    let client = Client::from_args(args)?;
    let status = get(&client, "/api/cluster/status").await?;
    let members = get(&client, "/api/cluster").await?;
    let findings = findings(&status, &members);
    let is_healthy = findings.is_empty();
    if args.json {
        let findings: Vec<Value> =
            findings.iter().map(|found| json!({"says": found.says, "next": found.next})).collect();
        print(
            json!({"well": is_healthy, "url": client.url(), "findings": findings, "status": status, "members": members}),
        )?;
        return Ok(is_healthy);
    }
    print(match findings.first() {
        None => format!("healthy: {}", in_one_line(&status, &members)),
        Some(found) => format!("{}: {}", if findings.len() == 1 { "problem" } else { "problems" }, found.says),
    })?;
    findings.iter().skip(1).try_for_each(|found| print(format_args!("  {}", found.says)))?;
    print("")?;
    let mut shown = table(&[]);
    let fields =
        [("server", "name"), ("zone", "zone"), ("version", "version"), ("commit", "commit"), ("up, s", "uptime_s")];
    for (label, name) in fields {
        shown.add_row([label.to_owned(), text(&status, name)]);
    }
    shown.add_rows(status.get("leaf").into_iter().flat_map(leaf::details));
    for scope in rows(&status, "scopes") {
        let [name, documents, deleted] = ["scope", "documents", "deleted"].map(|name| text(scope, name));
        shown.add_row([name, format!("{documents} documents, {deleted} deleted")]);
    }
    for member in rows(&members, "data") {
        let [name, zone, state] = ["name", "zone", "status"].map(|name| text(member, name));
        let rtt = member.get("rtt_ms").and_then(Value::as_f64).map_or_else(String::new, |ms| format!(", {ms:.1} ms"));
        let state = if state == "left" { status_label(member) } else { state };
        shown.add_row([format!("member {name}"), format!("{state}, zone {zone}{rtt}")]);
    }
    if let Some(coordinator) = status.get("coordinator") {
        shown.add_row(["coordinator".to_owned(), text(coordinator, "server")]);
        for task in rows(coordinator, "tasks") {
            shown.add_row([format!("task {}", text(task, "name")), last_run(task)]);
        }
    }
    if let Some(history) = status.get("history") {
        let [trimmed, purged] = ["trimmed_changes", "purged_documents"].map(|name| text(history, name));
        shown.add_row([
            "history".to_owned(),
            format!("{trimmed} changes trimmed, {purged} documents purged in this run"),
        ]);
        if let Some(joining) = joining(history) {
            shown.add_row(["trimming waits for".to_owned(), format!("the cluster: {}", text(joining, "remedy"))]);
        }
        for server in rows(history, "held_back_by") {
            shown
                .add_row(["trimming waits for".to_owned(), format!("{}: {}", awaited(server), text(server, "remedy"))]);
        }
    }
    print_table(shown)?;
    print("")?;
    print(match findings.first() {
        Some(found) => format!("next: {}", found.next),
        None if status.get("leaf").is_some() => "next: knot leaf status".to_owned(),
        None => "next: knot cluster members".to_owned(),
    })?;
    Ok(is_healthy)
}

fn in_one_line(status: &Value, members: &Value) -> String {
    let alive = rows(members, "data").iter().filter(|member| text(member, "status") == "alive").count();
    let documents: u64 =
        rows(status, "scopes").iter().filter_map(|scope| scope.get("documents").and_then(Value::as_u64)).sum();
    let servers = if alive == 1 { "1 server".to_owned() } else { format!("{alive} servers") };
    format!("{servers} alive as seen by {}, {documents} documents", text(status, "name"))
}

/// Pairs of unambiguous display name and plain name.
fn missing(members: &Value, state: &str) -> Vec<(String, String)> {
    let name_of = |row: &Value| {
        let name = text(row, "name");
        let has_namesake =
            rows(members, "data").iter().any(|other| other.get("id") != row.get("id") && text(other, "name") == name);
        let shown = if has_namesake { format!("{name} ({})", text(row, "id")) } else { name.clone() };
        (shown, name)
    };
    let mut names: Vec<_> =
        rows(members, "missing").iter().filter(|row| text(row, "state") == state).map(name_of).collect();
    if names.is_empty() {
        // Earlier releases have no `missing` list.
        names = rows(members, "data").iter().filter(|row| text(row, "status") == state).map(name_of).collect();
    }
    names
}

/// Most severe first.
fn findings(status: &Value, members: &Value) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut find = |says: String, next: &str| findings.push(Finding { says, next: next.to_owned() });
    if status.get("disk_full") == Some(&Value::Bool(true)) {
        find("the disk is full: this server rejects writes".to_owned(), "df -h; writes resume when space is freed");
    }
    if status.get("fenced") == Some(&Value::Bool(true)) {
        find(
            "another live server runs on a copy of this server's data: this one rejects writes".to_owned(),
            "stop one of the two, remove node.key from its data folder, and start it again",
        );
    }
    if rows(status, "evicted").iter().any(|id| Some(id) == status.get("id")) {
        find(
            "this server was evicted from the cluster: the others refuse it".to_owned(),
            "knot cluster readmit, on another server",
        );
    }
    for (says, next) in status.get("leaf").into_iter().flat_map(leaf::problems) {
        find(says, &next);
    }
    for state in ["failed", "suspect", "stopped"] {
        let names = missing(members, state);
        let Some((_, first)) = names.first() else { continue };
        let shown: Vec<&str> = names.iter().map(|(shown, _)| shown.as_str()).collect();
        let next = match state {
            "failed" => format!(
                "knot netcheck {first}; restart it; if it is permanently lost: knot cluster force-leave {first}"
            ),
            "stopped" => {
                format!("restart it; if it is permanently lost: knot cluster force-leave {first}")
            }
            _ => format!("knot netcheck {first}"),
        };
        find(format!("{state}: {}", shown.join(", ")), &next);
    }
    for member in rows(members, "stalled") {
        let name = text(member, "name");
        let (why, next) = match text(member, "reason").as_str() {
            "disk_full" => (": its disk is full", format!("df -h, on {name}")),
            "backlog" => (": data waits 20 s or longer on the way", format!("knot netcheck {name} --thorough")),
            _ => ("", format!("knot netcheck {name}")),
        };
        find(format!("{name} is alive, but replication with it is stalled{why}"), &next);
    }
    for shared in rows(members, "shared_addresses") {
        find(shared_address(shared), "give each its own `advertise_addr` in [server.cluster], and restart it");
    }
    let ahead = |member: &Value| member.get("clock_ahead_ms").and_then(Value::as_i64);
    let is_off = |member: &&Value| ahead(member).is_some_and(|ms| ms.unsigned_abs() > CLOCK_SKEW_MS_MAX);
    if let Some(member) = rows(members, "data").iter().filter(|member| text(member, "status") == "alive").find(is_off) {
        let ms = ahead(member).unwrap_or_default();
        let (seconds, which) = (ms.unsigned_abs() / 1_000, if ms > 0 { "ahead of" } else { "behind" });
        let (name, mine) = (text(member, "name"), text(status, "name"));
        find(format!("clocks differ: {name} is {seconds} s {which} {mine}"), "timedatectl, on both servers");
    }
    if !rows(status, "quarantined").is_empty() {
        find("changes are in quarantine".to_owned(), "knot cluster quarantine list");
    }
    if let Some(trouble) = rows(members, "troubles").first() {
        let says = format!("no stream with {}: {}", text(trouble, "address"), text(trouble, "error"));
        if rows(members, "data").len() == 1 {
            find(
                format!("{} knows no other server; {says}", text(status, "name")),
                "knot netcheck; compare `peers`, `key` and `name` in [server.cluster] with those of the other servers",
            );
        } else {
            find(says, "knot netcheck");
        }
    }
    findings.extend(status.get("history").into_iter().flat_map(history_findings));
    findings.extend(rows(&status["coordinator"], "tasks").iter().filter_map(task_finding));
    let zones = rows(&status["coordinator"], "zones_without_backup").iter().filter_map(Value::as_str);
    findings.extend(zones.map(printable).map(|zone| Finding {
        says: format!("zone {zone} has no scheduled backup, and the backups of other zones lack its documents"),
        next: format!("add [server.backup] to a server in zone {zone}, and restart it"),
    }));
    findings
}

fn last_run(task: &Value) -> String {
    let last = &task["last"];
    if last.is_null() {
        return "has not run".to_owned();
    }
    let [at, server, outcome] = ["at", "server", "outcome"].map(|name| text(last, name));
    format!("{} on {server} at {at}: {outcome}", if last["failed"] == true { "failed" } else { "ran" })
}

fn task_finding(task: &Value) -> Option<Finding> {
    let (problem, next) = if task["configured"] != true {
        return None;
    } else if task["server"].is_null() {
        ("has no coordinator".to_owned(), "remove `coordinator = false` on a server that has the task, and restart it")
    } else if task["last"]["failed"] == true {
        (last_run(task), "fix the cause; the server retries within a minute")
    } else {
        return None;
    };
    Some(Finding { says: format!("task {} {problem}", text(task, "name")), next: next.to_owned() })
}

fn history_findings(history: &Value) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (list, what) in [("damaged", "damaged documents"), ("unplaced", "edits that could not be merged")] {
        if let Some(count @ 1..) = history.get(list).and_then(Value::as_u64) {
            findings.push(Finding { says: format!("{what}: {count}"), next: format!("knot cluster {list} list") });
        }
    }
    if history.get("overdue") == Some(&Value::Bool(true)) {
        findings.extend(joining(history).map(|joining| Finding {
            says: "history grows: this server trims nothing until it has met its cluster".to_owned(),
            next: text(joining, "remedy"),
        }));
        findings.extend(rows(history, "held_back_by").iter().map(|server| Finding {
            says: format!("history grows: trimming is held back by {}", awaited(server)),
            next: text(server, "remedy"),
        }));
    }
    findings
}

fn joining(history: &Value) -> Option<&Value> {
    history.get("joining").filter(|joining| !joining.is_null())
}

fn awaited(server: &Value) -> String {
    let [name, state, since] = ["name", "state", "since"].map(|name| text(server, name));
    format!("{name} ({state}) since {since}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trimming_that_waits_is_a_finding_only_when_it_is_overdue() {
        let history = |overdue| json!({"overdue": overdue, "damaged": 0, "held_back_by": [{"remedy": "upgrade n2"}]});
        assert!(history_findings(&history(false)).is_empty());
        assert_eq!(history_findings(&history(true))[0].next, "upgrade n2");
    }

    #[test]
    fn findings_are_ordered_by_severity() {
        let status = json!({"disk_full": true, "name": "n1", "scopes": [{"documents": 3}]});
        let members = json!({"data": [{"name": "n1", "status": "alive"}, {"name": "n2", "status": "failed"}]});
        let alone = json!({"id": "1", "fenced": true, "evicted": ["1"], "name": "n1"});
        assert_eq!(findings(&alone, &json!({"data": []})).len(), 2);
        let found = findings(&status, &members);
        assert!(found[0].says.contains("disk") && found[1].says == "failed: n2", "{}", found.len());
        let well = json!({"disk_full": false, "name": "n1", "scopes": [{"documents": 3}]});
        let off = json!({"data": [{"name": "n2", "status": "alive", "clock_ahead_ms": -90_500}]});
        assert_eq!(findings(&well, &off)[0].says, "clocks differ: n2 is 90 s behind n1");
        let gone = json!({
            "data": [{"id": "1", "name": "n1", "status": "alive"}, {"id": "2", "name": "n2", "status": "left"}],
            "missing": [{"id": "2", "name": "n2", "state": "stopped"}, {"id": "3", "name": "n1", "state": "failed"}],
            "shared_addresses": [{"address": "a:1", "servers": ["n1", "n4"]}],
        });
        let found = findings(&well, &gone);
        let says: Vec<&str> = found.iter().map(|finding| finding.says.as_str()).collect();
        let shared = "n1 and n4 advertise one address, a:1: only one of them is reachable";
        assert_eq!(says, ["failed: n1 (3)", "stopped: n2", shared]);
        assert!(found[1].next.ends_with("knot cluster force-leave n2"), "{}", found[1].next);
        let alone = json!({"data": [{"name": "n1", "status": "alive", "clock_ahead_ms": 900}]});
        assert!(findings(&well, &alone).is_empty());
        assert_eq!(in_one_line(&well, &alone), "1 server alive as seen by n1, 3 documents");
    }
}

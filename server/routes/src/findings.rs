//! Decides whether a server is healthy. `knot status`, the pages and the metrics all show this one list.
//!
//! A *finding* is a problem that needs attention, with its remedy. Findings follow from two responses of the API alone,
//! so the command line can also derive them for a server of an earlier release.
//!
//! Their texts can contain names that other servers have chosen. Escape them for a terminal or a page.

mod members;

use std::collections::BTreeMap;

use knot_api::build;
use knot_api::cluster::{Completeness, MemberList};
use knot_api::leaves::LeafStatus;
use knot_api::status::{
    AwaitedServer, CoordinatorStatus, Finding, ServerStatus, TaskInfo, TrimFailure, TrimmingStatus,
};
use knot_api::store::StoreStatus;
use knot_engine::documents::Scope;

pub use self::members::{name_of, shared_address};

/// A disk is nearly full if writes have less room than this, or than a part of the live data.
const ROOM_BYTES_MIN: u64 = 32_000_000;
const LIVE_BYTES_PER_BYTE_OF_ROOM: u64 = 4;
/// A leaf's shorter lag needs no attention: a burst of writes or the restart of a server causes one.
const LEAF_LAG_S_MIN: u64 = 10;

macro_rules! kinds {
    ($($variant:ident $name:literal),+ $(,)?) => {
        #[derive(Clone, Copy, Debug)]
        enum Kind { $($variant),+ }

        /// Every value of [`Finding::kind`].
        pub const KINDS: &[&str] = &[$($name),+];
    };
}

kinds![
    DiskFull "disk_full",
    DiskFilling "disk_filling",
    ConversionFailing "conversion_failing",
    CompactionFailing "compaction_failing",
    Fenced "fenced",
    Evicted "evicted",
    RuntimeFailing "runtime_failing",
    LeafOffline "leaf_offline",
    LeafWarning "leaf_warning",
    LeafLagging "leaf_lagging",
    RefusedChanges "refused_changes",
    Behind "behind",
    MemberMissing "member_missing",
    ReplicationStalled "replication_stalled",
    SharedAddress "shared_address",
    ExpiryStopped "expiry_stopped",
    ClockOffset "clock_offset",
    QuarantinedChanges "quarantined_changes",
    ConnectionFailing "connection_failing",
    DamagedDocuments "damaged_documents",
    UnplacedEdits "unplaced_edits",
    TrimmingBlocked "trimming_blocked",
    TrimFailing "trim_failing",
    TaskFailing "task_failing",
    ZoneWithoutBackup "zone_without_backup",
    IndexDropped "index_dropped",
    CertificateFailing "certificate_failing",
    CertificateExpiring "certificate_expiring",
];

/// Collects the findings in the order of the checks, which is their order of severity.
#[derive(Default)]
struct Findings(Vec<Finding>);

/// Lists the findings, the most severe first.
#[must_use]
pub fn list(status: &ServerStatus, members: &MemberList) -> Vec<Finding> {
    let mut found = Findings::default();
    check_server(status, &mut found);
    if let Some(leaf) = &status.leaf {
        check_leaf(leaf, &mut found);
    }

    check_completeness(status, members, &mut found);
    members::check(members, &mut found);
    if status.expiry_stopped {
        found.add(
            Kind::ExpiryStopped,
            "nothing expires: too few of the expected servers are alive, or this server has reached none of them since its start",
            "restart the missing servers; if they are running: knot netcheck; if they are permanently lost: knot cluster force-leave --failed",
        );
    }
    members::check_clocks(status, members, &mut found);
    if !status.quarantined.is_empty() {
        found.add(Kind::QuarantinedChanges, "changes are in quarantine", "knot cluster quarantine list");
    }
    members::check_connections(status, members, &mut found);

    if let Some(history) = &status.history {
        check_history(history, &mut found);
    }
    if let Some(Some(coordinator)) = &status.coordinator {
        check_tasks(coordinator, &mut found);
    }
    check_upkeep(status, &mut found);
    found.0
}

/// The part of [`list`] that concerns a leaf's link to its cluster.
#[must_use]
pub fn of_leaf(leaf: &LeafStatus) -> Vec<Finding> {
    let mut found = Findings::default();
    check_leaf(leaf, &mut found);
    found.0
}

#[must_use]
pub fn leaf_state(leaf: &LeafStatus) -> String {
    leaf.state.replace('_', " ")
}

/// Says why a connected leaf may lack writes of its cluster, however briefly.
#[must_use]
pub fn leaf_lags(leaf: &LeafStatus) -> Vec<String> {
    let behind = leaf.behind_s.map(|seconds| describe_backlog(leaf, seconds));
    behind.into_iter().chain(leaf.server_incomplete_s.map(describe_incomplete_server)).collect()
}

#[must_use]
pub fn has_last_run_failed(task: &TaskInfo) -> bool {
    task.last.as_ref().is_some_and(|last| last.failed)
}

#[must_use]
pub fn last_run(task: &TaskInfo) -> String {
    let Some(last) = &task.last else { return "has not run".to_owned() };
    format!("{} on {} at {}: {}", if last.failed { "failed" } else { "ran" }, last.server, last.at, last.outcome)
}

#[must_use]
pub fn awaited(server: &AwaitedServer) -> String {
    format!("{} ({}) since {}", server.name, server.state, server.since)
}

impl Findings {
    fn add(&mut self, kind: Kind, message: impl Into<String>, next: impl Into<String>) {
        let kind = KINDS[kind as usize].to_owned();
        self.0.push(build!(Finding { kind, message: message.into(), next: next.into() }));
    }
}

fn check_server(status: &ServerStatus, found: &mut Findings) {
    if status.disk_full {
        let next = "df -h; writes resume when space is freed";
        found.add(Kind::DiskFull, "the disk is full: this server rejects writes", next);
    } else if let Some(room) = status.store.as_ref().and_then(scarce_room) {
        let message = format!("the disk is nearly full: writes fail within {} MB", room / 1_000_000 + 1);
        found.add(Kind::DiskFilling, message, "df -h; free some space, or run knot store compact");
    }
    if status.store.as_ref().is_some_and(|store| store.converting && store.failed_conversions > 0) {
        let next = "read the server's log; it usually lacks disk space";
        found.add(Kind::ConversionFailing, "the data cannot be converted to the current format", next);
    }

    if status.fenced {
        found.add(
            Kind::Fenced,
            "another live server runs on a copy of this server's data: this one rejects writes",
            "stop one of the two, remove node.key from its data folder, and start it again",
        );
    }
    if status.evicted.contains(&status.id) {
        let next = "knot cluster readmit, on another server";
        found.add(Kind::Evicted, "this server was evicted from the cluster: the others refuse it", next);
    }

    if let Some(problem) = &status.runtime_problem {
        let message = format!("the state of this server's spaces is unknown: {problem}");
        found.add(Kind::RuntimeFailing, message, "start Podman or Docker on this server");
    }
}

/// The bytes that writes may still take, if they are few.
fn scarce_room(store: &StoreStatus) -> Option<u64> {
    let room = store.free_bytes?.saturating_sub(store.reserve_bytes);
    let wanted = ROOM_BYTES_MIN.max(store.live_bytes / LIVE_BYTES_PER_BYTE_OF_ROOM);
    (room < wanted).then_some(room)
}

fn check_leaf(leaf: &LeafStatus, found: &mut Findings) {
    let state = leaf_state(leaf);
    if let Some(problem) = &leaf.problem {
        found.add(Kind::LeafOffline, format!("this leaf is {state}: {}", problem.error), &problem.hint);
    } else if !leaf.connected {
        found.add(Kind::LeafOffline, format!("this leaf is {state}"), "knot leaf status");
    }

    for warning in &leaf.warnings {
        found.add(Kind::LeafWarning, &warning.error, &warning.hint);
    }
    if let Some(seconds @ LEAF_LAG_S_MIN..) = leaf.behind_s {
        let next = "knot wait --in-sync; if that makes no progress: knot netcheck";
        found.add(Kind::LeafLagging, describe_backlog(leaf, seconds), next);
    }
    if let Some(seconds @ LEAF_LAG_S_MIN..) = leaf.server_incomplete_s {
        let next = format!("ask an administrator to run `knot status` on {}", leaf.server);
        found.add(Kind::LeafLagging, describe_incomplete_server(seconds), next);
    }
    if leaf.refused > 0 {
        let message = format!("changes that the cluster refused: {}", leaf.refused);
        found.add(Kind::RefusedChanges, message, "knot leaf refused");
    }
}

fn describe_backlog(leaf: &LeafStatus, behind_s: u64) -> String {
    let lag = format!("this leaf is at least {behind_s} s behind its server");
    match leaf.backlog {
        None | Some(0) => lag,
        Some(documents) => format!("{lag}, with {documents} or more documents left to sync"),
    }
}

fn describe_incomplete_server(seconds: u64) -> String {
    format!("this leaf's server has not been complete for {seconds} s, so both may lack writes")
}

/// Names the first scope in which the server is behind. If it cannot tell, a member is missing, which is a finding too.
fn check_completeness(status: &ServerStatus, members: &MemberList, found: &mut Findings) {
    let Some(scope) = status.completeness.iter().find(|scope| scope.state == Completeness::Behind) else { return };
    let Some(first) = scope.behind.first() else {
        let next = "knot wait --in-sync; if that makes no progress: knot netcheck";
        return found.add(Kind::Behind, "this server has not fetched its cluster's data yet", next);
    };

    let message = if scope.missing.is_empty() {
        format!(
            "this server may lack documents of {} that {} took in its absence",
            scope.scope,
            scope.behind.join(", ")
        )
    } else {
        format!("in {}, this server lacks {}", scope.scope, scope.describe_missing())
    };
    found.add(Kind::Behind, message, remedy_for_gap(status, members, &scope.scope, first));
}

/// How to fetch the writes that the member `name` has taken in a scope, or else to give them up.
fn remedy_for_gap(status: &ServerStatus, members: &MemberList, scope: &str, name: &str) -> String {
    let zone = &status.zone;
    let expected = members.data.iter().filter(|member| member.retired != Some(true));
    let namesakes: Vec<_> = expected.filter(|member| name_of(member) == name).collect();
    let has_moved = scope != Scope::Global.to_string()
        && !namesakes.is_empty()
        && namesakes.iter().all(|member| member.zone.as_ref().is_some_and(|theirs| theirs != zone));

    if has_moved {
        format!(
            "run {name} in zone {zone} again until this server is in sync; to give those documents up, set `abandoned_zones = [\"{zone}\"]` in [server] on {name}, and restart it with this release"
        )
    } else if status.missing.iter().any(|missing| missing.name == name) {
        format!("restart {name}; to give those documents up: knot cluster force-leave {name} --close-zone")
    } else if namesakes.is_empty() {
        "start the servers that are down, which `knot status` on another server lists; if the writes are lost for good: knot cluster give-up".to_owned()
    } else {
        "knot wait --in-sync; if that makes no progress: knot netcheck; if the writes are lost for good: knot cluster give-up".to_owned()
    }
}

fn check_history(history: &TrimmingStatus, found: &mut Findings) {
    if history.damaged > 0 {
        let message = format!("damaged documents: {}", history.damaged);
        found.add(Kind::DamagedDocuments, message, "knot cluster damaged list");
    }
    if history.unplaced > 0 {
        let message = format!("edits that could not be merged: {}", history.unplaced);
        found.add(Kind::UnplacedEdits, message, "knot cluster unplaced list");
    }

    if history.overdue {
        if let Some(joining) = &history.joining {
            let message = "history grows: this server trims nothing until it has met its cluster";
            found.add(Kind::TrimmingBlocked, message, &joining.remedy);
        }
        for server in &history.held_back_by {
            let message = format!("history grows: trimming is held back by {}", awaited(server));
            found.add(Kind::TrimmingBlocked, message, &server.remedy);
        }
    }
    check_failed_trims(history, found);
}

/// Adds one finding for each reason.
fn check_failed_trims(history: &TrimmingStatus, found: &mut Findings) {
    let mut by_reason: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for document in &history.failed_trims {
        by_reason.entry(explain_trim_failure(history.trim_failures.get(document))).or_default().push(document);
    }

    for ((reason, next), documents) in by_reason {
        let message = format!("history grows: this server has failed to trim {}{reason}", documents.join(", "));
        found.add(Kind::TrimFailing, message, next);
    }
}

/// The end of the message, and the remedy. Earlier releases give no reason.
const fn explain_trim_failure(failure: Option<&TrimFailure>) -> (&'static str, &'static str) {
    match failure {
        Some(TrimFailure::TooFewChanges) => (
            " (too few changes have expired for a document of this size)",
            "the trim succeeds once up to 255 changes have expired; to drop the history sooner, \
             copy the value to a new key and delete the document",
        ),
        Some(TrimFailure::TooLarge) => (
            " (the trimmed document would exceed a limit)",
            "copy the value to a new key, or to several if it is large, and delete the document",
        ),
        Some(TrimFailure::Quarantined) => {
            (" (a quarantined change needs the whole history)", "copy the value to a new key and delete the document")
        }
        Some(_) | None => (
            "",
            "restart the server to retry; if the trim fails again, copy the value to a new key and delete the document",
        ),
    }
}

fn check_tasks(coordinator: &CoordinatorStatus, found: &mut Findings) {
    for task in coordinator.tasks.iter().filter(|task| task.configured) {
        if task.server.is_none() {
            let next = "remove `coordinator = false` on a server that has the task, and restart it";
            found.add(Kind::TaskFailing, format!("task {} has no coordinator", task.name), next);
        } else if has_last_run_failed(task) {
            let next = "fix the cause; the server retries by itself, and after a restart";
            found.add(Kind::TaskFailing, format!("task {} {}", task.name, last_run(task)), next);
        }
    }

    for zone in &coordinator.zones_without_backup {
        found.add(
            Kind::ZoneWithoutBackup,
            format!("zone {zone} has no scheduled backup, and the backups of other zones lack its documents"),
            format!("add [server.backup] to a server in zone {zone}, and restart it"),
        );
    }
}

/// Finds what does no harm yet: work that the server has given up, and a certificate near its end.
fn check_upkeep(status: &ServerStatus, found: &mut Findings) {
    if status.store.as_ref().is_some_and(|store| store.compaction_failing) {
        let next = "read the server's log; it usually lacks disk space";
        found.add(Kind::CompactionFailing, "the data cannot be compacted, so its garbage stays on disk", next);
    }
    for collection in &status.dropped_indexes {
        let message = format!("the indexes of {collection} are too large, so its queries read every document");
        found.add(Kind::IndexDropped, message, "index fewer fields: knot doc settings --help");
    }

    if let Some(certificate) = &status.tls
        && let Some(problem) = &certificate.problem
    {
        found.add(Kind::CertificateFailing, problem.clone(), certificate.remedy.clone().unwrap_or_default());
    }
    if let Some(certificate) = &status.tls
        && let Some(at) = &certificate.expires
        && certificate.expires_soon
    {
        let next = format!("replace {}; the server needs no restart", certificate.file);
        found.add(Kind::CertificateExpiring, format!("the certificate is valid only until {at}"), next);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn found(status: Value, members: Value) -> Vec<Finding> {
        list(&serde_json::from_value(status).unwrap(), &serde_json::from_value(members).unwrap())
    }

    fn kinds(status: Value) -> Vec<String> {
        found(status, json!({"data": []})).into_iter().map(|finding| finding.kind).collect()
    }

    #[test]
    fn trimming_that_waits_is_a_finding_only_when_it_is_overdue() {
        let status =
            |overdue: bool| json!({"history": {"overdue": overdue, "held_back_by": [{"remedy": "upgrade n2"}]}});
        assert!(found(status(false), json!({"data": []})).is_empty());
        assert_eq!(found(status(true), json!({"data": []}))[0].next, "upgrade n2");
    }

    #[test]
    fn a_disk_is_nearly_full_in_relation_to_its_data() {
        const MB: u64 = 1_000_000;
        let status = |free_mb: u64, live_mb: u64| {
            let store = json!({"free_bytes": free_mb * MB, "live_bytes": live_mb * MB, "reserve_bytes": MB});
            json!({"store": store})
        };
        assert_eq!(kinds(status(2, 0)), ["disk_filling"]);
        assert_eq!(kinds(status(900, 4_000)), ["disk_filling"]);
        assert!(kinds(status(900, 3_000)).is_empty());
        assert!(kinds(json!({"store": {"free_bytes": null}})).is_empty());
    }

    #[test]
    fn work_that_the_server_has_given_up_is_a_finding() {
        let status = json!({"store": {"compaction_failing": true}, "dropped_indexes": ["global/orders"]});
        assert_eq!(kinds(status), ["compaction_failing", "index_dropped"]);
        assert_eq!(kinds(json!({"history": {"failed_trims": ["global/orders/7"]}})), ["trim_failing"]);
    }

    #[test]
    fn stopped_expiry_has_a_remedy_for_servers_that_run_but_were_never_reached() {
        let found = found(json!({"expiry_stopped": true}), json!({"data": []}));
        assert!(found[0].message.contains("reached none of them"), "{}", found[0].message);
        assert!(found[0].next.contains("knot netcheck"), "{}", found[0].next);
    }

    #[test]
    fn failed_trims_are_grouped_by_their_reason() {
        let reasons = json!({"a": "too_large", "b": "quarantined", "c": "too_large", "d": "of_a_later_release"});
        let history = json!({"failed_trims": ["a", "b", "c", "d"], "trim_failures": reasons});
        let found = found(json!({"history": history}), json!({"data": []}));

        let endings: Vec<_> = found.iter().map(|finding| finding.message.split_once(" trim ").unwrap().1).collect();
        let quarantined = "b (a quarantined change needs the whole history)";
        assert_eq!(endings, ["d", quarantined, "a, c (the trimmed document would exceed a limit)"]);
    }

    #[test]
    fn a_server_that_is_behind_a_missing_member_names_it() {
        let status = |state: &str| {
            let zone = json!({"scope": "zone:au", "state": state, "behind": ["n2"]});
            json!({"completeness": [zone], "missing": [{"name": "n2"}]})
        };
        assert!(found(status("behind"), json!({"data": []}))[0].next.starts_with("restart n2"));
        assert!(kinds(status("unknown")).is_empty());
    }

    #[test]
    fn a_server_that_is_behind_a_moved_member_says_how_to_give_its_documents_up() {
        let status = json!({"zone": "au", "completeness": [{"scope": "zone:au", "state": "behind", "behind": ["n2"]}]});
        let replaced = json!({"name": "n2", "status": "left", "zone": "au", "retired": true});
        let members = |zone: &str| json!({"data": [replaced, {"name": "n2", "status": "alive", "zone": zone}]});
        assert!(found(status.clone(), members("gb"))[0].next.contains(r#"abandoned_zones = ["au"]"#));
        assert!(found(status, members("au"))[0].next.starts_with("knot wait --in-sync;"));
    }

    #[test]
    fn findings_are_ordered_by_severity() {
        assert_eq!(kinds(json!({"id": "1", "fenced": true, "evicted": ["1"]})), ["fenced", "evicted"]);

        let members = json!({"data": [{"name": "n1", "status": "alive"}, {"name": "n2", "status": "failed"}]});
        let both = found(json!({"disk_full": true}), members);
        assert!(both[0].message.contains("disk") && both[1].message == "failed: n2", "{both:?}");
    }

    #[test]
    fn only_a_large_clock_offset_is_a_finding() {
        let members = |ms: i64| json!({"data": [{"name": "n2", "status": "alive", "clock_ahead_ms": ms}]});
        assert_eq!(found(json!({"name": "n1"}), members(-90_500))[0].message, "clocks differ: n2 is 90 s behind n1");
        assert!(found(json!({"name": "n1"}), members(900)).is_empty());
    }

    #[test]
    fn missing_members_are_named_without_ambiguity() {
        let members = json!({
            "data": [{"id": "1", "name": "n1", "status": "alive"}, {"id": "2", "name": "n2", "status": "left"}],
            "missing": [{"id": "2", "name": "n2", "state": "stopped"}, {"id": "3", "name": "n1", "state": "failed"}],
            "shared_addresses": [{"address": "a:1", "servers": ["n1", "n4"]}],
        });
        let found = found(json!({"name": "n1"}), members);

        let messages: Vec<&str> = found.iter().map(|finding| finding.message.as_str()).collect();
        let shared = "n1 and n4 advertise one address, a:1: only one of them is reachable";
        assert_eq!(messages, ["failed: n1 (3)", "stopped: n2", shared]);
        assert!(found[1].next.ends_with("knot cluster force-leave n2"), "{}", found[1].next);
    }
}

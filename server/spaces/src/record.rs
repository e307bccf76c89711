//! A space's desired state (record) and observed state (report). Any server may patch the record; each report has one
//! writer. Times are Unix milliseconds.
//!
//! A *generation* numbers one start of a space. For example, a restart sets the record to generation 3 while the report
//! still says that generation 2 runs. Users see `Pending` until the server reports on generation 3.

use std::collections::BTreeMap;

use knot_engine::documents::Scope;
pub use knot_records::collections::SPACES;
use knot_records::nearest::nearest;
use knot_records::records;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::templates::{Complaint, Template, VALUE_BYTES_MAX};

/// Reports by `{space}.{server}`.
pub const SPACE_STATES: &str = "knot.space-states";

/// The length of a DNS label.
pub const NAME_BYTES_MAX: usize = 63;
/// Applies to the description and to the note.
pub const DESCRIPTION_BYTES_MAX: usize = 4 << 10;
/// The number of users with whom one space can be shared.
pub const SHARES_MAX: usize = 64;
/// A longer error is cut before it enters a [`Report`].
pub const ERROR_BYTES_MAX: usize = 2 << 10;

/// What users have asked of a space. The assigned server acts on it and answers with a [`Report`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SpaceRecord {
    /// The document's key.
    #[serde(rename = "space_id")]
    pub id: String,
    /// A DNS label. Each server keeps it unique among the owner's spaces.
    pub name: String,
    /// Free text; cleared on deletion.
    pub description: String,
    /// Free text beside the description; cleared on deletion.
    pub note: String,
    /// The owner, against whose quotas the space counts.
    pub user_id: String,
    /// The template is resolved at each start. If it was deleted, its last version applies.
    pub template_id: String,
    /// The zone whose servers may run the space.
    pub zone: String,
    /// Store the space's documents only in its zone.
    pub resident: bool,
    /// User ids, as a map so that concurrent shares merge.
    pub shares: BTreeMap<String, bool>,
    /// The values of `${{ .custom.* }}`.
    pub custom_fields: Vec<CustomValue>,
    /// The state that the assigned server should bring about.
    pub wanted: Wanted,
    /// Incremented by each start. Containers carry it, which makes starts idempotent.
    pub generation: u64,
    /// The assigned server; empty before the first start.
    pub node_id: String,
    /// When the space was created, by the clock of the server that created it.
    pub created_at: i64,
}

/// A user's value for one custom field of a template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CustomValue {
    /// Must be a field that the template declares.
    pub name: String,
    /// Up to 16 KiB.
    pub value: String,
}

/// The desired state of a space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Wanted {
    /// The assigned server should start this generation, once.
    Running,
    /// No container should run. The volumes are kept.
    #[default]
    Stopped,
    /// Every server should remove the containers and volumes. This is final.
    Deleted,
}

impl SpaceRecord {
    /// An invalid `wanted` reads as stopped. Deletion wins over concurrent edits.
    #[must_use]
    pub fn read(document: &Value) -> Self {
        let record: Self = records::read(document);
        if records::is_deleted(document) { Self { wanted: Wanted::Deleted, ..record } } else { record }
    }

    /// Erases user content and keeps the fields needed for cleanup.
    #[must_use]
    pub fn deletion(&self, now: i64) -> Value {
        let mut patch = json!({"deleted_at": now, "wanted": Wanted::Deleted});
        if !self.description.is_empty() {
            patch["description"] = json!("");
        }
        if !self.note.is_empty() {
            patch["note"] = json!("");
        }
        if !self.custom_fields.is_empty() {
            patch["custom_fields"] = json!([]);
        }
        if !self.shares.is_empty() {
            patch["shares"] = Value::Null;
        }
        patch
    }

    /// The scope that stores the record: its zone if it is resident, else the global one.
    #[must_use]
    pub fn scope(&self) -> Scope {
        if self.resident { Scope::Zone(self.zone.as_str().into()) } else { Scope::Global }
    }

    /// Whether the user with this id owns the space or has it shared with them.
    #[must_use]
    pub fn is_for(&self, user: &str) -> bool {
        self.user_id == user || self.shares.get(user) == Some(&true)
    }

    /// The merge patch that turns `document` into this record, or `None` if nothing differs.
    #[must_use]
    pub fn patch(&self, document: &Value) -> Option<Value> {
        records::patch(document, self)
    }

    /// Validates the name, texts, shares and custom fields. The result is empty if they are valid.
    #[must_use]
    pub fn check(&self, template: &Template) -> Vec<Complaint> {
        let mut complaints = Vec::new();
        if !is_host_label(&self.name) {
            let hint = format!("use 1 to {NAME_BYTES_MAX} letters, digits and '-', with no '-' at either end");
            complaints.push(Complaint::of("name", "is not a valid space name", &hint));
        }

        for (field, text) in [("description", &self.description), ("note", &self.note)] {
            if text.len() > DESCRIPTION_BYTES_MAX {
                let message = format!("must have at most {DESCRIPTION_BYTES_MAX} bytes, not {}", text.len());
                complaints.push(Complaint::of(field, &message, "shorten it"));
            }
        }

        if self.shares.len() > SHARES_MAX {
            let message = format!("must have at most {SHARES_MAX} users");
            complaints.push(Complaint::of("shares", &message, "share it with fewer"));
        }

        self.check_custom_fields(template, &mut complaints);
        complaints
    }

    fn check_custom_fields(&self, template: &Template, complaints: &mut Vec<Complaint>) {
        for (at, field) in self.custom_fields.iter().enumerate() {
            let path = format!("custom_fields[{at}]");
            if !template.custom_fields.iter().any(|known| known.name == field.name) {
                complaints.push(unknown_field(&path, &field.name, template));
            }
            if self.custom_fields[..at].iter().any(|earlier| earlier.name == field.name) {
                complaints.push(Complaint::of(&path, "is a duplicate", "remove one of the two"));
            }
            if field.value.len() > VALUE_BYTES_MAX {
                let message = format!("must have at most {VALUE_BYTES_MAX} bytes, not {}", field.value.len());
                complaints.push(Complaint::of(&path, &message, "shorten it"));
            }
        }
    }

    /// Values of `${{ .custom.* }}`; unset fields are empty.
    #[must_use]
    pub fn custom(&self, template: &Template) -> BTreeMap<String, String> {
        let asked = template.custom_fields.iter().map(|field| (field.name.clone(), String::new()));
        let filled = self.custom_fields.iter().map(|field| (field.name.clone(), field.value.clone()));
        asked.chain(filled).collect()
    }

    /// Asks the server `node_id` to run a new generation. `last` is the highest reported generation.
    pub fn start(&mut self, node_id: &str, last: u64) {
        node_id.clone_into(&mut self.node_id);
        self.generation = last.max(self.generation).saturating_add(1);
        self.wanted = Wanted::Running;
    }
}

/// The complaint about a custom field that the template does not declare.
fn unknown_field(path: &str, name: &str, template: &Template) -> Complaint {
    let names: Vec<&str> = template.custom_fields.iter().map(|known| known.name.as_str()).collect();
    let hint = match nearest(name, names.iter().copied()) {
        Some(near) => format!("did you mean {near}?"),
        None if names.is_empty() => "leave it out".to_owned(),
        None => format!("expected one of {}", names.join(", ")),
    };

    let name: String = name.chars().take(NAME_BYTES_MAX).collect();
    Complaint::of(path, &format!("the template has no field {name}"), &hint)
}

fn is_host_label(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

/// What one server has observed of one space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The reporting server, which is the document's only writer.
    pub node_id: String,
    /// The start that the report describes.
    pub generation: u64,
    /// How far that start has got.
    pub state: State,
    /// The runtime's id; empty without a container.
    pub container_id: String,
    /// When the container was started; 0 if it never was.
    pub started_at: i64,
    /// Why the state is [`State::Failed`]; otherwise empty.
    pub error: String,
    /// When the server wrote the report.
    pub at: i64,
}

/// The state of a space as its server reports it. Users see [`Shown`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The server is pulling the image or creating the container.
    Starting,
    /// The container is running or paused.
    Running,
    /// The server is ending the container.
    Stopping,
    /// The container was stopped, or has exited with status 0.
    #[default]
    Stopped,
    /// The start failed, or the container ended with an error. The server does not retry.
    Failed,
    /// The space was deleted, and this server has removed its containers and volumes.
    Removed,
}

impl Report {
    /// Reads a stored report. A missing or mistyped field takes its default.
    #[must_use]
    pub fn read(document: &Value) -> Self {
        records::read(document)
    }

    /// The merge patch that turns `document` into this report, or `None` if nothing differs.
    #[must_use]
    pub fn patch(&self, document: &Value) -> Option<Value> {
        records::patch(document, self)
    }

    /// Whether the report matches the record's server and start. After concurrent starts, the record may hold the lower
    /// generation.
    #[must_use]
    pub fn is_of(&self, record: &SpaceRecord) -> bool {
        self.node_id == record.node_id && self.generation >= record.generation
    }
}

/// Whether a space's server is reachable from this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    /// Alive or only suspected.
    Alive,
    /// Unreachable since this time.
    Silent(i64),
    /// Not a member, or evicted.
    Unknown,
}

/// The status shown to users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum Shown {
    /// The server has not acted yet.
    Pending,
    /// The server is pulling the image or creating the container.
    Starting,
    /// The server is reachable and reports a running container.
    Running,
    /// A stop was requested, and the server has not confirmed it.
    Stopping,
    /// The space was never started, was stopped, or has exited with status 0.
    Stopped,
    /// The space should run, but its start failed or its container ended with an error.
    Failed {
        /// The reason, from the server's report.
        error: String,
    },
    /// The space may still be running.
    Unreachable {
        /// `None` if the server is unknown and never reported.
        since: Option<i64>,
    },
    /// The space was deleted, and its server has not confirmed the removal.
    Deleting,
    /// The deletion is complete, so lists omit the space.
    Removed,
}

/// Combines the desired state, the assigned server's report and its reachability. A report of an earlier start is
/// ignored.
#[must_use]
pub fn shown(record: &SpaceRecord, report: Option<&Report>, server: Server) -> Shown {
    let report = report.filter(|report| report.is_of(record));
    if record.node_id.is_empty() {
        return match record.wanted {
            Wanted::Running => Shown::Pending,
            Wanted::Stopped => Shown::Stopped,
            Wanted::Deleted => Shown::Removed,
        };
    }

    // A deletion and a run that has ended are shown in any case. The other states need a reachable server.
    let if_reachable = match (record.wanted, report.map(|report| report.state)) {
        (Wanted::Deleted, Some(State::Removed)) => return Shown::Removed,
        // A removed server will never confirm.
        (Wanted::Deleted, _) if server == Server::Unknown => return Shown::Removed,
        (Wanted::Deleted, _) => return Shown::Deleting,
        (Wanted::Running, Some(State::Failed)) => {
            return Shown::Failed { error: report.map(|report| report.error.clone()).unwrap_or_default() };
        }
        (_, Some(State::Stopped | State::Failed | State::Removed)) => return Shown::Stopped,

        (Wanted::Stopped, _) | (Wanted::Running, Some(State::Stopping)) => Shown::Stopping,
        (Wanted::Running, None) => Shown::Pending,
        (Wanted::Running, Some(State::Starting)) => Shown::Starting,
        (Wanted::Running, Some(State::Running)) => Shown::Running,
    };

    match server {
        Server::Alive => if_reachable,
        Server::Silent(since) => Shown::Unreachable { since: Some(since) },
        Server::Unknown => Shown::Unreachable { since: report.map(|report| report.at) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(wanted: Wanted, node: &str, generation: u64) -> SpaceRecord {
        SpaceRecord { wanted, node_id: node.to_owned(), generation, ..SpaceRecord::default() }
    }

    fn report(state: State, generation: u64) -> Report {
        let error = if state == State::Failed { "no image" } else { "" };
        Report { node_id: "n1".to_owned(), generation, state, error: error.to_owned(), at: 7, ..Report::default() }
    }

    #[test]
    fn status_combines_record_report_and_liveness() {
        use Server::{Alive, Silent, Unknown};
        use Wanted::{Deleted, Running, Stopped};
        let gone = |since| Shown::Unreachable { since };
        for (wanted, reported, server, expected) in [
            (Running, None, Alive, Shown::Pending),
            (Running, Some(State::Starting), Alive, Shown::Starting),
            (Running, Some(State::Running), Alive, Shown::Running),
            (Running, Some(State::Stopping), Alive, Shown::Stopping),
            (Running, Some(State::Stopped), Alive, Shown::Stopped),
            (Running, Some(State::Failed), Alive, Shown::Failed { error: "no image".to_owned() }),
            (Running, Some(State::Removed), Alive, Shown::Stopped),
            (Running, None, Silent(5), gone(Some(5))),
            (Running, None, Unknown, gone(None)),
            (Running, Some(State::Running), Silent(5), gone(Some(5))),
            (Running, Some(State::Running), Unknown, gone(Some(7))),
            (Running, Some(State::Starting), Silent(5), gone(Some(5))),
            (Running, Some(State::Failed), Silent(5), Shown::Failed { error: "no image".to_owned() }),
            (Running, Some(State::Stopped), Unknown, Shown::Stopped),
            (Stopped, None, Alive, Shown::Stopping),
            (Stopped, Some(State::Starting), Alive, Shown::Stopping),
            (Stopped, Some(State::Running), Alive, Shown::Stopping),
            (Stopped, Some(State::Stopping), Alive, Shown::Stopping),
            (Stopped, Some(State::Stopped), Alive, Shown::Stopped),
            (Stopped, Some(State::Failed), Alive, Shown::Stopped),
            (Stopped, Some(State::Stopped), Silent(5), Shown::Stopped),
            (Stopped, Some(State::Running), Silent(5), gone(Some(5))),
            (Deleted, Some(State::Running), Alive, Shown::Deleting),
            (Deleted, None, Alive, Shown::Deleting),
            (Deleted, Some(State::Stopped), Silent(5), Shown::Deleting),
            (Deleted, Some(State::Stopped), Unknown, Shown::Removed),
            (Deleted, Some(State::Removed), Silent(5), Shown::Removed),
        ] {
            let reported = reported.map(|state| report(state, 3));
            let found = shown(&record(wanted, "n1", 3), reported.as_ref(), server);
            assert_eq!(found, expected, "{wanted:?} {reported:?} {server:?}");
        }
    }

    #[test]
    fn stale_reports_are_ignored() {
        for old in [report(State::Running, 2), Report { node_id: "n2".to_owned(), ..report(State::Failed, 3) }] {
            assert_eq!(shown(&record(Wanted::Running, "n1", 3), Some(&old), Server::Alive), Shown::Pending);
            let silent = shown(&record(Wanted::Running, "n1", 3), Some(&old), Server::Silent(5));
            assert_eq!(silent, Shown::Unreachable { since: Some(5) });
        }
    }

    #[test]
    fn unplaced_spaces_need_no_server() {
        for (wanted, expected) in
            [(Wanted::Running, Shown::Pending), (Wanted::Stopped, Shown::Stopped), (Wanted::Deleted, Shown::Removed)]
        {
            assert_eq!(shown(&record(wanted, "", 0), None, Server::Unknown), expected);
        }
    }

    #[test]
    fn fields_are_validated_against_the_template() {
        let field = |name: &str| crate::templates::CustomField { name: name.to_owned(), ..Default::default() };
        let template = Template { custom_fields: vec![field("branch"), field("size")], ..Template::default() };
        let value = |name: &str, value: String| CustomValue { name: name.to_owned(), value };
        let mut record = SpaceRecord {
            name: "my-Space-1".to_owned(),
            custom_fields: vec![value("branch", "main".to_owned())],
            ..SpaceRecord::default()
        };
        assert_eq!(record.check(&template), []);
        let custom: Vec<_> = record.custom(&template).into_iter().collect();
        assert_eq!(custom, [("branch", "main"), ("size", "")].map(|(name, value)| (name.to_owned(), value.to_owned())));
        record.name = "-".to_owned();
        record.note = "x".repeat(DESCRIPTION_BYTES_MAX + 1);
        record.shares = (0..=SHARES_MAX).map(|user| (user.to_string(), true)).collect();
        record.custom_fields.extend([value("brunch", String::new()), value("branch", "x".repeat(VALUE_BYTES_MAX + 1))]);
        let messages: Vec<String> = record.check(&template).iter().map(ToString::to_string).collect();
        assert_eq!(
            messages,
            [
                "name: is not a valid space name; use 1 to 63 letters, digits and '-', with no '-' at either end",
                "note: must have at most 4096 bytes, not 4097; shorten it",
                "shares: must have at most 64 users; share it with fewer",
                "custom_fields[1]: the template has no field brunch; did you mean branch?",
                "custom_fields[2]: is a duplicate; remove one of the two",
                "custom_fields[2]: must have at most 16384 bytes, not 16385; shorten it",
            ]
        );
    }

    #[test]
    fn deletion_wins_over_a_concurrent_start() {
        let mut document = json!({"name": "web", "wanted": "running", "note": "n", "node_id": "n1", "generation": 2});
        for (name, value) in SpaceRecord::read(&document).deletion(5).as_object().unwrap() {
            document[name] = value.clone();
        }
        document["wanted"] = json!("running");
        let record = SpaceRecord::read(&document);
        assert_eq!((record.wanted, record.node_id.as_str(), record.note.as_str()), (Wanted::Deleted, "n1", ""));
    }

    #[test]
    fn a_start_is_a_new_generation_and_changes_nothing_else() {
        let document = json!({"space_id": "s1", "name": "web", "wanted": "paused", "stack": "x", "generation": 4});
        let mut record = SpaceRecord::read(&document);
        assert_eq!((record.wanted, record.patch(&document)), (Wanted::Stopped, None));
        record.start("n2", 2);
        let patch = json!({"wanted": "running", "generation": 5, "node_id": "n2"});
        assert_eq!(record.patch(&document), Some(patch));
        record.start("n2", 8);
        assert_eq!(record.generation, 9);
        assert_eq!(serde_json::to_value(Shown::Unreachable { since: None }).unwrap()["state"], "unreachable");
    }
}

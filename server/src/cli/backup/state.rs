//! `knot state`: all current values as one sorted JSON file.
//!
//! The file holds the *portable* documents, which can move between clusters: user documents, accounts, templates and
//! shares. Both commands read the server's state by downloading a backup. `set` then writes only the differences.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use knot_domain::accounts::{
    GROUPS, OWN_COLLECTIONS, PASSWORDS, PORTABLE, ROLES, SHARES, USERS, is_portable, portable_value,
};
use knot_domain::backup::BackupReader;
use knot_domain::collections::COLLECTION_SETTINGS;
use knot_engine::archive::ArchivedDocument;
use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, EditRefused, Scope};
use knot_engine::{Boot, NodeId, Wall};
use knot_formats::json;
use knot_formats::names::is_addressable;
use knot_formats::size::check_document;
use serde::Serialize;
use serde_json::{Map, Value};

use super::access::{Access, Consent};
use super::files::{
    ensure_complete, failure, next_document, read_from, value_of, warn_if_unconfirmed, warn_of_other_zones, write_to,
};
use super::remote::{Remote, SizedDocument};
use crate::cli::client::ClientArgs;
use crate::cli::error::CliError;
use crate::cli::output::printable;

const FORMAT: u32 = 1;
/// Both commands hold the state in memory.
const STATE_BYTES_MAX: usize = 256 << 20;

pub(in crate::cli) const EXAMPLES: &str = "EXAMPLES:
  knot state get --out state.json
  knot state set --file state.json --dry-run
  knot state set < state.json";

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum StateCommand {
    /// Print global documents, the server's zone, accounts and templates, including secrets
    #[command(after_help = EXAMPLES)]
    Get {
        /// Write a private file instead
        #[arg(short, long, value_name = "FILE", default_value = "-")]
        out: PathBuf,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Replace the state, deleting what the input lacks
    #[command(after_help = EXAMPLES)]
    Set {
        /// The state, or - for standard input
        #[arg(short, long, default_value = "-")]
        file: PathBuf,
        /// List the changes only
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        client: ClientArgs,
    },
}

pub(in crate::cli) fn run(command: StateCommand) -> Result<(), CliError> {
    match command {
        StateCommand::Get { out, client } => get(&Remote::new(&client)?, &out),
        StateCommand::Set { file, dry_run, consent, client } => {
            set(&Remote::new(&client)?, DesiredState::read(&file)?, dry_run, consent)
        }
    }
}

/// The values of documents, by collection and key.
type Collections = BTreeMap<String, BTreeMap<String, Value>>;

/// The output of `knot state get`. `knot_state` is the version of its format.
#[derive(Default, Serialize)]
struct StateFile {
    knot_state: u32,
    documents: Collections,
    zones: BTreeMap<String, Collections>,
    system: Collections,
}

impl StateFile {
    fn insert(&mut self, id: &DocumentId, value: Value) {
        let collections = match Section::from_id(id) {
            Section::Documents => &mut self.documents,
            Section::Zone(zone) => self.zones.entry(zone).or_default(),
            Section::System => &mut self.system,
        };
        collections.entry(id.collection().to_owned()).or_default().insert(id.key().to_owned(), value);
    }
}

/// A part of the file that `knot state set` replaces as a whole.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Section {
    Documents,
    Zone(String),
    System,
}

impl Section {
    fn from_id(id: &DocumentId) -> Self {
        match id.scope() {
            _ if id.collection().starts_with(OWN_COLLECTIONS) => Self::System,
            Scope::Global => Self::Documents,
            Scope::Zone(zone) => Self::Zone(zone.to_string()),
        }
    }
}

fn get(remote: &Remote, out: &Path) -> Result<(), CliError> {
    let mut backup = remote.backup()?;
    let zone = backup.manifest().zone.clone();
    let zones = BTreeMap::from([(zone.clone(), Collections::new())]);
    let mut state = StateFile { knot_state: FORMAT, zones, ..StateFile::default() };

    let mut bytes = 0;
    let mut omissions = Omissions::default();
    while let Some(document) = next_document(&mut backup)? {
        let id = document.id();
        omissions.note(&document, &zone);
        if !is_portable(id) || !id.scope().is_held_in(&zone) {
            continue;
        }
        let Some(value) = portable_value(id, value_of(&document)?) else { continue };
        bytes += id.key().len() + value.to_string().len();
        ensure_fits(bytes)?;
        state.insert(id, value);
    }
    // Setting an incomplete state would delete the missing documents.
    ensure_complete(&backup)?;

    let text = serde_json::to_string_pretty(&state).map_err(failure)? + "\n";
    ensure_fits(text.len())?;
    let unwritable = |source| CliError::Io { what: "cannot write the state".to_owned(), source };
    write_to(out, |to| to.write_all(text.as_bytes()).map_err(unwritable))?;
    warn_of_other_zones("the state", backup.manifest(), "get the state of one server in each");
    warn_if_unconfirmed(backup.manifest());
    omissions.warn();
    Ok(())
}

/// What the server holds beyond the values that a state file has room for.
#[derive(Default)]
struct Omissions {
    /// The collections that have settings.
    collections: Vec<String>,
    deadlines: u64,
}

impl Omissions {
    const NAMES_MAX: usize = 10;

    fn note(&mut self, document: &ArchivedDocument, zone: &str) {
        let id = document.id();
        if id.collection() == COLLECTION_SETTINGS {
            self.collections.push(id.key().to_owned());
        } else if is_portable(id) && id.scope().is_held_in(zone) && document.ttl().is_some() {
            self.deadlines += 1;
        }
    }

    fn warn(&self) {
        if !self.collections.is_empty() {
            let shown = &self.collections[..self.collections.len().min(Self::NAMES_MAX)];
            let more = if shown.len() < self.collections.len() { " and others" } else { "" };
            eprintln!(
                "warning: the state omits the settings (schemas, indexes, times to live) of {}{more}; `knot backup create` keeps them",
                printable(&shown.join(", "))
            );
        }
        if self.deadlines > 0 {
            eprintln!(
                "warning: the state omits the deadlines of documents that expire ({}); `knot backup create` keeps them",
                self.deadlines
            );
        }
    }
}

fn set(remote: &Remote, mut wanted: DesiredState, is_dry_run: bool, consent: Consent) -> Result<(), CliError> {
    let mut backup = remote.backup()?;
    let zone = backup.manifest().zone.clone();
    if let Some(id) = wanted.values.keys().find(|id| !id.scope().is_held_in(&zone)) {
        return Err(invalid(&format!(
            "{id}: this server is in zone {zone}; use a server in that zone, or rename it in `zones`"
        )));
    }

    let plan = wanted.compare(&mut backup, &zone)?;
    wanted.ensure_writable()?;
    if wanted.sections.iter().any(|section| matches!(section, Section::Zone(_))) {
        warn_of_other_zones("this command", backup.manifest(), "their documents stay as they are");
    }
    if plan.lost_deadlines > 0 {
        eprintln!(
            "warning: a state has no deadlines, so documents that it changes no longer expire ({})",
            plan.lost_deadlines
        );
    }
    plan.before.lockout(&plan.after).confirm(consent, is_dry_run, "nothing was changed")?;

    let mut upload = remote.upload(is_dry_run);
    for (id, value) in &wanted.values {
        match plan.before.revoked(id) {
            Some(revoked) => upload.skip_revoked(&revoked),
            None => upload.push(id, Some(value))?,
        }
    }

    // A failed write cancels the deletes, because a renamed document must keep one copy.
    if upload.has_succeeded_so_far()? {
        for id in &plan.surplus {
            upload.push(id, None)?;
        }
    }
    upload.finish()
}

/// Predicts whether the server accepts this value, by writing it to an empty document.
pub(super) fn check_writable(id: &DocumentId, value: &Value) -> Result<(), String> {
    let required = match id.collection() {
        USERS => Some("username"),
        ROLES | GROUPS => Some("name"),
        PASSWORDS => Some("hash"),
        _ => None,
    };
    if let Some(field) = required
        && value[field].as_str().is_none_or(str::is_empty)
    {
        return Err(format!("`{field}` must be text, as `knot state get` prints it"));
    }

    let actor = Actor::new(NodeId([0; 16]), &Boot([0; 16]), id, 0);
    let written = AutomergeDocument::new(id).edit(&actor, &Edit::Put(value.clone()), false, Wall(0));
    let checked = match written {
        // The server writes a document in several changes, but not a system record.
        Err(EditRefused::TooLarge) if Section::from_id(id) != Section::System => check_document(value),
        written => written.map(drop),
    };
    checked.map_err(|error| error.to_string())?;
    SizedDocument::new(id, Some(value)).map(drop)
}

/// The input of `knot state set`.
#[derive(Default)]
struct DesiredState {
    /// The sections that the input has. All others stay as they are.
    sections: BTreeSet<Section>,
    values: BTreeMap<DocumentId, Value>,
}

/// The effects of `knot state set` beyond its writes.
#[derive(Default)]
struct Plan {
    /// The documents to delete, because the input has their section and lacks them.
    surplus: BTreeSet<DocumentId>,
    /// How many of the documents to write have a deadline, which the write removes.
    lost_deadlines: u64,
    before: Access,
    after: Access,
}

impl DesiredState {
    fn read(file: &Path) -> Result<Self, CliError> {
        let mut bytes = Vec::new();
        let read = read_from(file)?.take(STATE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
        ensure_fits(read.map_err(|error| failure(format!("cannot read {}: {error}", file.display())))?)?;

        let state = json::read(&bytes).map_err(|error| format!("the state is not valid JSON: {error}; {}", error.hint));
        state.and_then(Self::parse).map_err(|why| invalid(&why))
    }

    fn parse(state: Value) -> Result<Self, String> {
        if state["knot_state"].as_f64() != Some(FORMAT.into()) {
            return Err(format!("expected the output of `knot state get`, an object with \"knot_state\": {FORMAT}"));
        }

        let mut wanted = Self::default();
        for (name, value) in object(state, "state")? {
            match name.as_str() {
                "knot_state" => {}
                "documents" => wanted.add(Section::Documents, &Scope::Global, object(value, &name)?)?,
                "system" => wanted.add(Section::System, &Scope::Global, object(value, &name)?)?,
                "zones" => {
                    for (zone, value) in object(value, &name)? {
                        let scope = Scope::Zone(zone.as_str().into());
                        let collections = object(value, &zone)?;
                        wanted.add(Section::Zone(zone), &scope, collections)?;
                    }
                }
                _ => return Err(format!("unknown field `{name}`: expected `documents`, `zones` or `system`")),
            }
        }
        Ok(wanted)
    }

    fn add(&mut self, section: Section, scope: &Scope, collections: Map<String, Value>) -> Result<(), String> {
        for (collection, documents) in collections {
            for (key, value) in object(documents, &collection)? {
                let id = DocumentId::new(scope.clone(), &collection, &key);
                let id = id.map_err(|error| format!("{scope}/{collection}/{key}: {error}"))?;
                if Section::from_id(&id) != section || !is_portable(&id) {
                    return Err(format!(
                        "{id}: `knot.` collections belong in `system`, which takes only {}, {SHARES}",
                        PORTABLE.join(", ")
                    ));
                }
                self.values.insert(id, value);
            }
        }
        self.sections.insert(section);
        Ok(())
    }

    /// Compares the input with a backup of the server. Afterwards, `values` holds only what differs.
    fn compare(&mut self, backup: &mut BackupReader<'_>, zone: &str) -> Result<Plan, CliError> {
        let mut plan = Plan::default();
        for (id, value) in &self.values {
            plan.after.insert(id, value);
        }

        while let Some(document) = next_document(backup)? {
            let id = document.id();
            if !is_portable(id) || !id.scope().is_held_in(zone) || !self.sections.contains(&Section::from_id(id)) {
                continue;
            }
            let current = value_of(&document)?;
            plan.before.insert(id, &current);

            let Some(current) = portable_value(id, current) else { continue };
            if !self.values.contains_key(id) {
                plan.surplus.insert(id.clone());
            } else if self.values.get(id) == Some(&current) {
                self.values.remove(id);
            } else if document.ttl().is_some() {
                plan.lost_deadlines += 1;
            }
        }
        Ok(plan)
    }

    fn ensure_writable(&self) -> Result<(), CliError> {
        for (id, value) in &self.values {
            if !is_addressable(id) {
                return Err(invalid(&format!("{id}: `.` and `..` are not valid names")));
            }
            check_writable(id, value).map_err(|why| invalid(&format!("{id}: {why}")))?;
        }
        Ok(())
    }
}

fn object(value: Value, name: &str) -> Result<Map<String, Value>, String> {
    if let Value::Object(fields) = value { Ok(fields) } else { Err(format!("`{name}` must be a JSON object")) }
}

fn ensure_fits(bytes: usize) -> Result<(), CliError> {
    if bytes > STATE_BYTES_MAX {
        return Err(failure(format!("the state exceeds {} MiB; use `knot backup`", STATE_BYTES_MAX >> 20)));
    }
    Ok(())
}

fn invalid(why: &str) -> CliError {
    CliError::Usage(format!("nothing was changed: {}", printable(why)))
}

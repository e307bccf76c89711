//! What a revert prints: a line for each document that it wrote or could not revert, and what it could not know.
//!
//! A revert undoes the changes after the time of `--to`, or with `--by` only those of one user. Each change has its
//! time from the server that accepted it, so the report also names those servers' clocks. A *pointer* is the JSON
//! Pointer of a field.

use std::collections::{BTreeMap, BTreeSet};

use knot_api::cluster::MemberList;
use knot_api::status::ServerStatus;
use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;
use serde_json::{Value, json};

use super::RevertArgs;
use super::candidates::Selection;
use crate::cli::bulk::collection::Collection;
use crate::cli::client::Client;
use crate::cli::error::CliError;
use crate::cli::output::{print, printable};
use crate::cli::typed::get;

/// The most fields, users or servers that one line names.
const NAMED_MAX: usize = 8;
/// A smaller offset of a clock is not worth a remark.
const OFFSET_MS_MIN: u64 = 1_000;
const INCOMPLETE: &str = "this server may lack documents, because it has not caught up or has damaged data";

/// What became of one document.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) key: String,
    /// `None` if the document stays as it is.
    pub(super) action: Option<Action>,
    /// The pointers that [`Action::Changed`] has written.
    pub(super) fields: Vec<String>,
    /// The pointers at which another user has replaced a value of the user of `--by`.
    pub(super) kept: BTreeSet<String>,
    pub(super) problem: Option<Problem>,
    pub(super) authorship: Authorship,
}

/// Which servers and users have written the changes of one document, or of all documents so far.
#[derive(Default)]
pub(super) struct Authorship {
    /// The ids of the servers whose clocks have timed the changes.
    pub(super) nodes: BTreeSet<String>,
    /// The authors of the changes after the time of `--to`.
    pub(super) authors: BTreeSet<String>,
    /// The server knows one of the authors only by id, as a leaf knows all other users.
    pub(super) lacks_name: bool,
    /// The user of `--by` is among the authors.
    pub(super) has_user: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Changed,
    Restored,
    Deleted,
    /// The document has expired, and stays deleted.
    Expired,
}

/// Why a document was not reverted, or only in part.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Problem {
    #[error("its history no longer reaches that far, and begins at {begins}")]
    Trimmed { begins: String },
    #[error("it was purged during the revert")]
    Purged,
    #[error("a clock was wrong: a change of {second} builds on one of {first}; choose a time outside this range")]
    Clocks { first: String, second: String },
    #[error("it was written during the revert; check that write, and run the command again to undo it too")]
    Raced,
    #[error("another user has built on the changes to {}, so these stay", list_pointers(.0))]
    Entangled(BTreeSet<String>),
    #[error("the conflict at {0} may hold another user's value; resolve it first")]
    Conflict(String),
    #[error("{0}")]
    TooLong(String),
    #[error("the write would exceed the size of a request; restore the version on the document's page")]
    TooLarge,
    #[error("it is damaged on this server; use another server")]
    Damaged,
    #[error("{0}")]
    Refused(String),
}

/// Prints the outcomes as they arrive, and sums them up.
pub(super) struct Report<'a> {
    args: &'a RevertArgs,
    selection: &'a Selection,
    counts: BTreeMap<Action, usize>,
    failed: usize,
    /// The outcomes that `--json` prints at the end.
    rows: Vec<Value>,
    authorship: Authorship,
}

/// A server whose clock has timed changes.
struct Clock {
    id: String,
    name: Option<String>,
    /// How far the clock is now ahead of that of the server that the command uses.
    ahead_ms: Option<i64>,
}

impl<'a> Report<'a> {
    /// Fails if the collection has no documents, as after a typing error.
    pub(super) fn begin(
        collection: &Collection,
        args: &'a RevertArgs,
        selection: &'a Selection,
    ) -> Result<Self, CliError> {
        let prefix = args.prefix.as_ref().map(|prefix| format!(" with the prefix {prefix:?}")).unwrap_or_default();
        if selection.candidates.is_empty() && selection.damaged.is_empty() && !selection.is_incomplete {
            let why = format!("{collection} has no documents{prefix}, nor deleted ones that are not yet purged");
            return Err(CliError::Absent(why));
        }

        let by = args.by.as_ref().map(|user| format!(" by {}", printable(user))).unwrap_or_default();
        eprintln!("changes to {collection}{prefix}{by} after {}:", rfc3339(Wall(args.to_ms)));

        let mut report = Self {
            args,
            selection,
            counts: BTreeMap::new(),
            failed: 0,
            rows: Vec::new(),
            authorship: Authorship::default(),
        };
        for key in &selection.damaged {
            report.add(Outcome { key: key.clone(), problem: Some(Problem::Damaged), ..Outcome::default() })?;
        }
        Ok(report)
    }

    pub(super) fn add(&mut self, outcome: Outcome) -> Result<(), CliError> {
        let Outcome { key, action, fields, kept, problem, authorship } = outcome;
        self.authorship.merge(authorship);
        self.failed += usize::from(problem.is_some());
        if let Some(action) = action {
            *self.counts.entry(action).or_default() += 1;
        }

        if self.args.client.json {
            if action.is_some() || problem.is_some() || !kept.is_empty() {
                let (reason, error) = problem.map(|problem| (problem.reason(), problem.to_string())).unzip();
                let action = action.map(Action::word);
                self.rows.push(json!({
                    "key": key, "action": action, "fields": fields, "kept": kept, "reason": reason, "error": error,
                }));
            }
            return Ok(());
        }

        if let Some(action) = action {
            let fields = if fields.is_empty() { String::new() } else { format!("  {}", join_some(fields)) };
            print(printable(&format!("{:<9} {key}{fields}", action.word())))?;
        }
        if !kept.is_empty() {
            print(printable(&format!("{:<9} {key}  {}", "kept", join_some(kept))))?;
        }
        if let Some(problem) = problem {
            print(printable(&format!("{:<9} {key}: {problem}", "failed")))?;
        }
        Ok(())
    }

    /// Prints the totals, and decides the exit code. `error` is set if the revert has ended early.
    pub(super) async fn finish(self, client: &Client, error: Option<CliError>) -> Result<(), CliError> {
        let has_finished = error.is_none();
        let known = if has_finished { fetch_clocks(client).await } else { BTreeMap::new() };
        let clocks = clocks(&self.authorship.nodes, known);
        self.print_totals(&clocks, has_finished)?;
        if let Some(error) = error {
            eprintln!("the revert stopped early, and its last writes may have been applied: run it again to finish");
            return Err(error);
        }

        self.print_notes(&clocks);
        if self.failed > 0 {
            return Err(CliError::NotSo(format!("documents that cannot be reverted: {}", self.failed)));
        }
        if self.selection.is_incomplete {
            return Err(CliError::NotSo(format!("{INCOMPLETE}: see `knot status`")));
        }
        self.ensure_user_found()
    }

    /// Fails if no later change is by the user of `--by`, as after a typing error.
    fn ensure_user_found(self) -> Result<(), CliError> {
        let Some(user) = &self.args.by else { return Ok(()) };
        if self.authorship.has_user {
            return Ok(());
        }

        if self.authorship.lacks_name {
            return Err(CliError::Absent(printable(&format!(
                "cannot tell whether {user} has changes, because this server knows only the ids of some authors; \
                 pass an id, or use a cluster server; authors: {}",
                join_some(self.authorship.authors)
            ))));
        }
        let others =
            if self.authorship.authors.is_empty() { "none".to_owned() } else { join_some(self.authorship.authors) };
        Err(CliError::Absent(printable(&format!("{user} has no changes after that time; authors: {others}"))))
    }

    fn print_totals(&self, clocks: &[Clock], has_finished: bool) -> Result<(), CliError> {
        let [changed, restored, deleted, expired] =
            [Action::Changed, Action::Restored, Action::Deleted, Action::Expired].map(|action| self.count(action));
        let failed = self.failed;
        let dry_run = self.args.dry_run;
        if !self.args.client.json {
            let remark = if dry_run { " (dry run: nothing was written)" } else { "" };
            return print(format_args!(
                "{changed} changed, {restored} restored, {deleted} deleted, {failed} failed{remark}"
            ));
        }

        let clock = |Clock { id, name, ahead_ms }: &Clock| json!({"id": id, "name": name, "ahead_ms": ahead_ms});
        print(json!({
            "to": rfc3339(Wall(self.args.to_ms)),
            "dry_run": dry_run,
            "documents": self.selection.candidates.len() + self.selection.damaged.len(),
            "incomplete": self.selection.is_incomplete || !has_finished,
            "changed": changed,
            "restored": restored,
            "deleted": deleted,
            "expired": expired,
            "failed": failed,
            "data": self.rows,
            "clocks": clocks.iter().map(clock).collect::<Vec<_>>(),
        }))
    }

    fn print_notes(&self, clocks: &[Clock]) {
        if !clocks.is_empty() {
            let names = printable(&list_clocks(clocks));
            eprintln!("note: times are by the clocks of the servers that accepted the writes: {names}");
        }

        eprintln!("note: deleted documents that have been purged are not seen; only a backup has them");
        if self.count(Action::Restored) > 0 {
            eprintln!("note: a restored document has no deadline, unless its collection has a default");
        }
        if self.count(Action::Expired) > 0 {
            eprintln!("note: expired documents stay deleted; --include-expired restores them");
        }
    }

    fn count(&self, action: Action) -> usize {
        self.counts.get(&action).copied().unwrap_or(0)
    }
}

impl Authorship {
    fn merge(&mut self, other: Self) {
        self.nodes.extend(other.nodes);
        self.authors.extend(other.authors);
        self.lacks_name |= other.lacks_name;
        self.has_user |= other.has_user;
    }
}

impl Action {
    fn word(self) -> &'static str {
        match self {
            Self::Changed => "changed",
            Self::Restored => "restored",
            Self::Deleted => "deleted",
            Self::Expired => "expired",
        }
    }
}

impl Problem {
    /// The word by which scripts tell the problems apart.
    fn reason(&self) -> &'static str {
        match self {
            Self::Trimmed { .. } => "trimmed",
            Self::Purged => "purged",
            Self::Clocks { .. } => "clocks",
            Self::Raced => "raced",
            Self::Entangled(_) => "entangled",
            Self::Conflict(_) => "conflict",
            Self::TooLong(_) | Self::TooLarge => "limit",
            Self::Damaged => "damaged",
            Self::Refused(_) => "refused",
        }
    }
}

impl Clock {
    fn label(&self) -> String {
        let name = self.name.clone().unwrap_or_else(|| self.id.chars().take(12).collect());
        match self.ahead_ms.filter(|ahead_ms| ahead_ms.unsigned_abs() >= OFFSET_MS_MIN) {
            Some(ahead_ms) if ahead_ms > 0 => format!("{name} (now {} s ahead)", ahead_ms / 1_000),
            Some(ahead_ms) => format!("{name} (now {} s behind)", ahead_ms / -1_000),
            None => name,
        }
    }
}

/// Returns the clocks of the cluster's servers by id. There are none if the caller may not view the cluster.
async fn fetch_clocks(client: &Client) -> BTreeMap<String, Clock> {
    let mut known = BTreeMap::new();
    let Ok(own) = get::<ServerStatus>(client, "/api/cluster/status").await else { return known };
    known.insert(own.id.clone(), Clock { id: own.id.clone(), name: Some(own.name.clone()), ahead_ms: None });

    let Ok(members) = get::<MemberList>(client, "/api/cluster").await else { return known };
    for member in &members.data {
        let clock = Clock { id: member.id.clone(), name: member.name.clone(), ahead_ms: member.clock_ahead_ms };
        known.insert(member.id.clone(), clock);
    }
    known
}

/// Returns the clocks of `nodes`, with those that are furthest off first. An unknown node, such as a leaf, has no name.
fn clocks(nodes: &BTreeSet<String>, mut known: BTreeMap<String, Clock>) -> Vec<Clock> {
    let mut clocks: Vec<Clock> = Vec::new();
    for id in nodes {
        clocks.push(known.remove(id).unwrap_or_else(|| Clock { id: id.clone(), name: None, ahead_ms: None }));
    }

    let offset = |clock: &Clock| clock.ahead_ms.unwrap_or(0).unsigned_abs() / OFFSET_MS_MIN;
    clocks.sort_by(|one, other| offset(other).cmp(&offset(one)).then_with(|| one.name.cmp(&other.name)));
    clocks
}

/// Lists ids only if no clock has a name, because a leaf has another id in each document.
fn list_clocks(clocks: &[Clock]) -> String {
    let named: Vec<String> = clocks.iter().filter(|clock| clock.name.is_some()).map(Clock::label).collect();
    if named.is_empty() {
        join_some(clocks.iter().map(Clock::label))
    } else if named.len() < clocks.len() {
        format!("{}, and leaves or servers without a known name", join_some(named))
    } else {
        join_some(named)
    }
}

fn list_pointers(pointers: &BTreeSet<String>) -> String {
    join_some(
        pointers.iter().map(|pointer| if pointer.is_empty() { "the document".to_owned() } else { pointer.clone() }),
    )
}

/// Joins the first few names, and counts the others.
fn join_some(names: impl IntoIterator<Item = String>) -> String {
    let mut names = names.into_iter();
    let named = names.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

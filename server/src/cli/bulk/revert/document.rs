//! Reverts one document: reads its history, computes its value without the unwanted changes, and writes that value.
//!
//! The history yields a *plan*: a version to start from, and the *steps* to repeat on it. A step is a change that the
//! revert keeps although it follows an undone one, such as another user's edit under `--by`. A field is *entangled* if
//! its kept value may still contain the undone change. Such a field stays, and is reported.

use std::time::Duration;

use hyper::{Method, StatusCode};
use knot_api::ExactValue;
use knot_api::documents::{ConflictView, FieldConflict, HistoryPage, HistoryQuery, ReadQuery, document_path};
use knot_formats::differences::Differences;
use knot_formats::size::BODY_BYTES_MAX;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::RevertArgs;
use super::candidates::Candidate;
use super::history::{Heads, History, Plan, author, is_by};
use super::report::{Action, Authorship, Outcome, Problem};
use super::values::{Reverted, patch};
use crate::cli::client::{Ask, Client, ClientError, Reply};

const PAGE_CHANGES: u32 = 1_000;
/// A server cannot build the versions of a much longer history either.
const CHANGES_MAX: usize = 100_000;
/// Each step costs the server one or two versions.
const STEPS_MAX: usize = 1_000;
/// A server builds four earlier versions at once, for all its clients.
const VERSIONS_AT_ONCE: usize = 3;
/// The pauses before the retries of a read that got 503.
const RETRY_PAUSES_MS: [u64; 3] = [50, 250, 1_000];

/// Reverts documents on one server. Several calls can run at once.
pub(super) struct Reverter<'a> {
    client: &'a Client,
    args: &'a RevertArgs,
    /// Limits the concurrent requests for earlier versions.
    versions: Semaphore,
}

enum Failure {
    /// The revert goes on with the next document.
    Document(Problem),
    /// Other documents would fail in the same way.
    Command(ClientError),
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self::Document(problem)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match status(&error) {
            None | Some(StatusCode::UNAUTHORIZED | StatusCode::INSUFFICIENT_STORAGE) => Self::Command(error),
            Some(StatusCode::PRECONDITION_FAILED) => Problem::Raced.into(),
            Some(_) => Problem::Refused(error.to_string()).into(),
        }
    }
}

impl<'a> Reverter<'a> {
    pub(super) fn new(client: &'a Client, args: &'a RevertArgs) -> Self {
        Self { client, args, versions: Semaphore::new(VERSIONS_AT_ONCE) }
    }

    pub(super) async fn revert(&self, candidate: &Candidate) -> Result<Outcome, ClientError> {
        let mut outcome = Outcome { key: candidate.key.clone(), ..Outcome::default() };
        match self.try_revert(candidate, &mut outcome).await {
            Ok(()) => Ok(outcome),
            Err(Failure::Document(problem)) => Ok(Outcome { problem: Some(problem), ..outcome }),
            Err(Failure::Command(error)) => Err(error),
        }
    }

    /// Fills in `outcome` as it goes, so that the report also shows what was done before a failure. Writes nothing if
    /// the history has no change to undo.
    async fn try_revert(&self, candidate: &Candidate, outcome: &mut Outcome) -> Result<(), Failure> {
        let RevertArgs { zone, collection, to_ms, by, include_expired, .. } = self.args;
        let path = document_path(zone.as_deref(), collection, &candidate.key);
        let history = self.history(&path).await?;
        outcome.authorship = self.authorship(&history);
        let Some(plan) = history.plan(*to_ms, by.as_deref())? else { return Ok(()) };

        // The ETag is from before the history was read. If it still holds, the history was complete.
        let (current, conflicts) = self.current(&path, candidate).await?;
        let Reverted { value, replaced, entangled } = self.reverted_value(&path, &plan).await?;
        let would_undo_expiry = plan.is_expired && current.is_none() && value.is_some();
        if would_undo_expiry && !include_expired {
            outcome.action = Some(Action::Expired);
            return Ok(());
        }

        if plan.has_concurrent_step
            && let (Some(current), Some(value)) = (&current, &value)
        {
            ensure_losers_survive(&conflicts, current, value)?;
        }
        outcome.action = self.write(&path, candidate, current.as_ref(), value.as_ref()).await?;

        if let (Some(current), Some(value)) = (&current, &value) {
            let differences = Differences::between(current, value).shown;
            outcome.fields = differences.into_iter().map(|difference| difference.pointer).collect();
            // Where another user has replaced an undone value, the revert has kept that user's value.
            outcome.kept = replaced;
        }

        // The other fields are reverted by now. Entangled ones make the revert partial, unless the document is gone.
        if entangled.is_empty() || value.is_none() { Ok(()) } else { Err(Problem::Entangled(entangled).into()) }
    }

    /// Finds for the report which servers have timed the changes, and which users have made the later ones.
    fn authorship(&self, history: &History) -> Authorship {
        let mut found = Authorship::default();
        for change in &history.changes {
            found.nodes.insert(change.node.clone());
            if change.time > self.args.to_ms {
                found.authors.extend(author(change).map(str::to_owned));
                found.lacks_name |= !change.expired && change.editor.is_some() && change.editor_name.is_none();
                found.has_user |= self.args.by.as_ref().is_some_and(|user| is_by(change, user));
            }
        }
        found
    }

    /// Reads the whole history. Its order is that of arrival, so a change with a later time can be anywhere in it.
    async fn history(&self, path: &str) -> Result<History, Failure> {
        let mut changes = Vec::new();
        let mut query = HistoryQuery::default();
        query.limit = Some(PAGE_CHANGES);
        for _ in 0..CHANGES_MAX / PAGE_CHANGES as usize {
            let reply = match self.read(Ask::new(Method::GET, format!("{path}/history")).parameters(&query)?).await {
                // It was purged since the revert began.
                Err(error) if status(&error) == Some(StatusCode::NOT_FOUND) => return Err(Problem::Purged.into()),
                reply => reply?,
            };
            let page: HistoryPage = self.client.view(&reply.body)?;

            // The newest page comes first, so the changes are gathered in reverse.
            changes.extend(page.data.into_iter().rev().filter(|change| change.quarantine.is_none()));
            query.before = page.next;
            if page.next.is_none() {
                changes.reverse();
                return Ok(History { changes, is_trimmed: page.start > 0 });
            }
        }
        Err(Problem::TooLong(format!("its history has more than {CHANGES_MAX} changes")).into())
    }

    /// Reads the current value and its conflicts. Fails if the document has changed since the revert began.
    async fn current(&self, path: &str, candidate: &Candidate) -> Result<(Option<Value>, Vec<FieldConflict>), Failure> {
        let mut query = ReadQuery::default();
        query.conflicts = true;
        match self.read_unless_deleted(path, &query).await? {
            None if candidate.etag.is_none() => Ok((None, Vec::new())),
            Some(reply) if is_same_etag(&reply, candidate) => {
                let view: ConflictView<ExactValue> = self.client.view(&reply.body)?;
                Ok((Some(view.value.into()), view.conflicts))
            }
            None | Some(_) => Err(Problem::Raced.into()),
        }
    }

    /// Starts at the plan's first version, and repeats each kept change on it.
    async fn reverted_value(&self, path: &str, plan: &Plan) -> Result<Reverted, Failure> {
        if plan.steps.len() > STEPS_MAX {
            let why = format!("other users have changed it more than {STEPS_MAX} times since");
            return Err(Problem::TooLong(why).into());
        }

        let mut reverted = Reverted { value: self.version(path, &plan.start).await?, ..Reverted::default() };
        // A step often starts where the previous one has ended, which saves a request.
        let mut latest = None;
        for step in &plan.steps {
            let before = match latest {
                Some((heads, value)) if heads == &step.before => value,
                None | Some(_) => self.version(path, &step.before).await?,
            };
            let after = self.version(path, &step.after).await?;
            reverted.keep(before.as_ref(), after.as_ref());
            latest = Some((&step.after, after));
        }
        Ok(reverted)
    }

    /// Reads the value at `heads`. Returns `None` if the document did not exist then.
    async fn version(&self, path: &str, heads: &Heads) -> Result<Option<Value>, ClientError> {
        if heads.is_empty() {
            return Ok(None);
        }
        let mut query = ReadQuery::default();
        query.at = Some(heads.iter().map(String::as_str).collect::<Vec<_>>().join(","));
        let _permit = self.versions.acquire().await;
        Ok(self.read_unless_deleted(path, &query).await?.map(|reply| reply.body))
    }

    /// Turns `current` into `wanted`. A precondition fails the request if another write has come first.
    async fn write(
        &self,
        path: &str,
        candidate: &Candidate,
        current: Option<&Value>,
        wanted: Option<&Value>,
    ) -> Result<Option<Action>, Failure> {
        let (action, method, body) = match (current, wanted) {
            _ if current == wanted => return Ok(None),
            (Some(current), Some(wanted)) => (Action::Changed, Method::PATCH, Some(patch(current, wanted))),
            (None, Some(wanted)) => (Action::Restored, Method::PUT, Some(("application/json", wanted.clone()))),
            (_, None) => (Action::Deleted, Method::DELETE, None),
        };

        let mut ask = match &candidate.etag {
            Some(etag) => Ask::new(method, path.to_owned()).header("if-match", Some(&format!("\"{etag}\"")))?,
            None => Ask::new(method, path.to_owned()).header("if-none-match", Some("*"))?,
        };
        if let Some((kind, body)) = body {
            let body = body.to_string();
            if body.len() > BODY_BYTES_MAX {
                return Err(Problem::TooLarge.into());
            }
            ask = ask.body(kind, body);
        }

        if !self.args.dry_run {
            Box::pin(self.client.ask(ask)).await?;
        }
        Ok(Some(action))
    }

    async fn read_unless_deleted(&self, path: &str, query: &ReadQuery) -> Result<Option<Reply>, ClientError> {
        match self.read(Ask::new(Method::GET, path.to_owned()).parameters(query)?).await {
            Err(error) if status(&error) == Some(StatusCode::GONE) => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Sends a read, and retries it a few times while the server answers 503.
    async fn read(&self, ask: Ask) -> Result<Reply, ClientError> {
        let mut pauses = RETRY_PAUSES_MS.into_iter().map(Duration::from_millis);
        loop {
            match (Box::pin(self.client.ask(ask.clone())).await, pauses.next()) {
                (Err(error), Some(pause)) if status(&error) == Some(StatusCode::SERVICE_UNAVAILABLE) => {
                    tokio::time::sleep(pause).await;
                }
                (reply, _) => return reply,
            }
        }
    }
}

/// A write resolves the conflicts of its fields, and so drops the values that have lost. Those may be kept changes.
fn ensure_losers_survive(conflicts: &[FieldConflict], current: &Value, wanted: &Value) -> Result<(), Problem> {
    for conflict in conflicts {
        let written = wanted.pointer(&conflict.pointer);
        let is_overwritten = written != current.pointer(&conflict.pointer);
        if is_overwritten && !conflict.values.iter().any(|side| Some(&side.value) == written) {
            return Err(Problem::Conflict(conflict.pointer.clone()));
        }
    }
    Ok(())
}

/// Compares only the start of the reply's ETag, because a compressing proxy appends to it.
fn is_same_etag(reply: &Reply, candidate: &Candidate) -> bool {
    reply.etag.as_ref().zip(candidate.etag.as_ref()).is_some_and(|(now, then)| now.starts_with(then))
}

fn status(error: &ClientError) -> Option<StatusCode> {
    if let ClientError::Refused { status, .. } = error { Some(*status) } else { None }
}

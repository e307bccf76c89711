//! The documents and queries that a template uses, each kept in a mirror.
//!
//! What a template reads can depend on what it has read. So it runs on a thread of its own, and waits there while this
//! module opens a mirror for it. It never sees a placeholder, and one pass is enough.
//!
//! Mirrors at first wait for the writes of earlier commands, such as `knot doc put`, by means of a causal token. Those
//! writes can be lost, so the waiting ends once a render has succeeded, or the token keeps a mirror from reconnecting.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::mpsc as blocking;
use std::task::Poll;
use std::thread;

use knot_client::{ErrorKind, Mirror, MirrorStatus, MirrorView};
use minijinja::Value;
use tokio::sync::mpsc;

use super::connection::{Connection, explain};
use super::language::{Program, Selector, Source, TemplateDocument};
use crate::cli::client::ClientArgs;
use crate::cli::error::{CliError, Exit};
use crate::cli::output::printable;

/// The different calls of `doc` and `docs` in one render. Each holds a connection.
const SOURCES_MAX: usize = 64;
const MISSING_SHOWN_MAX: usize = 3;
/// Enough for the recursion limit of a template in an unoptimised build.
const STACK_BYTES: usize = 16 << 20;

pub(super) struct Sources {
    connection: Connection,
    mirrors: BTreeMap<Source, Mirror<TemplateDocument>>,
}

/// Why there is no new file.
pub(super) enum RenderFailure {
    /// The template fails on the current documents.
    Template(CliError),
    /// The documents could not be read, or the file could not be written.
    Unavailable(CliError),
}

/// What one evaluation has read so far.
#[derive(Default)]
struct Reads {
    used: BTreeMap<Source, Value>,
    /// Why a read has failed, if the template was not at fault.
    outage: Option<RenderFailure>,
}

/// A call of a template's function, and where its result goes.
type Call = (Source, blocking::Sender<Result<Value, String>>);

impl Sources {
    pub(super) fn new(args: &ClientArgs) -> Result<Self, CliError> {
        Ok(Self { connection: Connection::new(args)?, mirrors: BTreeMap::new() })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.mirrors.is_empty()
    }

    /// Evaluates the template on connected mirrors, and closes those that it has not used.
    pub(super) async fn render(&mut self, program: &Program) -> Result<String, RenderFailure> {
        let (mut calls, evaluation) = evaluate(program.clone())?;
        let mut reads = Reads::default();
        while let Some((source, reply)) = calls.recv().await {
            let result = self.answer(source, &mut reads).await;
            let _ = reply.send(result);
        }
        let Reads { used, outage } = reads;

        // An outage ends the template early, so it may still need the unused mirrors. They stay open, unless there are
        // too many.
        if outage.is_none() || self.mirrors.len() > SOURCES_MAX {
            self.mirrors.retain(|source, _| used.contains_key(source));
        }

        let outcome = evaluation.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        if let Some(outage) = outage {
            return Err(outage);
        }
        let text = outcome.map_err(|why| RenderFailure::Template(CliError::NotSo(why + &missing_documents(&used))))?;
        self.connection.stop_awaiting_writes();
        Ok(text)
    }

    /// Waits until the result or the status of a mirror has changed. Cancelling it loses no change.
    pub(super) async fn changed(&mut self) {
        let mut waits: Vec<_> = self.mirrors.values_mut().map(|mirror| Box::pin(mirror.changed())).collect();
        poll_fn(|context| {
            // Polls all of them, so that changes at the same time count as one.
            let mut has_changed = false;
            for wait in &mut waits {
                has_changed |= wait.as_mut().poll(context).is_ready();
            }
            if has_changed { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        drop(waits);

        // The next render opens these again, and so learns the reason.
        self.mirrors.retain(|_, mirror| !matches!(mirror.status(), MirrorStatus::Ended(_)));
    }

    /// Answers one call of `doc` or `docs`. A repeated call gets the same result.
    async fn answer(&mut self, source: Source, reads: &mut Reads) -> Result<Value, String> {
        if let Some(value) = reads.used.get(&source) {
            return Ok(value.clone());
        }
        if reads.used.len() == SOURCES_MAX {
            return Err(format!(
                "a template reads at most {SOURCES_MAX} different documents and queries; read many with one `docs`"
            ));
        }

        match self.read(&source).await {
            Ok(value) => {
                reads.used.insert(source, value.clone());
                Ok(value)
            }
            Err(RenderFailure::Template(error)) => Err(error.to_string()),
            Err(failure) => {
                // This error only ends the template. `render` reports the outage in its place.
                reads.outage = Some(failure);
                Err(String::new())
            }
        }
    }

    /// Reads the mirror of `source`. It opens a new one if there is none that works.
    async fn read(&mut self, source: &Source) -> Result<Value, RenderFailure> {
        if self.mirrors.get(source).is_none_or(|mirror| mirror.view().is_err()) {
            self.mirrors.remove(source);
            let mirror = self.connection.open(source).await.map_err(RenderFailure::from_open_error)?;
            self.mirrors.insert(source.clone(), mirror);
        }

        let mirror = &self.mirrors[source];
        let view = if let MirrorStatus::Reconnecting(error) = mirror.status() { Err(error) } else { mirror.view() };
        let view = view.map_err(|error| {
            self.connection.give_up_writes_after(&error);
            RenderFailure::Unavailable(CliError::NotSo(printable(&error.to_string())))
        })?;
        Ok(to_value(&source.selector, &view))
    }
}

impl RenderFailure {
    pub(super) fn into_error(self) -> CliError {
        let (Self::Template(error) | Self::Unavailable(error)) = self;
        error
    }

    /// The token or the settings are wrong, so waiting does not help.
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Self::Unavailable(error) if matches!(error.exit(), Exit::Denied | Exit::Usage))
    }

    fn from_open_error(error: knot_client::Error) -> RenderFailure {
        // A bad name or condition is a mistake of the template, and a bad certificate or proxy is not.
        let is_bad_call = matches!(error, knot_client::Error::InvalidPart(_))
            || (error.kind() == ErrorKind::Invalid && error.response().is_some_and(|refusal| refusal.body.is_some()));
        let error = explain(error);
        if is_bad_call { RenderFailure::Template(error) } else { RenderFailure::Unavailable(error) }
    }
}

/// The calls of a running template, and its thread. The channel closes when the template has ended.
type Evaluation = (mpsc::Receiver<Call>, thread::JoinHandle<Result<String, String>>);

fn evaluate(program: Program) -> Result<Evaluation, RenderFailure> {
    let (caller, calls) = mpsc::channel(1);
    let read = move |source| {
        let (reply, result) = blocking::channel();
        let _ = caller.blocking_send((source, reply));
        result.recv().unwrap_or_else(|_| Err("interrupted".to_owned()))
    };

    let spawned = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || program.evaluate(read));
    let failed = |source| RenderFailure::Unavailable(CliError::Io { what: "cannot start a thread".to_owned(), source });
    Ok((calls, spawned.map_err(failed)?))
}

/// Lists the absent documents that the template has asked for, because its error names only an expression.
fn missing_documents(used: &BTreeMap<Source, Value>) -> String {
    let note = |(source, value): (&Source, &Value)| match &source.selector {
        Selector::Key(key) if value.is_undefined() => {
            Some(format!("\n  there is no document {}/{}", source.collection, printable(key)))
        }
        Selector::Key(_) | Selector::Query(_) => None,
    };
    used.iter().filter_map(note).take(MISSING_SHOWN_MAX).collect()
}

fn to_value(selector: &Selector, view: &MirrorView<TemplateDocument>) -> Value {
    match selector {
        Selector::Key(key) => view.get(key).map_or(Value::UNDEFINED, |document| document.value.0.clone()),
        Selector::Query(_) => view
            .iter()
            .map(|one| Value::from_pairs([("key", Value::from(&one.key)), ("value", one.value.0.clone())]))
            .collect(),
    }
}

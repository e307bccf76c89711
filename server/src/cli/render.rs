//! `knot render`: writes a file from a template and documents. `docs/develop/render.md` is its manual.
//!
//! ```text
//!   render --> check and replace, if different --> run the command, if one is owed --> wait for a change
//!     ^                                                                                       |
//!     '----------------------------- until changes pause -------------------------------------'
//! ```
//!
//! The steps never overlap, so the command sees a file that does not change. A failed step skips the later ones.
//!
//! | Module | Job |
//! |---|---|
//! | [`language`] | compiles and evaluates a template, with its functions and limits |
//! | [`filters`] | keeps values text in the format of the output |
//! | [`builtins`] | makes the filters of Jinja strict |
//! | [`rewrite`] | adds filters to the operator `~` and to assignments |
//! | [`depth`] | refuses expressions that are too long to compile |
//! | [`sources`] | a mirror for each document and query that the template has used |
//! | [`connection`] | the client of those mirrors |
//! | [`target`] | replaces the file atomically, and remembers whether the command is owed |
//! | [`command`] | runs the command or the check |

mod builtins;
mod command;
mod connection;
mod depth;
mod filters;
mod language;
mod rewrite;
mod sources;
mod target;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep_until, timeout_at};

use self::command::ShellCommand;
use self::language::Program;
use self::sources::{RenderFailure, Sources};
use self::target::TargetFile;
use super::client::ClientArgs;
use super::error::CliError;
use super::output::print;
use crate::config::parse_duration;

pub(super) const EXAMPLES: &str = r#"EXAMPLES:
  knot render hosts.j2
  knot render upstreams.conf.j2 --out upstreams.conf --watch --exec 'nginx -s reload'
  knot render haproxy.cfg.j2 --out haproxy.cfg --check 'haproxy -c -f "$1"'

A template is Jinja, and reads documents with two functions:
  {{ doc("settings", "site").title | tojson }}
  {% for web in docs("services", where={"name": "web"}) %}
  server {{ web.value.address | nginx }};
  {% endfor %}
With --watch, SIGHUP reads the template again."#;

/// Changes that never pause delay a render by this many times `--delay`.
const DELAYS_MAX: u32 = 5;
/// The pause before a failed step is retried. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Keeps deadlines within the range of a clock.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("commands").args(["check", "exec"]).multiple(true))]
pub(super) struct RenderArgs {
    /// The template file
    template: PathBuf,
    /// Replace this file if its content differs [default: print the result]
    #[arg(long, short, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Keep running, and render again when a document that the template used changes
    #[arg(long, requires = "out")]
    watch: bool,
    /// Replace the file only if this shell command accepts the new one, which it gets as "$1"
    #[arg(long, value_name = "COMMAND", requires = "out")]
    check: Option<String>,
    /// Run this shell command after the file has changed
    #[arg(long, value_name = "COMMAND", requires = "out")]
    exec: Option<String>,
    /// Stop either command after this time
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_bounded, requires = "commands")]
    exec_timeout: Duration,
    /// Render once changes have paused this long, and at the latest after five times as long
    #[arg(long, value_name = "DURATION", default_value = "200ms", value_parser = parse_bounded, requires = "watch")]
    delay: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: &RenderArgs) -> Result<(), CliError> {
    let program = Program::load(&args.template)?;
    let mut sources = Sources::new(&args.client)?;
    let Some(out) = &args.out else {
        let text = sources.render(&program).await.map_err(RenderFailure::into_error)?;
        return print_exactly(&text);
    };
    let target = TargetFile::new(out, &args.template)?;
    if args.check.as_ref().is_some_and(|line| !["$1", "${1", "$@"].iter().any(|mention| line.contains(mention))) {
        eprintln!("warning: --check does not mention \"$1\", so it sees the new file only on standard input");
    }
    let [check, command] =
        [&args.check, &args.exec].map(|line| Some(ShellCommand::new(line.as_ref()?, args.exec_timeout)));
    let mut renderer = Renderer { args, program, sources, target, check, command, command_retry: Retry::default() };
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let work = async { if args.watch { renderer.watch().await } else { renderer.once().await } };
    tokio::select! {
        outcome = Box::pin(work) => return outcome,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    for command in renderer.check.iter_mut().chain(&mut renderer.command) {
        command.stop().await;
    }
    if args.watch { Ok(()) } else { Err(CliError::NotSo("interrupted".to_owned())) }
}

struct Renderer<'a> {
    args: &'a RenderArgs,
    program: Program,
    sources: Sources,
    target: TargetFile,
    check: Option<ShellCommand>,
    command: Option<ShellCommand>,
    command_retry: Retry,
}

/// When to repeat a step that has failed.
#[derive(Default)]
struct Retry {
    pause: Duration,
    due: Option<Instant>,
}

impl Renderer<'_> {
    async fn once(&mut self) -> Result<(), CliError> {
        let text = self.sources.render(&self.program).await.map_err(RenderFailure::into_error)?;
        let has_changed = self.install(&text).await?;
        self.report(has_changed)?;
        self.run_owed_command().await
    }

    /// Returns only with an error that waiting cannot cure.
    async fn watch(&mut self) -> Result<(), CliError> {
        let mut hangup = listen(SignalKind::hangup())?;
        let (mut retry, mut warning, mut is_first) = (Retry::default(), None, true);
        loop {
            match self.update(is_first).await {
                Ok(()) => {
                    (retry, is_first) = (Retry::default(), false);
                    if warning.take().is_some() {
                        eprintln!("{} is current again", self.target);
                    }
                }
                Err(failure) if failure.is_final() => return Err(failure.into_error()),
                Err(RenderFailure::Template(error)) if is_first && self.sources.is_empty() => return Err(error),
                Err(failure) => {
                    // Only other documents or another template can cure an error of the template.
                    if matches!(failure, RenderFailure::Template(_)) {
                        retry = Retry::default()
                    } else {
                        retry.fail()
                    }
                    let text = failure.into_error().to_string();
                    if warning.as_ref() != Some(&text) {
                        eprintln!("warning: keeping {} as it is: {text}", self.target);
                    }
                    warning = Some(text);
                }
            }
            self.retry_owed_command(!is_first).await;
            let due = retry.due.into_iter().chain(self.command_retry.due).min();
            tokio::select! {
                () = self.sources.changed() => self.await_pause().await,
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                _ = hangup.recv() => self.reload(),
            }
        }
    }

    async fn update(&mut self, is_first: bool) -> Result<(), RenderFailure> {
        let text = self.sources.render(&self.program).await?;
        let has_changed = self.install(&text).await.map_err(RenderFailure::Unavailable)?;
        if has_changed {
            self.command_retry = Retry::default();
        }
        if has_changed || is_first {
            // A full disk under the log must not stop the updates.
            let _ = self.report(has_changed);
        }
        Ok(())
    }

    /// Returns whether the file has changed.
    async fn install(&mut self, text: &str) -> Result<bool, CliError> {
        let Some(new) = self.target.prepare(text)? else { return Ok(false) };
        if let Some(check) = &mut self.check {
            let refused = |failure| CliError::NotSo(format!("the new file did not pass --check: {failure}"));
            check.run(Some(&new.path)).await.map_err(refused)?;
        }
        self.target.replace(&new, self.command.is_some()).map(|()| true)
    }

    async fn run_owed_command(&mut self) -> Result<(), CliError> {
        let Some(command) = self.command.as_mut().filter(|_| self.target.owes_command()) else { return Ok(()) };
        command.run(None).await.map_err(|failure| CliError::NotSo(failure.to_string()))?;
        self.target.settle_command();
        Ok(())
    }

    /// A command that an earlier process still owes waits until this one `has_rendered`.
    async fn retry_owed_command(&mut self, has_rendered: bool) {
        if !has_rendered || self.command_retry.due.is_some_and(|due| due > Instant::now()) {
            return;
        }
        match self.run_owed_command().await {
            Ok(()) => self.command_retry = Retry::default(),
            Err(error) => {
                self.command_retry.fail();
                eprintln!("warning: {error}; retrying in {:?}", self.command_retry.pause);
            }
        }
    }

    async fn await_pause(&mut self) {
        let (delay, latest) = (self.args.delay, Instant::now() + self.args.delay * DELAYS_MAX);
        while Instant::now() < latest
            && timeout_at(latest.min(Instant::now() + delay), self.sources.changed()).await.is_ok()
        {}
    }

    fn reload(&mut self) {
        match Program::load(&self.args.template) {
            Ok(program) => self.program = program,
            Err(error) => eprintln!("warning: keeping the previous template: {error}"),
        }
    }

    fn report(&self, has_changed: bool) -> Result<(), CliError> {
        if self.args.client.json {
            return print(json!({"file": self.target.to_string(), "changed": has_changed}));
        }
        print(format_args!("{} {}", self.target, if has_changed { "written" } else { "unchanged" }))
    }
}

impl Retry {
    fn fail(&mut self) {
        self.pause = (self.pause * 2).clamp(RETRY_MIN, RETRY_MAX);
        self.due = Some(Instant::now() + self.pause);
    }
}

fn parse_bounded(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text)?;
    if duration > DURATION_MAX { Err("the maximum is 24h".to_owned()) } else { Ok(duration) }
}

fn listen(kind: SignalKind) -> Result<Signal, CliError> {
    signal(kind).map_err(|source| CliError::Io { what: "cannot wait for signals".to_owned(), source })
}

/// Adds no line break.
fn print_exactly(text: &str) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(source) if source.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(CliError::Io { what: "cannot write".to_owned(), source })
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

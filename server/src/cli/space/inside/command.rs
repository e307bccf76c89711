//! `knot space exec` and `knot space shell`: a remote process on this process's standard streams.

use std::io::{self, IsTerminal};

use knot_api::build;
use knot_api::inside::{Control, Open, Terminal};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::stdio::{self, Blocking};
use super::stream::{Input, Space, queue};
use crate::cli::error::CliError;

/// Shells report a process that a signal has ended as this plus the signal's number.
const SIGNALLED: i64 = 128;

/// Describes the local terminal, or one of 80 by 24 if there is none.
pub(super) fn terminal() -> Terminal {
    let (columns, rows) = size().unwrap_or((80, 24));
    build!(Terminal { columns, rows, term: std::env::var("TERM").ok().filter(|term| !term.is_empty()) })
}

/// Relays between the standard streams and a process in the space. Fails with the process's exit code unless that is 0.
pub(super) async fn run(space: &Space, open: &Open, has_terminal: bool) -> Result<(), CliError> {
    let stream = space.open(open).await?;
    let (input, to_space) = queue();
    let (from_space, output) = queue();

    // The handlers are installed before the terminal changes, so that no signal leaves it in raw mode.
    let signals = if has_terminal { Some(follow_signals(input.clone()).map_err(cannot_set_up)?) } else { None };
    let is_raw = has_terminal && io::stdin().is_terminal();
    let _raw_mode = if is_raw { Some(RawMode::enter().map_err(cannot_set_up)?) } else { None };

    // ssh sets the mode of the terminal that it shares with its proxy command.
    let may_be_raw = is_raw || (matches!(open, Open::Ssh { .. }) && io::stderr().is_terminal());
    let sent = stdio::spawn(move || stdio::send_stdin(&input));
    let written = stdio::spawn(move || {
        stdio::write_output(output, Blocking(stdio::unbuffered_stdout()?), Blocking(io::stderr()), may_be_raw)
    });

    let relayed = async {
        let relayed = tokio::select! {
            relayed = stream.relay(to_space, from_space) => relayed,
            Some(source) = stdio::local_failure(sent) => {
                Err(CliError::Io { what: "cannot read standard input".to_owned(), source })
            }
        };
        stdio::outcome(relayed, written.await)
    };
    let outcome = match signals {
        None => relayed.await,
        Some(signals) => tokio::select! {
            outcome = relayed => outcome,
            number = signals => Ok(SIGNALLED + i64::from(number)),
        },
    };

    if is_raw && outcome.is_err() {
        // The cursor may follow the remote shell's prompt, so the error needs a new line.
        eprint!("\r\n");
    }
    match outcome? {
        0 => Ok(()),
        code => Err(CliError::Exited(u8::try_from(code).unwrap_or(u8::MAX))),
    }
}

fn cannot_set_up(source: io::Error) -> CliError {
    CliError::Io { what: "cannot set up the terminal".to_owned(), source }
}

/// Reports changes of the window's size, until a signal asks this process to end. Returns that signal's number.
fn follow_signals(input: mpsc::Sender<Input>) -> io::Result<impl Future<Output = i32>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut resized = signal(SignalKind::window_change())?;

    let resize = async move {
        // The size may also have changed while the stream opened.
        loop {
            if let Some((columns, rows)) = size() {
                let _ = input.send(Input::Control(Control::Resize { columns, rows })).await;
            }
            if resized.recv().await.is_none() {
                return std::future::pending().await;
            }
        }
    };

    Ok(async move {
        let kind: SignalKind = tokio::select! {
            _ = terminate.recv() => SignalKind::terminate(),
            _ = hangup.recv() => SignalKind::hangup(),
            _ = interrupt.recv() => SignalKind::interrupt(),
            never = resize => never,
        };
        kind.as_raw_value()
    })
}

/// Returns the columns and rows of the local terminal.
fn size() -> Option<(u16, u16)> {
    let size = tcgetwinsize(io::stdin()).or_else(|_| tcgetwinsize(io::stdout())).ok()?;
    (size.ws_col > 0 && size.ws_row > 0).then_some((size.ws_col, size.ws_row))
}

/// Passes every key to the space, Ctrl-C too. Dropping it restores the terminal.
struct RawMode(Termios);

impl RawMode {
    fn enter() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

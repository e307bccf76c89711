//! Connects blocking readers and writers to a stream. They get threads, so that pings go on while they block.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use bytes::Bytes;
use knot_api::inside::Control;
use tokio::sync::{mpsc, oneshot};

use super::stream::{CHUNK_BYTES, Input, Output};
use crate::cli::error::CliError;

const RETRY_PAUSE: Duration = Duration::from_millis(2);

/// Runs `work` on a thread that does not keep the process alive.
pub(super) fn spawn<T: Send + 'static, F: FnOnce() -> io::Result<T> + Send + 'static>(
    work: F,
) -> impl Future<Output = io::Result<T>> + use<T, F> {
    let (sender, receiver) = oneshot::channel();
    let spawned = std::thread::Builder::new().spawn(move || drop(sender.send(work())));
    async move {
        spawned?;
        receiver.await.map_err(io::Error::other)?
    }
}

/// Sends standard input up to its end.
pub(super) fn send_stdin(input: &mpsc::Sender<Input>) -> io::Result<()> {
    let mut stdin = io::stdin().lock();
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match blocking(|| stdin.read(&mut buffer))? {
            0 => return send(input, Input::Control(Control::Eof)),
            length => send(input, Input::Data(Bytes::copy_from_slice(&buffer[..length])))?,
        }
    }
}

/// The error of a thread that sends input. A broken pipe means that the stream has ended, which has the better
/// explanation.
pub(super) async fn local_failure(sent: impl Future<Output = io::Result<()>>) -> Option<io::Error> {
    sent.await.err().filter(|error| error.kind() != io::ErrorKind::BrokenPipe)
}

pub(super) fn send(input: &mpsc::Sender<Input>, message: Input) -> io::Result<()> {
    input.blocking_send(message).map_err(|_| io::ErrorKind::BrokenPipe.into())
}

/// Writes a stream's output up to its end. In raw mode, a notice needs a line of its own.
pub(super) fn write_output(
    mut output: mpsc::Receiver<Output>,
    mut stdout: impl Write,
    mut stderr: impl Write,
    is_raw: bool,
) -> io::Result<()> {
    while let Some(received) = output.blocking_recv() {
        match received {
            Output::Stdout(data) => stdout.write_all(&data)?,
            // The command goes on if only its diagnostics have no reader.
            Output::Stderr(data) => drop(stderr.write_all(&data)),
            Output::Notice(text) if is_raw => drop(write!(stderr, "\r\nknot: {text}\r\n")),
            Output::Notice(text) => drop(writeln!(stderr, "knot: {text}")),
            Output::Eof => {}
        }
    }
    Ok(())
}

/// Standard output without the line buffer, which would hold back a prompt.
pub(super) fn unbuffered_stdout() -> io::Result<File> {
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

/// Combines the outcome of a stream with that of the thread that wrote its output.
pub(super) fn outcome(relayed: Result<i64, CliError>, written: io::Result<()>) -> Result<i64, CliError> {
    match written {
        Err(source) if source.kind() != io::ErrorKind::BrokenPipe => {
            Err(CliError::Io { what: "cannot write".to_owned(), source })
        }
        Ok(()) | Err(_) => relayed,
    }
}

/// Waits instead of failing if another program has made a shared pipe or terminal non-blocking, as ssh and Node do.
pub(super) struct Blocking<W>(pub(super) W);

impl<W: Write> Write for Blocking<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        blocking(|| self.0.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        blocking(|| self.0.flush())
    }
}

/// Repeats `call` while it is interrupted or would block.
fn blocking<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(RETRY_PAUSE),
            outcome => return outcome,
        }
    }
}

//! Connects blocking readers and writers to a stream. They get threads, so that pings go on while they block.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;

use bytes::Bytes;
use knot_api::inside::Control;
use tokio::sync::{mpsc, oneshot};

use super::stream::{CHUNK_BYTES, Input, Output};
use crate::cli::error::CliError;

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

/// Sends standard input up to its end. An input that cannot be read has ended.
pub(super) fn send_stdin(input: &mpsc::Sender<Input>) -> io::Result<()> {
    let (mut stdin, mut buffer) = (io::stdin().lock(), vec![0; CHUNK_BYTES]);
    loop {
        match stdin.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) | Err(_) => return send(input, Input::Control(Control::Eof)),
            Ok(length) => send(input, Input::Data(Bytes::copy_from_slice(&buffer[..length])))?,
        }
    }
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

//! Pipes a finished backup to the operator's command.

use std::fs::File;
use std::io::{self, PipeReader, Read};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::process::ChildStderr;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::launcher::{self, LaunchError};
use crate::shell::ProcessGroup;

/// How much of the end of the command's standard error goes into an error message.
const MESSAGE_BYTES_MAX: usize = 300;

#[derive(Debug, thiserror::Error)]
pub(super) enum PipeError {
    #[error("cannot run the command: {0}")]
    Io(#[from] io::Error),
    #[error("cannot run the command: {0}")]
    Launch(#[from] LaunchError),
    #[error("the command failed ({0}): {1}")]
    Failed(ExitStatus, String),
    #[error("the command has not read the whole backup")]
    Unread,
    #[error("the command did not end within {0:?}")]
    TimedOut(Duration),
}

/// Kills all processes of the command when dropped, also when the server stops. A survivor could store a truncated
/// backup as if it were complete.
struct KillOnDrop(ProcessGroup);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.signal(Signal::KILL);
    }
}

/// Runs `line` with the backup on its standard input. It must read all of that and succeed within `limit`.
pub(super) async fn pipe(backup: &Path, line: &str, limit: Duration) -> Result<(), PipeError> {
    let name = backup.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let line = line.to_owned();
    let mut command = spawn_blocking(move || launcher::prepare(&line, &name)).await.map_err(io::Error::other)??;

    let mut file = File::open(backup)?;
    let (reader, mut writer) = io::pipe()?;
    let (mut child, group) =
        ProcessGroup::spawn(command.stdin(reader.try_clone()?).stdout(Stdio::null()).stderr(Stdio::piped()))?;
    let guard = KillOnDrop(group);
    let stderr = child.stderr.take().expect("it is piped");

    let copy = spawn_blocking(move || {
        io::copy(&mut file, &mut writer).inspect_err(|error| {
            // After a read error, the command would take the closed pipe for the end of the backup.
            if error.kind() != io::ErrorKind::BrokenPipe {
                group.signal(Signal::KILL);
            }
        })
    });
    let wait = async move {
        let status = child.wait().await;
        drop(guard);
        (status, spawn_blocking(|| has_unread(reader)).await)
    };
    let ended = timeout(limit, async { tokio::join!(wait, read_tail(stderr), copy) }).await;
    let ((status, has_unread), message, copied) = ended.map_err(|_| PipeError::TimedOut(limit))?;

    let status = status?;
    let is_copied = match copied.map_err(io::Error::other)? {
        Ok(_) => true,
        // The command has ended early, which its status may explain.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => false,
        Err(error) => return Err(error.into()),
    };
    if !status.success() {
        return Err(PipeError::Failed(status, message));
    }
    if !is_copied || has_unread.map_err(io::Error::other)?? {
        return Err(PipeError::Unread);
    }
    Ok(())
}

/// Whether the command has left input in the pipe. A small backup fits into the pipe, so writing it proves nothing.
fn has_unread(mut pipe: PipeReader) -> io::Result<bool> {
    Ok(pipe.read(&mut [0])? > 0)
}

/// Reads standard error to its end, and returns the last [`MESSAGE_BYTES_MAX`] as one line.
async fn read_tail(mut stderr: ChildStderr) -> String {
    let mut bytes = Vec::with_capacity(4 << 10);
    while stderr.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {
        bytes.drain(..bytes.len().saturating_sub(MESSAGE_BYTES_MAX));
    }
    String::from_utf8_lossy(&bytes).split_whitespace().collect::<Vec<_>>().join(" ")
}

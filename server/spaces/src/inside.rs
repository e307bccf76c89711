//! The ways into a space's container: its log, commands, ports and files.
//!
//! Each method of [`Container`] opens a [`Channel`]. Nothing is buffered beyond one chunk, so a reader that stalls
//! blocks the process that writes.
//!
//! The container API cannot end a command or reach a port. For those, knot uses the calls in `os` if the server has the
//! privileges. Otherwise it runs the scripts in `inside/*.sh` with the image's shell, and its own relay for ports.
//! Nomad offers only logs and commands, so there the scripts do everything else.
//!
//! A `Mark` is an environment variable that is unique to one stream of a user, and by which the server finds that
//! stream's processes.

mod allocation;
mod attach;
mod files;
mod finish;
mod logs;
mod os;
mod ownership;
mod ports;
mod process;

use std::fmt;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, TryStreamExt};
use hyper::StatusCode;
use tokio::io::AsyncWrite;

pub(crate) use self::allocation::Task;
use self::files::Archives;
pub(crate) use self::logs::Log;
pub use self::ports::SshLogin;
#[doc(hidden)]
pub use self::ports::{PortRoutes, RunningSpace};
pub use self::process::{Mark, Process, Window};
use crate::containers::Containers;
use crate::runtime::{CALL_TIMEOUT, Failure, NOT_FOUND, Runtime, RuntimeError, SpaceContainer};

/// The most data in one [`Chunk`].
pub const CHUNK_BYTES_MAX: usize = 128 << 10;

/// Why a channel could not be opened, or has failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InsideError {
    /// This server has no container of the space.
    #[error("the space has no container; start it first")]
    NoContainer,
    /// The request needs a running container.
    #[error("the space is not running")]
    NotRunning,
    /// This absolute path does not exist.
    #[error("the space has no file or folder {0}")]
    NoSuchPath(String),
    /// Any other failure, with its whole message, which may quote the container.
    #[error("{0}")]
    Failed(String),
    /// The runtime could not list the containers.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}

impl InsideError {
    fn cannot(what: &str, why: impl fmt::Display) -> Self {
        Self::Failed(format!("cannot {what}: {why}"))
    }
}

/// A piece of a channel's output.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Chunk {
    /// Standard output, or the output of a terminal, a port or an archive.
    Stdout(Bytes),
    /// Standard error of a process without a terminal.
    Stderr(Bytes),
    /// The command has ended. The output goes on until the input is shut down.
    Finished,
    /// The process exited without reading all its input. Podman then stops copying the output at once.
    InputUnread,
    /// The service behind a port sends no more, but may still read.
    OutputEnded,
}

/// The data from a container. It ends when the process exits, the port closes or the copy is complete.
pub type Output = BoxStream<'static, Result<Chunk, InsideError>>;
/// The data to a container. A shutdown ends the input and leaves the output open.
pub type Input = Pin<Box<dyn AsyncWrite + Send>>;

/// One open way into a container.
#[non_exhaustive]
pub struct Channel {
    /// The data to the container. Logs and downloads discard it.
    pub input: Input,
    /// The data from the container. Poll it even during an upload, which it drives.
    pub output: Output,
    /// The command behind the channel, if any. It survives the channel unless [`Process::end`] is called.
    pub process: Option<Process>,
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel").field("process", &self.process).finish_non_exhaustive()
    }
}

impl Channel {
    fn read_only(output: Output) -> Self {
        Self { input: Box::pin(tokio::io::sink()), output, process: None }
    }
}

/// The container of a space, as it was when it was looked up.
#[derive(Clone, Debug)]
pub struct Container {
    backend: Backend,
    details: SpaceContainer,
}

/// The API through which the server reaches a container.
#[derive(Clone, Debug)]
enum Backend {
    Local(Runtime),
    Nomad(Task),
}

impl Container {
    /// Looks up the space's container, running or not.
    pub async fn of(runtime: &Runtime, space_id: &str) -> Result<Self, InsideError> {
        let details = runtime.container_of(space_id).await?.ok_or(InsideError::NoContainer)?;
        Ok(Self { backend: Backend::Local(runtime.clone()), details })
    }

    /// As [`Container::of`], in any runtime.
    #[doc(hidden)]
    pub async fn find(containers: &dyn Containers, space_id: &str) -> Result<Self, InsideError> {
        if let Some(runtime) = containers.runtime() {
            return Self::of(runtime, space_id).await;
        }

        let nomad =
            containers.nomad().ok_or_else(|| InsideError::cannot("enter the space", "its runtime is simulated"))?;
        let (task, is_running) = nomad.task_of(space_id).await?.ok_or(InsideError::NoContainer)?;
        let id = task.allocation_id.clone();
        let details = SpaceContainer { id, is_running, has_commands: true, ..SpaceContainer::default() };
        Ok(Self { backend: Backend::Nomad(task), details })
    }

    /// The output of the main process: all of it, or the last `tail` lines.
    pub async fn logs(&self, follow: bool, tail: Option<u32>) -> Result<Channel, InsideError> {
        let output = match &self.backend {
            Backend::Local(runtime) => {
                let log = Log { runtime, container_id: &self.details.id, has_tty: self.details.has_tty };
                log.read(follow, tail).await
            }
            Backend::Nomad(task) => task.log(follow && self.details.is_running, tail).await,
        };
        output.map(Channel::read_only)
    }

    /// An archive whose one top-level entry is the file or folder at `path`. Also returns whether the channel fails if
    /// the archive is incomplete.
    pub async fn download(&self, path: &str, mark: &Mark) -> Result<(Channel, bool), InsideError> {
        match &self.backend {
            Backend::Local(runtime) => Box::pin(Archives::new(self, runtime).download(path, mark)).await,
            Backend::Nomad(_) => Ok((Box::pin(allocation::download(self, path, mark)).await?, true)),
        }
    }

    /// Extracts the channel's input into `path` if that is a folder, and else into its parent. Returns whether it is
    /// a folder. The files belong to the container's user.
    pub async fn upload(&self, path: &str) -> Result<(Channel, bool), InsideError> {
        match &self.backend {
            Backend::Local(runtime) => Box::pin(Archives::new(self, runtime).upload(path)).await,
            Backend::Nomad(_) => Box::pin(allocation::upload(self, path)).await,
        }
    }

    fn ensure_running(&self) -> Result<(), InsideError> {
        if self.details.is_running { Ok(()) } else { Err(InsideError::NotRunning) }
    }
}

/// Reads `output` to its end, and returns the first `bytes_max` bytes of standard output.
async fn collect(what: &str, output: Output, bytes_max: usize) -> Result<Vec<u8>, InsideError> {
    let collected = output.try_fold(Vec::new(), |mut all, chunk| {
        if let Chunk::Stdout(data) = chunk {
            all.extend(data.iter().take(bytes_max - all.len()));
        }
        std::future::ready(Ok(all))
    });
    tokio::time::timeout(CALL_TIMEOUT, collected).await.map_err(|_| InsideError::cannot(what, "it takes too long"))?
}

/// Waits for a call of the runtime, for at most `limit`.
async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let late = |_| Failure::Unreachable("the container runtime does not respond".to_owned());
    tokio::time::timeout(limit, Box::pin(call)).await.map_err(late)?
}

/// Makes a call with the usual timeout. `None` if its subject does not exist.
async fn call<T>(what: &str, call: impl Future<Output = Result<T, Failure>>) -> Result<Option<T>, InsideError> {
    match within(CALL_TIMEOUT, call).await {
        Ok(value) => Ok(Some(value)),
        Err(Failure::Refused(NOT_FOUND, _)) => Ok(None),
        Err(failure) => Err(refusal(what, &failure)),
    }
}

/// Turns a failed call of the runtime into the error "cannot `what`".
fn refusal(what: &str, failure: &Failure) -> InsideError {
    // The response to a `HEAD` request has no body, and so no message.
    if let Failure::Refused(status, message) = failure
        && message.is_empty()
        && let Ok(status) = StatusCode::from_u16(*status)
    {
        return InsideError::cannot(what, status);
    }
    InsideError::cannot(what, failure)
}

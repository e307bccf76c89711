//! Errors and exit codes of commands.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use knot_domain::leaves::Problem;

use super::client::ClientError;
use crate::config::{ConfigError, KeyChangeError};
use crate::start::StartError;

/// Process exit codes.
// Each kind of failure has its own code, so that scripts need not parse messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The command succeeded.
    Ok = 0,
    /// A failure that has no code of its own.
    Failure = 1,
    /// The arguments or the configuration are invalid.
    Usage = 2,
    /// The server is unreachable or untrusted.
    Unreachable = 3,
    /// The token is missing, wrong, or not enough.
    Denied = 4,
    /// The document or other object does not exist.
    NotFound = 5,
    /// The request conflicts with the current state, as when a precondition fails.
    Conflict = 6,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// A failed command.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CliError {
    /// A request to the server failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The configuration could not be loaded.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The arguments are invalid. Holds the whole message.
    #[error("{0}")]
    Usage(String),
    /// The cluster of a leaf is unreachable, or refuses the leaf.
    #[error(transparent)]
    Origin(#[from] Problem),
    /// No object has this name.
    #[error("{0}")]
    Absent(String),
    /// The awaited state was not reached.
    #[error("{0}")]
    NotSo(String),
    /// `knot status` found problems.
    #[error("problems were found")]
    Unwell,
    /// A network check found an unreachable peer. Its report is the only output.
    #[error("a peer is unreachable")]
    PeerUnreachable,
    /// The reader of a stream has gone, as `head` does when it has enough.
    #[error("the output is closed")]
    Unread,
    /// The cluster keys in the configuration file could not be changed.
    #[error(transparent)]
    Keys(#[from] KeyChangeError),
    /// The file was updated, but the reload failed.
    #[error("{} was updated, but the server did not reload it: {source}", path.display())]
    Untold {
        /// The configuration file.
        path: PathBuf,
        /// Why the reload request failed.
        source: Box<ClientError>,
    },
    /// Local input or output failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation, as the start of the message.
        what: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// Logging could not be set up.
    #[error(transparent)]
    Logging(#[from] crate::logging::LoggingError),
    /// The server could not start, or stopped with an error.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The data folder could not be converted for an earlier release.
    #[error(transparent)]
    Downgrade(#[from] knot_node::storage::DowngradeError),
    /// The operating system supplied no random bytes.
    #[error("no randomness: {0}")]
    Random(#[from] getrandom::Error),
    /// The write is durable on the server, but too few replicas have confirmed it.
    #[error("stored durably on this server, but only {held_by} of {wanted} replicas confirmed in time")]
    NotReplicated {
        /// The replicas that confirmed the write in time.
        held_by: u64,
        /// The replicas that the command asked for.
        wanted: usize,
    },
    /// A stream of changes ended before the user stopped it.
    #[error("the watch ended: {reason}")]
    WatchEnded {
        /// Why it ended, as a message for the user.
        reason: String,
        /// The id of the last event.
        last: Option<String>,
    },
    /// A stream into a space lost its connection, or could not reach the space's server.
    #[error("{0}")]
    Disconnected(String),
    /// A command in a space has failed. Its exit code becomes that of `knot`.
    #[error("the command exited with code {0}")]
    Exited(u8),
}

impl CliError {
    /// The failure of an operation on a file, such as "cannot read PATH: REASON".
    pub(super) fn cannot(verb: &str, path: &Path, source: std::io::Error) -> Self {
        Self::Io { what: format!("cannot {verb} {}", path.display()), source }
    }

    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::Client(error) => error.exit(),
            Self::Origin(
                Problem::Unreachable(_)
                | Problem::Certificate(_)
                | Problem::NotKnot(_)
                | Problem::Proxy(_)
                | Problem::Busy,
            ) => Exit::Unreachable,
            Self::Origin(_) => Exit::Denied,
            Self::Config(_) | Self::Usage(_) | Self::Logging(_) | Self::Keys(_) => Exit::Usage,
            // systemd does not restart the service after this code.
            Self::Start(StartError::Retired(_)) => Exit::Usage,
            Self::Untold { source, .. } => source.exit(),
            Self::Absent(_) => Exit::NotFound,
            Self::WatchEnded { .. } | Self::PeerUnreachable | Self::Disconnected(_) => Exit::Unreachable,
            Self::Io { .. }
            | Self::Start(_)
            | Self::Downgrade(_)
            | Self::Random(_)
            | Self::NotReplicated { .. }
            | Self::NotSo(_)
            | Self::Exited(_)
            | Self::Unwell => Exit::Failure,
            Self::Unread => Exit::Ok,
        }
    }

    pub(super) fn hint(&self) -> Option<String> {
        match self {
            Self::Client(error) => error.hint(),
            Self::Origin(problem) => Some(connect_hint(problem).to_owned()),
            Self::NotReplicated { .. } => {
                Some("the write replicates when the other servers are reachable; nothing is lost".to_owned())
            }
            Self::Untold { .. } => Some("the server loads the keys on restart or SIGHUP (kill -HUP PID)".to_owned()),
            Self::WatchEnded { last: Some(last), .. } => Some(format!("resume with --since {last}")),
            Self::WatchEnded { last: None, .. }
            | Self::Config(_)
            | Self::Usage(_)
            | Self::Keys(_)
            | Self::Absent(_)
            | Self::NotSo(_)
            | Self::Unwell
            | Self::Unread
            | Self::Disconnected(_)
            | Self::Exited(_)
            | Self::PeerUnreachable
            | Self::Io { .. }
            | Self::Logging(_)
            | Self::Start(_)
            | Self::Downgrade(_)
            | Self::Random(_) => None,
        }
    }
}

/// A running leaf's remedies name configuration keys, but `knot leaf connect` takes arguments.
fn connect_hint(problem: &Problem) -> &'static str {
    match problem.code() {
        "unreachable" => "check the network and the URL",
        "not_knot" => "check the URL, or log in to the network's portal",
        "certificate" => "check the server's certificate; to trust a private one, pass --cacert FILE",
        code if code.starts_with("token_") => "omit --token to log in and create a new token",
        _ => problem.remedy(),
    }
}

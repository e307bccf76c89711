//! The inside of a space: logs, commands, terminals, ports and files.
//!
//! # The stream
//!
//! `GET /api/spaces/{space_id}/stream` opens a WebSocket, which serves one [`Open`]. A text message is one JSON object
//! with the field `type`. A binary message is data.
//!
//! | From | Message | Meaning |
//! |---|---|---|
//! | client | text, [`Open`] | The first message: what the client wants. |
//! | server | text, [`Event::Ready`] | It has begun. The client may send input before this. |
//! | client | binary | Input, at most [`MESSAGE_BYTES_MAX`] in one message. |
//! | client | text, [`Control`] | The window has a new size, or the input has ended. |
//! | server | binary | Output. The first byte is [`STDOUT`] or [`STDERR`], and the rest is data. |
//! | server | text, [`Event::Notice`] | A warning for the person at a terminal. |
//! | server | text, [`Event::Exit`] or [`Event::Error`] | The last message. The server then closes the WebSocket. |
//!
//! ```text
//! > {"type":"shell","terminal":{"columns":80,"rows":24}}
//! < {"type":"ready"}
//! > binary "exit 3\r"
//! < binary "\x01exit 3\r\n"
//! < {"type":"exit","code":3}
//! ```
//!
//! Output is bytes, and a message may end inside a UTF-8 character. A WebSocket that closes without a last message has
//! lost its connection. The server sends pings, and closes the stream of a client that sends nothing, not even a pong,
//! for a minute. Clients ignore events of an unknown type.
//!
//! # Authentication
//!
//! A program sends `Authorization: Bearer`. A page of this server needs nothing but `new WebSocket(url)`: the browser
//! adds the session cookie and `Origin`, and the server refuses any other origin.
//!
//! The server refuses the upgrade with an HTTP error if the caller may not enter (401, 403, 404), or if the space is
//! resident in another zone (421). A browser hides that response, so a page first reads [`SpaceAccess::may_enter`]. All
//! other failures arrive as [`Event::Error`].
//!
//! # The owner's choice
//!
//! Sharing a space lets nobody in. `PUT /api/spaces/{space_id}/access` with an [`AccessRequest`] admits the users with
//! whom it is shared, and `GET` on the same path returns a [`SpaceAccess`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::evolution::open_enum;

/// The largest message in either direction.
pub const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Marks standard output, and all output of a terminal, a port or an archive.
pub const STDOUT: u8 = 1;
/// Marks standard error.
pub const STDERR: u8 = 2;

/// The first message of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum Open {
    /// The output of the container's main process. It also works on a stopped space.
    Logs {
        /// Continue until the container stops.
        #[serde(default)]
        follow: bool,
        /// Begin this many lines before the end, instead of at the start.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tail: Option<u32>,
    },
    /// Runs a program.
    Exec {
        /// The program and its arguments. No shell interprets them.
        command: Vec<String>,
        /// With a terminal, all output is [`STDOUT`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        terminal: Option<Terminal>,
    },
    /// Runs the user's preferred shell if the image has it, and else `bash` or `sh`.
    Shell {
        /// Without a terminal, the shell reads a script from the input.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        terminal: Option<Terminal>,
    },
    /// One TCP connection to the container's loopback address.
    Forward {
        /// The port in the container.
        port: u16,
    },
    /// One connection to the image's SSH server, which then accepts the user's stored key.
    Ssh {
        /// The account in the container.
        login: String,
    },
    /// Sends a file or folder as a tar archive with one top-level entry. It also works on a stopped space.
    Download {
        /// A relative path starts at the container's working directory.
        path: String,
    },
    /// Extracts the input, a tar archive, into `path` if that is a folder, and else into the parent of `path`.
    /// [`Event::Ready`] tells which. It also works on a stopped space.
    Upload {
        /// A relative path starts at the container's working directory.
        path: String,
    },
    /// A shell that outlives its connection. It resumes the caller's session of that name, or else starts one.
    /// [`Event::Attached`] tells which, and the recent output follows.
    Session {
        /// Letters, digits, `-` and `_`. Without a name, the server resumes the session that was disconnected last.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        name: Option<String>,
        /// The client's window.
        terminal: Terminal,
    },
    /// One TCP connection to a web port of the template.
    Web {
        /// The port in the container.
        port: u16,
    },
}

/// The terminal of a command or shell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Terminal {
    /// The width in characters; at least 1.
    pub columns: u16,
    /// The height in lines; at least 1.
    pub rows: u16,
    /// The value of `TERM`. Defaults to `xterm-256color`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub term: Option<String>,
}

/// A later text message of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum Control {
    /// The terminal has a new size.
    Resize {
        /// The width in characters.
        columns: u16,
        /// The height in lines.
        rows: u16,
    },
    /// The input has ended, and the output continues. A terminal ignores this.
    Eof,
}

/// A text message of the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
#[non_exhaustive]
// serde needs `Unknown` last, and the released variants keep their numbers.
#[repr(u8)]
pub enum Event {
    /// The request has begun.
    Ready {
        /// Only for [`Open::Upload`]: whether the path is a folder.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        is_folder: Option<bool>,
    },
    /// A warning, such as of a coming auto-stop.
    Notice {
        /// One sentence of plain text.
        message: String,
    },
    /// Only for [`Open::Forward`]: the service sends no more, but may still read. The stream ends with the input.
    Eof,
    /// The request is complete, and all its output has been sent.
    Exit {
        /// The exit code of a command or shell; otherwise 0.
        code: i64,
    },
    /// The request has failed, or the server has ended it.
    Error {
        /// The kind of failure, on which a program can match.
        reason: Reason,
        /// A description for people. It is plain text, and may quote the container.
        message: String,
    },
    /// Only for [`Open::Session`], after [`Event::Ready`].
    Attached {
        /// The name under which the session can be resumed.
        name: String,
        /// Whether its shell has just started.
        is_new: bool,
    } = 6,
    /// An event of a later release.
    #[serde(other)]
    Unknown = 5,
}

open_enum! {
    /// Why a stream has failed.
    pub enum Reason {
        /// The client sent an invalid message.
        Invalid = "invalid",
        /// The caller may not enter the space, or has lost that right.
        Denied = "denied",
        /// The space does not run, or has no container.
        NotRunning = "not_running",
        /// The path does not exist in the container.
        NotFound = "not_found",
        /// The user or a server has too many streams.
        TooMany = "too_many",
        /// The space's server cannot be reached, or a server is shutting down.
        Unreachable = "unreachable",
        /// The container or its runtime could not do it.
        Failed = "failed",
    }
}

/// The response of `GET /api/spaces/{space_id}/access`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SpaceAccess {
    /// Whether the users with whom the space is shared may enter it.
    pub guests_may_enter: bool,
    /// Whether the caller may enter it.
    pub may_enter: bool,
}

/// The body of `PUT /api/spaces/{space_id}/access`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AccessRequest {
    /// Whether the users with whom the space is shared may enter it. A transfer resets this to false.
    pub guests_may_enter: bool,
}

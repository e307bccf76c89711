//! The entry server's end of a stream.
//!
//! The *entry server* is the one that the user talks to, and the *hosting server* has the container. The entry server
//! validates the request, checks the caller's right, takes a *slot* within the limit on streams, and opens a *link* to
//! the hosting server.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use knot_api::inside::{Control, Event, Open, Reason, Terminal};
use knot_spaces::record::SpaceRecord;

use super::StreamError;
use super::bridge::Route;
use super::hosting::HostingServer;
use super::link::{FrameReader, FrameWriter, INPUT, JSON, Link, Request};
use super::rights::{Entrant, EntryRights, Identity};
use super::slots::{Hop, Slot, Slots};
use crate::accounts::store::IndexedStore;
use crate::spaces::local::LocalServer;
use crate::spaces::store::SpaceStore;

/// The limit of all words of a command together. Linux allows 128 KiB for one.
const COMMAND_BYTES_MAX: usize = 128 << 10;
const PATH_BYTES_MAX: usize = 4 << 10;
const NAME_BYTES_MAX: usize = 64;
const AUDITED_CHARS_MAX: usize = 200;

/// An open stream. Dropping both halves disconnects it.
#[derive(Debug)]
#[non_exhaustive]
pub struct Entered {
    /// The half that sends to the space.
    pub outgoing: Outgoing,
    /// The half that receives from the space.
    pub incoming: Incoming,
}

/// Sends to the space. It ignores failures, because the reason arrives at [`Incoming`].
pub struct Outgoing(FrameWriter);

/// Receives from the space.
pub struct Incoming {
    reader: FrameReader,
    _slot: Slot,
}

/// One message for the client.
#[derive(Debug)]
#[non_exhaustive]
pub enum Received {
    /// Data from the space. Its first byte is the number of the output stream.
    Output(Bytes),
    /// An event. No message follows [`Event::Exit`] or [`Event::Error`].
    Event(Event),
}

impl fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Outgoing")
    }
}

impl fmt::Debug for Incoming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Incoming")
    }
}

impl Outgoing {
    /// Sends one message of the client as input. It waits while the space does not read.
    pub async fn input(&mut self, data: &[u8]) {
        let _ = self.0.send(INPUT, data).await;
    }

    /// Sends a control message, which takes effect after the input that was sent before it.
    pub async fn control(&mut self, control: Control) {
        let _ = self.0.send_json(&control).await;
    }
}

impl Incoming {
    /// Waits for the next message. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> Received {
        let lost = || StreamError::new(Reason::Unreachable, "the connection to the space's server was lost").into();
        match self.reader.next().await {
            Ok(frame) if frame[0] != JSON => Received::Output(frame),
            Ok(frame) => Received::Event(serde_json::from_slice(&frame[1..]).unwrap_or_else(|_| lost())),
            Err(_) => Received::Event(lost()),
        }
    }
}

/// Opens streams for the users of this server.
pub(in crate::spaces) struct EntryServer {
    store: Arc<IndexedStore>,
    local: Arc<LocalServer>,
    records: Arc<SpaceStore>,
    rights: Arc<EntryRights>,
    slots: Slots,
    hosting: Arc<HostingServer>,
}

impl EntryServer {
    pub(in crate::spaces) fn new(
        store: &Arc<IndexedStore>,
        local: &Arc<LocalServer>,
        records: &Arc<SpaceStore>,
        rights: &Arc<EntryRights>,
        slots: &Slots,
        hosting: &Arc<HostingServer>,
    ) -> Self {
        Self {
            store: store.clone(),
            local: local.clone(),
            records: records.clone(),
            rights: rights.clone(),
            slots: slots.clone(),
            hosting: hosting.clone(),
        }
    }

    pub(in crate::spaces) async fn enter(&self, by: &Entrant, id: &str, open: &Open) -> Result<Entered, StreamError> {
        let action = describe(open).map_err(|why| StreamError::new(Reason::Invalid, why))?;
        let record = self.rights.admit(&by.caller, id, open).await?;

        let details = format!("{action} the space {}", record.name);
        let audit = self.records.audit(&by.caller, "space.enter", details, &record);
        self.connect(&record, by.identity(), open.clone(), audit).await
    }

    /// Connects to a web port. A page opens many connections, so they are not audited one by one.
    pub(in crate::spaces) async fn enter_port(
        &self,
        by: Option<&Entrant>,
        id: &str,
        port: u16,
    ) -> Result<Entered, StreamError> {
        let record = self.rights.admit_to_port(by.map(|by| &by.caller), id, port).await?;
        let identity = by.map_or_else(Identity::anonymous, Entrant::identity);
        self.connect(&record, identity, Open::Web { port }, async {}).await
    }

    /// Sends an admitted request to the hosting server. `audit` runs once the link is open, and before the request can
    /// have any effect.
    async fn connect(
        &self,
        record: &SpaceRecord,
        identity: Identity,
        open: Open,
        audit: impl Future<Output = ()>,
    ) -> Result<Entered, StreamError> {
        let route = self.route_to_host(record)?;
        let request = Request {
            space_id: record.id.clone(),
            identity,
            open,
            entry_id: self.local.node_id().to_owned(),
            bridge_id: if route.is_some() { self.store.fresh_id() } else { String::new() },
        };
        let slot = self.slots.take(&request, &record.user_id, self.hop(route.as_ref()).await)?;
        let mut link = self.open_link(route.as_ref()).await?;

        audit.await;
        // If this fails, so does the first read.
        let _ = link.writer.send_json(&request).await;
        if let Some(route) = route {
            link = route.bridge(request, link).await;
        }
        Ok(Entered { outgoing: Outgoing(link.writer), incoming: Incoming { reader: link.reader, _slot: slot } })
    }

    /// `None` if this server has the container.
    fn route_to_host(&self, record: &SpaceRecord) -> Result<Option<Route>, StreamError> {
        if record.node_id.is_empty() {
            return Err(StreamError::new(Reason::NotRunning, "the space has never been started"));
        }
        if record.node_id == self.local.node_id() {
            return Ok(None);
        }

        let host = record.node_id.parse().map_err(|_| unreachable("its id is invalid"))?;
        // Only the servers of a resident space's zone hold its record, so this one is in that zone too.
        let zone = record.resident.then(|| record.zone.clone());
        Ok(Some(Route { handle: self.store.handle().clone(), host, zone }))
    }

    async fn hop(&self, route: Option<&Route>) -> Hop {
        let Some(&Route { host, .. }) = route else { return Hop::Direct };
        let is_direct = self.store.handle().query(move |engine, _| engine.is_direct_to(host)).await.unwrap_or(false);
        if is_direct { Hop::Direct } else { Hop::Relayed }
    }

    async fn open_link(&self, route: Option<&Route>) -> Result<Link, StreamError> {
        match route {
            Some(route) => route.open().await.map_err(unreachable),
            None => self.hosting.connect_locally().await.ok_or_else(|| unreachable("it is shutting down")),
        }
    }
}

fn unreachable(why: impl fmt::Display) -> StreamError {
    StreamError::new(Reason::Unreachable, format!("cannot connect to the space's server: {why}"))
}

/// Validates a request, and returns its words for the audit log. They omit a command's arguments, which may be secret.
fn describe(open: &Open) -> Result<String, String> {
    match open {
        Open::Logs { .. } => Ok("read the log of".to_owned()),

        Open::Exec { command, terminal } => {
            let program = check_command(command)?;
            if let Some(terminal) = terminal {
                check_terminal(terminal)?;
            }
            Ok(format!("ran {} in", quoted(program)))
        }
        Open::Shell { terminal } => {
            if let Some(terminal) = terminal {
                check_terminal(terminal)?;
            }
            Ok("opened a shell in".to_owned())
        }
        Open::Session { name, terminal } => {
            if let Some(name) = name {
                check_session_name(name)?;
            }
            check_terminal(terminal)?;
            Ok("opened a shell in".to_owned())
        }

        Open::Forward { port: 0 } => Err("the port must be between 1 and 65535".to_owned()),
        Open::Forward { port } | Open::Web { port } => Ok(format!("connected to port {port} of")),
        Open::Ssh { login } => {
            check_text("the login", login, NAME_BYTES_MAX)?;
            Ok(format!("connected with SSH as {} to", quoted(login)))
        }

        Open::Download { path } => {
            check_text("the path", path, PATH_BYTES_MAX)?;
            Ok(format!("copied {} from", quoted(path)))
        }
        Open::Upload { path } => {
            check_text("the path", path, PATH_BYTES_MAX)?;
            Ok(format!("copied to {} in", quoted(path)))
        }
        _ => Err("this server does not know the request".to_owned()),
    }
}

/// Shortens and escapes a user's text for the audit log.
fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(AUDITED_CHARS_MAX).collect::<String>())
}

/// Validates a command, and returns its program.
fn check_command(command: &[String]) -> Result<&str, String> {
    let program = command.first().filter(|program| !program.is_empty()).ok_or("the command is empty")?;
    if program.starts_with('-') {
        return Err("a program's name must not begin with '-'".to_owned());
    }
    check_text("the command", &command.join(" "), COMMAND_BYTES_MAX)?;
    Ok(program.as_str())
}

fn check_session_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(format!("a session's name must have 1 to {NAME_BYTES_MAX} letters, digits, '-' and '_'"));
    }
    Ok(())
}

fn check_terminal(terminal: &Terminal) -> Result<(), String> {
    if terminal.columns == 0 || terminal.rows == 0 {
        return Err("a terminal needs at least one column and one row".to_owned());
    }
    match &terminal.term {
        Some(term) => check_text("the terminal's type", term, NAME_BYTES_MAX),
        None => Ok(()),
    }
}

fn check_text(what: &str, text: &str, bytes_max: usize) -> Result<(), String> {
    let is_valid = (1..=bytes_max).contains(&text.len()) && !text.contains('\0');
    if is_valid { Ok(()) } else { Err(format!("{what} must have 1 to {bytes_max} bytes, and no zero byte")) }
}

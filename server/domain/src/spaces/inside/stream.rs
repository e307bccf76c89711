//! Copies between one client and a channel into a container.
//!
//! This runs on the server that has the container. The *link* leads to the client, through the *entry server* that the
//! client talks to. A stream is *cut* if it ends before its process does, as after a disconnect.
//!
//! [`Stream::run`] copies in both directions at once. The end of the output ends the stream, and decides its last
//! event. The output of a command lasts until its input is shut down, so a command ends in three steps:
//!
//! 1. The output yields [`Chunk::Finished`], and `copy_output` notifies `copy_input`.
//! 2. `copy_input` shuts the input down.
//! 3. The output ends, and `last_event` asks for the exit code.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use knot_api::inside::{Control, Event, Open, Reason, STDERR, STDOUT};
use knot_spaces::agent::{Container, Seen};
use knot_spaces::auto_stop::StopCause;
use knot_spaces::containers::Hosting;
use knot_spaces::inside::{CHUNK_BYTES_MAX, Chunk, Input, Output, Process};
use knot_spaces::record::Report;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval};

use super::StreamError;
use super::hosting::HostingServer;
use super::link::{FrameReader, FrameWriter, INPUT, JSON, Link, Request};
use super::resize::Resizer;
use super::waiting::Waiting;
use super::warnings::Warnings;

/// How often a stream looks for a coming auto-stop, and a user's wait counts as traffic.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// A runtime reports that a container has ended only after its commands have.
const CONTAINER_END_DELAY: Duration = Duration::from_secs(1);
/// The exit code after `SIGKILL`, with which the commands of a container end when it stops.
const KILLED: i64 = 137;
/// The exit code after `SIGHUP`, which the commands of a user get first when the user loses the right.
const HUNG_UP: i64 = 129;
/// The exit code after `SIGTERM`, which an init system in the container sends first.
const TERMINATED: i64 = 143;
const OUTPUT_INCOMPLETE: &str = "the command did not read all its input, so Podman may have cut its output";

/// What precedes the output.
pub(super) struct Greeting {
    pub(super) events: Vec<Event>,
    /// What a resumed terminal has last printed; otherwise empty.
    pub(super) recent_output: Vec<u8>,
    /// The client resumes a terminal, whose program should draw its screen again.
    pub(super) is_resumed: bool,
}

impl Greeting {
    async fn send(&self, writer: &mut FrameWriter) -> io::Result<()> {
        for event in &self.events {
            writer.send_json(event).await?;
        }
        for data in self.recent_output.chunks(CHUNK_BYTES_MAX) {
            writer.send(STDOUT, data).await?;
        }
        Ok(())
    }
}

pub(super) fn disconnected() -> StreamError {
    StreamError::new(Reason::Unreachable, "the connection between the servers was lost")
}

/// A stream that has begun.
pub(super) struct Stream<'a> {
    server: &'a HostingServer,
    request: &'a Request,
    process: Option<&'a Process>,
    /// The generation of the space when the stream began.
    generation: u64,
    /// The client has sent any input.
    has_input: AtomicBool,
    /// A write of input has met a connection reset. A socket reports that only once, so the output will seem to end
    /// normally.
    was_reset: AtomicBool,
    /// The command has ended, and its output lasts until the input is shut down.
    finished: Notify,
    waiting: Waiting,
    /// The container that the space was reported to run in when the stream began.
    container: Option<Report>,
}

impl<'a> Stream<'a> {
    pub(super) fn new(
        server: &'a HostingServer,
        request: &'a Request,
        process: Option<&'a Process>,
        generation: u64,
    ) -> Self {
        Self {
            server,
            request,
            process,
            generation,
            has_input: false.into(),
            was_reset: false.into(),
            finished: Notify::new(),
            waiting: Waiting::default(),
            container: server.conditions.running_report(&request.space_id, generation),
        }
    }

    /// Copies in both directions while the client has the right. Returns the last event, unless the stream is cut.
    pub(super) async fn run(
        &self,
        link: &mut Link,
        input: &mut Input,
        output: &mut Output,
        greeting: Greeting,
    ) -> Result<Event, StreamError> {
        let Request { space_id, identity, open, .. } = self.request;
        let is_resumed = greeting.is_resumed;
        self.record_traffic();
        tokio::select! {
            outcome = self.copy_output(output, greeting, &mut link.writer) => outcome,
            () = self.copy_input(&mut link.reader, input, is_resumed) => Err(disconnected()),
            () = &mut link.closed => Err(disconnected()),
            error = self.server.rights.right_lost(identity, space_id, open) => Err(error),
        }
    }

    /// Notes that the space is in use, which delays its stop for idleness. Reading its log does not count.
    fn record_traffic(&self) {
        if !matches!(self.request.open, Open::Logs { .. }) {
            self.server.local.record_traffic(&self.request.space_id);
        }
    }

    fn is_ssh(&self) -> bool {
        matches!(self.request.open, Open::Ssh { .. })
    }

    fn has_terminal(&self) -> bool {
        self.request.terminal().is_some()
    }

    /// Sends the greeting, the output and warnings of an auto-stop. Returns the last event when the output has ended.
    async fn copy_output(
        &self,
        output: &mut Output,
        greeting: Greeting,
        writer: &mut FrameWriter,
    ) -> Result<Event, StreamError> {
        greeting.send(writer).await.map_err(|_| disconnected())?;

        let mut warnings = Warnings::default();
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut may_lack_output = false;
        loop {
            let sent = tokio::select! {
                chunk = output.try_next() => {
                    let Some(chunk) = chunk.map_err(|error| self.requested_stop().unwrap_or(error.into()))? else { break };
                    self.record_traffic();
                    self.waiting.handle_output();
                    // Podman stops copying the output at once if a process exits with unread input.
                    if chunk == Chunk::InputUnread {
                        may_lack_output = self.has_input.load(Ordering::Relaxed) && !self.has_terminal();
                    }
                    self.forward(chunk, writer).await
                }
                _ = ticks.tick() => self.on_tick(&mut warnings, writer).await,
            };
            sent.map_err(|_| disconnected())?;
        }

        self.last_event(may_lack_output).await
    }

    async fn on_tick(&self, warnings: &mut Warnings, writer: &mut FrameWriter) -> io::Result<()> {
        let is_waiting = self.waiting.is_waiting(self.server, self.request).await;
        if is_waiting {
            self.record_traffic();
        }

        // Warnings are for people. ssh shows what its proxy command prints.
        if self.request.is_port() || matches!(self.request.open, Open::Logs { .. }) {
            return Ok(());
        }

        let mut stop = self.server.conditions.auto_stop(&self.request.space_id);
        stop.take_if(|stop| is_waiting && stop.cause == StopCause::Idle);
        match warnings.advance(stop) {
            Some(message) => writer.send_json(&Event::Notice { message }).await,
            None => Ok(()),
        }
    }

    async fn forward(&self, chunk: Chunk, writer: &mut FrameWriter) -> io::Result<()> {
        match chunk {
            Chunk::Stdout(data) => writer.send(STDOUT, &data).await,
            Chunk::Stderr(data) => writer.send(STDERR, &data).await,
            Chunk::Finished => {
                self.finished.notify_one();
                Ok(())
            }
            Chunk::OutputEnded if !self.was_reset.load(Ordering::Relaxed) => writer.send_json(&Event::Eof).await,
            Chunk::OutputEnded | Chunk::InputUnread | _ => Ok(()),
        }
    }

    /// The event that follows the end of the output. It is an error if Podman may have dropped some output.
    async fn last_event(&self, may_lack_output: bool) -> Result<Event, StreamError> {
        // SSH notices a reset by itself.
        if self.request.is_port() && self.was_reset.load(Ordering::Relaxed) {
            return Err(StreamError::new(Reason::Failed, "the service has reset the connection"));
        }

        // ssh would say only that its connection has closed.
        if self.is_ssh()
            && let Some(stop) = self.requested_stop()
        {
            return Ok(stop.into());
        }

        let code = match self.process {
            Some(process) if self.request.is_command() => {
                process.exit_code().await.map_err(|error| self.requested_stop().unwrap_or(error.into()))?
            }
            Some(_) | None => 0,
        };
        Ok(if let Some(cause) = self.cause_of_signal(code).await {
            cause.into()
        } else if may_lack_output {
            StreamError::new(Reason::Failed, format!("{OUTPUT_INCOMPLETE}; its exit code is {code}")).into()
        } else {
            Event::Exit { code }
        })
    }

    /// Why the command has got the signal of this exit code, if that was a lost right or the end of its space.
    async fn cause_of_signal(&self, code: i64) -> Option<StreamError> {
        if ![KILLED, HUNG_UP, TERMINATED].contains(&code) {
            return None;
        }

        // The check of the visitors can notice a lost right before this stream's own check does.
        let Request { space_id, identity, open, .. } = self.request;
        if let Err(error) = self.server.rights.admit_identity(identity, space_id, open).await
            && error.reason == Reason::Denied
        {
            return Some(error);
        }
        if let Some(stop) = self.requested_stop() {
            return Some(stop);
        }

        if code == KILLED && Box::pin(self.has_container_ended()).await {
            return Some(StreamError::new(
                Reason::NotRunning,
                "the space has stopped, or lost its container; `knot space show` says why",
            ));
        }
        None
    }

    /// Names the stop that a user or a limit has asked for since the stream began.
    fn requested_stop(&self) -> Option<StreamError> {
        let why = self.server.conditions.why_stopped(&self.request.space_id, self.generation)?;
        Some(StreamError::new(Reason::NotRunning, why))
    }

    async fn has_container_ended(&self) -> bool {
        let Hosting::On(runtime) = self.server.local.hosting() else { return false };
        tokio::time::sleep(CONTAINER_END_DELAY).await;

        runtime.list().await.is_ok_and(|here| !here.containers.iter().any(|seen| self.is_own_container(seen)))
    }

    /// Whether `seen` runs, and is the stream's container. A scheduler may have replaced that one, or be about to.
    fn is_own_container(&self, seen: &Seen) -> bool {
        let runs = seen.state == Container::Running && !seen.container_id.is_empty();
        let is_same = |own: &Report| own.container_id == seen.container_id && own.started_at == seen.started_at;
        seen.space_id == self.request.space_id && runs && self.container.as_ref().is_none_or(is_same)
    }

    /// Passes input on until the command has ended, and discards it from then on. Resolves when the entry server has
    /// gone.
    async fn copy_input(&self, reader: &mut FrameReader, input: &mut Input, is_resumed: bool) {
        tokio::select! {
            () = self.pass_input(reader, input, is_resumed) => return,
            () = self.finished.notified() => {}
        }
        let _ = input.shutdown().await;
        while reader.next().await.is_ok() {}
    }

    /// Passes input and control messages on, until the link ends.
    async fn pass_input(&self, reader: &mut FrameReader, input: &mut Input, is_resumed: bool) {
        let mut resizer = self.process.zip(self.request.terminal()).map(|(process, size)| Resizer::new(process, size));
        if is_resumed && let Some(resizer) = &mut resizer {
            Box::pin(resizer.redraw()).await;
        }

        loop {
            // While it waits for a frame, the resizer repeats the terminal's size to the runtime.
            let next = match &mut resizer {
                Some(resizer) => resizer.repeat_until(reader.next()).await,
                None => reader.next().await,
            };
            let Ok(frame) = next else { return };

            let tag = frame[0];
            let payload = &frame[1..];
            if tag == INPUT {
                self.write_input(payload, input).await;
            }

            // A terminal ignores the end of the input, and only a terminal has a size.
            let control = if tag == JSON { serde_json::from_slice(payload).ok() } else { None };
            match (control, &mut resizer) {
                (Some(Control::Eof), None) => drop(input.shutdown().await),
                (Some(Control::Resize { columns, rows }), Some(resizer)) if columns > 0 && rows > 0 => {
                    resizer.resize(columns, rows).await;
                }
                _ => {}
            }
        }
    }

    /// A process may close its input and go on, so a failed write ends nothing.
    async fn write_input(&self, data: &[u8], input: &mut Input) {
        self.record_traffic();
        self.waiting.handle_input();
        self.has_input.store(true, Ordering::Relaxed);
        if input.write_all(data).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset) {
            self.was_reset.store(true, Ordering::Relaxed);
        }
    }
}

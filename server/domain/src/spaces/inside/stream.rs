//! Copies between one client and a channel into a container.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use knot_api::inside::{Control, Event, Open, Reason, STDERR, STDOUT};
use knot_spaces::inside::{CHUNK_BYTES_MAX, Chunk, Input, Output, Process};
use knot_spaces::record::Wanted;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval};

use super::StreamError;
use super::hosting::HostingServer;
use super::link::{FrameReader, FrameWriter, INPUT, JSON, Link, Request};
use super::resize::Resizer;
use super::warnings::Warnings;
use crate::spaces::condition::AutoStop;

const WARNING_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The exit code after `SIGKILL`, with which the commands of a container end when it stops.
const KILLED: i64 = 137;
const OUTPUT_CUT: &str = "the command did not read all its input, so Podman may have cut its output";

/// What precedes the output.
pub(super) struct Greeting {
    pub(super) events: Vec<Event>,
    /// Of a terminal that is resumed.
    pub(super) recent_output: Vec<u8>,
}

pub(super) fn disconnected() -> StreamError {
    StreamError::new(Reason::Unreachable, "the connection between the servers was lost")
}

/// A stream that has begun.
pub(super) struct Stream<'a> {
    server: &'a HostingServer,
    request: &'a Request,
    process: Option<&'a Process>,
    /// Of the space, when the stream began.
    generation: u64,
    has_input: AtomicBool,
    /// A socket reports a reset once. If a write has seen it, the output ends as if nothing had happened.
    was_reset: AtomicBool,
    /// The command has ended, and its output lasts until the input is shut down.
    finished: Notify,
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
        }
    }

    /// Returns the last event, unless the stream is cut.
    pub(super) async fn run(
        &self,
        link: &mut Link,
        input: &mut Input,
        output: &mut Output,
        greeting: Greeting,
    ) -> Result<Event, StreamError> {
        let Request { space_id, identity, open } = self.request;
        self.note_traffic();
        tokio::select! {
            outcome = self.copy_output(output, greeting, &mut link.writer) => outcome,
            () = self.copy_input(&mut link.reader, input) => Err(disconnected()),
            () = &mut link.closed => Err(disconnected()),
            error = self.server.rights.right_lost(identity, space_id, open) => Err(error),
        }
    }

    /// A log that is followed does not keep a space from being idle.
    fn note_traffic(&self) {
        if !matches!(self.request.open, Open::Logs { .. }) {
            self.server.local.note_traffic(&self.request.space_id);
        }
    }

    fn has_terminal(&self) -> bool {
        self.request.terminal().is_some()
    }

    fn coming_stop(&self) -> Option<AutoStop> {
        self.server.conditions.auto_stop(&self.request.space_id)
    }

    async fn copy_output(
        &self,
        output: &mut Output,
        greeting: Greeting,
        writer: &mut FrameWriter,
    ) -> Result<Event, StreamError> {
        for event in greeting.events {
            writer.send_json(&event).await.map_err(|_| disconnected())?;
        }
        for data in greeting.recent_output.chunks(CHUNK_BYTES_MAX) {
            writer.send(STDOUT, data).await.map_err(|_| disconnected())?;
        }
        let (mut ticks, mut warnings) = (interval(WARNING_POLL_INTERVAL), Warnings::default());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // ssh shows what its proxy command prints.
        let is_warned = self.has_terminal() || matches!(self.request.open, Open::Ssh { .. });
        let mut may_be_cut = false;
        loop {
            let sent = tokio::select! {
                chunk = output.try_next() => match chunk?.inspect(|_| self.note_traffic()) {
                    Some(Chunk::InputUnread) => {
                        may_be_cut = self.has_input.load(Ordering::Relaxed) && !self.has_terminal();
                        Ok(())
                    }
                    Some(Chunk::Stdout(data)) => writer.send(STDOUT, &data).await,
                    Some(Chunk::Stderr(data)) => writer.send(STDERR, &data).await,
                    Some(Chunk::Finished) => {
                        self.finished.notify_one();
                        Ok(())
                    }
                    Some(Chunk::OutputEnded) if !self.was_reset.load(Ordering::Relaxed) => {
                        writer.send_json(&Event::Eof).await
                    }
                    Some(_) => Ok(()),
                    None => break,
                },
                _ = ticks.tick(), if is_warned => match warnings.advance(self.coming_stop()) {
                    Some(message) => writer.send_json(&Event::Notice { message }).await,
                    None => Ok(()),
                },
            };
            sent.map_err(|_| disconnected())?;
        }
        // A relay's process reports a reset through its exit code, and SSH notices one by itself.
        let is_socket = self.process.is_none() && matches!(self.request.open, Open::Forward { .. } | Open::Web { .. });
        if is_socket && self.was_reset.load(Ordering::Relaxed) {
            return Err(StreamError::new(Reason::Failed, "the service has reset the connection"));
        }
        let code = match self.process.filter(|_| self.request.is_command()) {
            Some(process) => process.exit_code().await?,
            None => 0,
        };
        Ok(if code == KILLED && self.was_stopped().await {
            StreamError::new(Reason::NotRunning, "the space was stopped or restarted").into()
        } else if may_be_cut {
            StreamError::new(Reason::Failed, format!("{OUTPUT_CUT}; its exit code is {code}")).into()
        } else {
            Event::Exit { code }
        })
    }

    async fn was_stopped(&self) -> bool {
        let Request { space_id, identity, open } = self.request;
        let record = self.server.rights.admit_identity(identity, space_id, open).await;
        record.is_ok_and(|record| record.wanted != Wanted::Running || record.generation != self.generation)
    }

    /// Resolves when the entry server has gone.
    async fn copy_input(&self, reader: &mut FrameReader, input: &mut Input) {
        tokio::select! {
            () = self.pass_input(reader, input) => return,
            () = self.finished.notified() => {}
        }
        let _ = input.shutdown().await;
        while reader.next().await.is_ok() {}
    }

    /// A process may close its input and go on, so a failed write ends nothing.
    async fn pass_input(&self, reader: &mut FrameReader, input: &mut Input) {
        let mut resizer = self.process.zip(self.request.terminal()).map(|(process, size)| Resizer::new(process, size));
        loop {
            let next = match &mut resizer {
                Some(resizer) => resizer.repeat_until(reader.next()).await,
                None => reader.next().await,
            };
            let Ok(frame) = next else { return };

            let (tag, payload) = (frame[0], &frame[1..]);
            if tag == INPUT {
                self.note_traffic();
                self.has_input.store(true, Ordering::Relaxed);
                if input.write_all(payload).await.is_err_and(|it| it.kind() == std::io::ErrorKind::ConnectionReset) {
                    self.was_reset.store(true, Ordering::Relaxed);
                }
            }
            let control = (tag == JSON).then(|| serde_json::from_slice(payload).ok()).flatten();
            match (control, &mut resizer) {
                (Some(Control::Eof), None) => drop(input.shutdown().await),
                (Some(Control::Resize { columns, rows }), Some(resizer)) if columns > 0 && rows > 0 => {
                    resizer.resize(columns, rows).await;
                }
                _ => {}
            }
        }
    }
}

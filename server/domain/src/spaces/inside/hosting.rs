//! The hosting server's end of a stream.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::TryStreamExt;
use knot_api::inside::{Control, Event, Open, Reason, STDERR, STDOUT, Terminal};
use knot_spaces::containers::Hosting;
use knot_spaces::inside::{Channel, Chunk, Container, Input, Mark, Output, Process, SshLogin, Window};
use knot_spaces::record::Wanted;
use knot_spaces::runtime::Runtime;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::StreamError;
use super::link::{FrameReader, FrameWriter, INPUT, JSON, Link, Request};
use super::rights::EntryRights;
use super::slots::{STREAMS_MAX, Slots};
use super::unfinished::Unfinished;
use super::warnings::Warnings;
use crate::accounts::store::IndexedStore;
use crate::spaces::condition::{AutoStop, Conditions};
use crate::spaces::local::LocalServer;

/// The entry server writes its audit entry before it sends the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a right that the entry server knows of may take to arrive here.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a stalled reader has to take the error that ends its stream.
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);
const WARNING_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The exit code after `SIGKILL`, with which the commands of a container end when it stops.
const KILLED: i64 = 137;
const DEFAULT_TERM: &str = "xterm-256color";
const UNCHECKED_COPY: &str =
    "the image has no tar, so a file that changes now can cut the copy short; a copy from the stopped space is exact";
const OUTPUT_CUT: &str = "the command did not read all its input, so Podman may have cut its output";

/// Serves the streams into this server's containers.
pub(in crate::spaces) struct HostingServer {
    store: Arc<IndexedStore>,
    local: Arc<LocalServer>,
    conditions: Arc<Conditions>,
    rights: Arc<EntryRights>,
    slots: Slots,
    /// Carries the streams that enter on this server.
    pipes: mpsc::Sender<Link>,
    arrivals: Mutex<Option<mpsc::Receiver<Link>>>,
}

impl HostingServer {
    pub(in crate::spaces) fn new(
        store: &Arc<IndexedStore>,
        local: &Arc<LocalServer>,
        conditions: &Arc<Conditions>,
        rights: &Arc<EntryRights>,
        slots: &Slots,
    ) -> Self {
        let (pipes, arrivals) = mpsc::channel(STREAMS_MAX);
        Self {
            store: store.clone(),
            local: local.clone(),
            conditions: conditions.clone(),
            rights: rights.clone(),
            slots: slots.clone(),
            pipes,
            arrivals: Mutex::new(Some(arrivals)),
        }
    }

    /// Returns the entry server's end of a pipe in memory, or `None` during shutdown.
    pub(super) async fn connect_locally(&self) -> Option<Link> {
        let (near, far) = Link::pair();
        self.pipes.send(far).await.ok().map(|()| near)
    }

    pub(in crate::spaces) async fn run(self: Arc<Self>) {
        let pipes = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner).take();
        let (Some(mut pipes), Some(mut tunnels)) = (pipes, self.store.handle().take_tunnels()) else { return };
        let run: Arc<str> = self.local.machine_time_ms().unsigned_abs().to_string().into();
        let mut tasks = JoinSet::new();
        tasks.spawn(end_abandoned(self.clone(), run.clone()));
        loop {
            let link = tokio::select! {
                biased;
                Some(ended) = tasks.join_next() => {
                    if let Err(error) = ended {
                        tracing::error!(%error, "a stream into a space has failed, which is a bug in knot");
                    }
                    continue;
                }
                Some(tunnel) = tunnels.recv() => Link::over(tunnel),
                Some(link) = pipes.recv() => link,
                else => return,
            };
            tasks.spawn(Box::pin(serve(self.clone(), run.clone(), link)));
        }
    }
}

/// Serves one stream to its end.
async fn serve(server: Arc<HostingServer>, run: Arc<str>, link: Link) {
    let Link { mut reader, mut writer, mut closed, is_local } = link;
    let Ok(Ok(frame)) = timeout(REQUEST_TIMEOUT, reader.next()).await else { return };
    let Ok(request) = serde_json::from_slice::<Request>(&frame[1..]) else {
        let why = "the space's server does not know this request; it may run an earlier release of knot";
        return fail(&mut writer, StreamError::new(Reason::Invalid, why)).await;
    };
    let user = request.identity.user_id.as_deref();
    let _slot = match (!is_local).then(|| server.slots.take(user)).transpose() {
        Ok(slot) => slot,
        Err(error) => return fail(&mut writer, error).await,
    };
    let generation = match await_right(&server, &request).await {
        Ok(generation) => generation,
        Err(error) => return fail(&mut writer, error).await,
    };
    let name = Unfinished { space_id: request.space_id.clone(), run: run.to_string(), stream: server.store.fresh_id() };
    // Nothing cancels this, because it would lose track of a process that is just starting.
    let (channel, greeting) = match Box::pin(begin(&server, name.mark(), &request)).await {
        Ok(begun) => begun,
        Err(error) => return fail(&mut writer, error).await,
    };
    // Both stay open until the process has ended. It would take a closed input for a complete one.
    let Channel { mut input, mut output, process, .. } = channel;
    let stream = Stream::new(&server, &request, process.as_ref(), generation);
    if stream.is_command() {
        name.note(server.store.handle()).await;
    }
    let outcome = tokio::select! {
        outcome = stream.copy_output(&mut output, greeting, &mut writer) => outcome,
        () = stream.copy_input(&mut reader, &mut input) => Err(disconnected()),
        () = &mut closed => Err(disconnected()),
        error = server.rights.right_lost(&request.identity, &request.space_id, &request.open) => Err(error),
    };
    let end = async {
        // What a complete command has left running on purpose stays, even if the client has gone.
        if let Some(process) = process.as_ref().filter(|_| outcome.is_err())
            && let Err(error) = Box::pin(process.end()).await
        {
            tracing::warn!(space = request.space_id, %error, "a disconnected command may still be running");
        }
        drop((input, output));
        if stream.is_command() {
            name.forget(server.store.handle()).await;
        }
    };
    match outcome.clone() {
        Ok(last) => {
            end.await;
            tokio::select! {
                biased;
                _ = send_last(&mut writer, last) => {}
                // The entry server may be blocked in a write.
                () = async { while reader.next().await.is_ok() {} } => {}
            }
        }
        Err(error) => {
            tokio::join!(end, fail(&mut writer, error));
        }
    }
}

/// Ends the commands whose streams were cut by a restart of this server.
async fn end_abandoned(server: Arc<HostingServer>, run: Arc<str>) {
    if server.local.watch_hosting().wait_for(|hosting| hosting.platform().is_some()).await.is_err() {
        return;
    }
    let Ok(runtime) = runtime(&server) else { return };
    let Ok(listed) = runtime.list().await else { return };
    let unfinished = Unfinished::of_other_runs(server.store.handle(), &run).await;
    for seen in listed.containers {
        let marks: Vec<Mark> =
            unfinished.iter().filter(|it| it.space_id == seen.space_id).map(Unfinished::mark).collect();
        let ended = async { Container::of(&runtime, &seen.space_id).await?.end_abandoned(&run, &marks).await };
        if let Err(error) = Box::pin(ended).await {
            tracing::warn!(space = seen.space_id, %error, "commands from before the restart may still be running");
        }
    }
    for command in unfinished {
        command.forget(server.store.handle()).await;
    }
}

async fn fail(writer: &mut FrameWriter, error: StreamError) {
    let _ = timeout(ERROR_TIMEOUT, send_last(writer, error.into())).await;
}

async fn send_last(writer: &mut FrameWriter, event: Event) -> std::io::Result<()> {
    writer.send_json(&event).await?;
    writer.finish().await
}

fn disconnected() -> StreamError {
    StreamError::new(Reason::Unreachable, "the connection between the servers was lost")
}

fn runtime(server: &HostingServer) -> Result<Runtime, StreamError> {
    let found = match server.local.hosting() {
        Hosting::On(containers) => containers.runtime().cloned().ok_or_else(|| "it is simulated".to_owned()),
        Hosting::Without(why) => Err(why),
        Hosting::Not => Err("it is starting, or hosts no spaces".to_owned()),
    };
    found.map_err(|why| StreamError::new(Reason::Failed, format!("the space's server has no container runtime: {why}")))
}

/// Returns the channel, and the events that precede its output.
async fn begin(server: &HostingServer, mark: Mark, request: &Request) -> Result<(Channel, Vec<Event>), StreamError> {
    let container = Container::of(&runtime(server)?, &request.space_id).await?;
    let user = request.identity.user_id.as_ref().and_then(|id| server.store.directory().user(id).cloned());
    let user = user.unwrap_or_default();
    let (mut is_folder, mut notice) = (None, None);
    let channel = match &request.open {
        Open::Logs { follow, tail } => container.logs(*follow, *tail).await?,
        Open::Exec { command, terminal } => container.exec(command, window(terminal.as_ref()).as_ref(), &mark).await?,
        Open::Shell { terminal } => {
            container.shell(&user.preferred_shell, window(terminal.as_ref()).as_ref(), &mark).await?
        }
        Open::Forward { port } => container.connect(*port, &mark).await?,
        Open::Ssh { login } => {
            let message = "your knot account has no SSH public key; add one to your profile".to_owned();
            notice = user.ssh_public_key.trim().is_empty().then_some(Event::Notice { message });
            container.ssh(&SshLogin::new(login, &user.id, &user.ssh_public_key), &mark).await?
        }
        Open::Download { path } => {
            let (channel, is_checked) = container.download(path, &mark).await?;
            notice = (!is_checked).then(|| Event::Notice { message: UNCHECKED_COPY.to_owned() });
            channel
        }
        Open::Upload { path } => {
            let (channel, found_folder) = container.upload(path).await?;
            is_folder = Some(found_folder);
            channel
        }
        _ => return Err(StreamError::new(Reason::Invalid, "the space's server does not know this request")),
    };
    Ok((channel, std::iter::once(Event::Ready { is_folder }).chain(notice).collect()))
}

/// Returns the generation of the space, which each start raises.
async fn await_right(
    server: &HostingServer,
    Request { space_id, identity, open }: &Request,
) -> Result<u64, StreamError> {
    let deadline = Instant::now() + REPLICATION_TIMEOUT;
    loop {
        let error = match server.rights.admit_identity(identity, space_id, open).await {
            Ok(record) if record.node_id == server.local.node_id() => return Ok(record.generation),
            Ok(_) => StreamError::new(Reason::NotRunning, "the space has moved to another server"),
            Err(error) => error,
        };
        if Instant::now() >= deadline {
            return Err(error);
        }
        sleep(REPLICATION_POLL_INTERVAL).await;
    }
}

fn window(terminal: Option<&Terminal>) -> Option<Window> {
    terminal.map(|it| Window::new(it.columns, it.rows, it.term.as_deref().unwrap_or(DEFAULT_TERM)))
}

/// A stream that has begun.
struct Stream<'a> {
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
    fn new(server: &'a HostingServer, request: &'a Request, process: Option<&'a Process>, generation: u64) -> Self {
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

    fn is_command(&self) -> bool {
        matches!(self.request.open, Open::Exec { .. } | Open::Shell { .. })
    }

    fn has_terminal(&self) -> bool {
        matches!(self.request.open, Open::Exec { terminal: Some(_), .. } | Open::Shell { terminal: Some(_) })
    }

    fn coming_stop(&self) -> Option<AutoStop> {
        self.server.conditions.auto_stop(&self.request.space_id)
    }

    /// Returns the last event, unless the stream is cut.
    async fn copy_output(
        &self,
        output: &mut Output,
        greeting: Vec<Event>,
        writer: &mut FrameWriter,
    ) -> Result<Event, StreamError> {
        for event in greeting {
            writer.send_json(&event).await.map_err(|_| disconnected())?;
        }
        let (mut ticks, mut warnings) = (interval(WARNING_POLL_INTERVAL), Warnings::default());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // ssh shows what its proxy command prints.
        let is_warned = self.has_terminal() || matches!(self.request.open, Open::Ssh { .. });
        let mut may_be_cut = false;
        loop {
            let sent = tokio::select! {
                chunk = output.try_next() => match chunk? {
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
        let is_socket = self.process.is_none() && matches!(self.request.open, Open::Forward { .. });
        if is_socket && self.was_reset.load(Ordering::Relaxed) {
            return Err(StreamError::new(Reason::Failed, "the service has reset the connection"));
        }
        let code = match self.process.filter(|_| self.is_command()) {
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
        while let Ok(frame) = reader.next().await {
            let (tag, payload) = (frame[0], &frame[1..]);
            if tag == INPUT {
                self.has_input.store(true, Ordering::Relaxed);
                if input.write_all(payload).await.is_err_and(|it| it.kind() == std::io::ErrorKind::ConnectionReset) {
                    self.was_reset.store(true, Ordering::Relaxed);
                }
            }
            let control = (tag == JSON).then(|| serde_json::from_slice(payload).ok()).flatten();
            match (control, self.process.filter(|_| self.has_terminal())) {
                (Some(Control::Eof), None) => drop(input.shutdown().await),
                (Some(Control::Resize { columns, rows }), Some(process)) if columns > 0 && rows > 0 => {
                    let _ = Box::pin(process.resize(columns, rows)).await;
                }
                _ => {}
            }
        }
    }
}

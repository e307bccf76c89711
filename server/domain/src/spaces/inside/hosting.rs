//! Serves *streams*, the connections of users into a space, such as a shell or a copy, on the server that runs it.
//!
//! Each link gets a task. It admits the request, opens a channel into the container, relays between the two, and closes
//! them. A stream is *cut* if it ends before its process does, as after a disconnect or a lost right. `run` names this
//! start of the server in the marks of processes.
//!
//! A *link* is the connection from the *entry server*, which the user talks to. A *mark* is an environment variable by
//! which the server finds a stream's processes again. It also names the *visitor*: the user, space and API token.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use knot_api::inside::{Event, Open, Reason};
use knot_spaces::containers::{Containers, Hosting};
use knot_spaces::inside::{Channel, Container, Mark, PortRoutes, RunningSpace, SshLogin, Window};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::StreamError;
use super::bridge::Bridges;
use super::link::{FrameWriter, Link, Request};
use super::rights::EntryRights;
use super::slots::{Hop, STREAMS_MAX, Slot, Slots};
use super::stream::{Greeting, Stream, disconnected};
use super::terminals::{Joined, Terminal, Terminals};
use super::visitors::{Visitor, Visitors};
use crate::accounts::store::IndexedStore;
use crate::spaces::condition::Conditions;
use crate::spaces::index::space_index;
use crate::spaces::local::LocalServer;

/// The entry server writes its audit entry before it sends the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a right that the entry server knows of may take to arrive here.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a stalled reader has to take the error that ends its stream.
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);
/// A client that another has replaced is often gone, and must not delay its successor.
const REPLACED_TIMEOUT: Duration = Duration::from_millis(200);
const LIST_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const DEFAULT_TERM: &str = "xterm-256color";
const NO_SSH_KEY: &str =
    "your knot account has no SSH public key; add one to your profile, or with `knot user update NAME --ssh-key FILE`";
const UNCHECKED_COPY: &str =
    "the image has no tar, so a file that changes now can cut the copy short; a copy from the stopped space is exact";

/// Serves the streams into this server's containers.
pub(in crate::spaces) struct HostingServer {
    store: Arc<IndexedStore>,
    pub(super) local: Arc<LocalServer>,
    pub(super) conditions: Arc<Conditions>,
    pub(super) rights: Arc<EntryRights>,
    terminals: Terminals<Client>,
    visitors: Visitors,
    slots: Slots,
    ports: PortRoutes,
    bridges: Bridges,
    /// Carries the streams that enter on this server.
    pipes: mpsc::Sender<Link>,
    /// The other end of `pipes`, until [`HostingServer::run`] takes it.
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
            ports: PortRoutes::default(),
            bridges: Bridges::default(),
            terminals: Terminals::default(),
            visitors: Visitors::new(store, local, rights),
            pipes,
            arrivals: Mutex::new(Some(arrivals)),
        }
    }

    /// Returns the entry server's end of a pipe in memory, or `None` during shutdown.
    pub(super) async fn connect_locally(&self) -> Option<Link> {
        let (near, far) = Link::pair();
        self.pipes.send(far).await.ok()?;
        Some(near)
    }

    /// Counts a stream from another server. That one has counted the relay, if there is one.
    fn take_slot(&self, request: &Request) -> Result<Slot, StreamError> {
        let directory = self.store.directory();
        let record = space_index(&directory).records().get(&request.space_id);
        self.slots.take(request, record.map_or("", |record| &record.user_id), Hop::Direct)
    }

    /// Accepts links until shutdown. A second call returns at once.
    pub(in crate::spaces) async fn run(self: Arc<Self>) {
        let pipes = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner).take();
        let (Some(mut pipes), Some(mut tunnels)) = (pipes, self.store.handle().take_tunnels()) else { return };

        let run: Arc<str> = self.local.machine_time_ms().unsigned_abs().to_string().into();
        let mut tasks = JoinSet::new();
        tasks.spawn(Box::pin(clean_up(self.clone(), run.clone())));

        loop {
            let link = tokio::select! {
                biased;
                Some(ended) = tasks.join_next() => {
                    if let Err(error) = ended {
                        tracing::error!(%error, "a stream into a space has failed, which is a bug in knot");
                    }
                    continue;
                }
                Some(tunnel) = tunnels.recv() => Link::from_tunnel(tunnel),
                Some(link) = pipes.recv() => link,
                else => return,
            };
            tasks.spawn(Box::pin(serve_link(self.clone(), run.clone(), link)));
        }
    }
}

/// An admitted request.
struct Client {
    link: Link,
    request: Request,
    /// The generation of the space when the request was admitted.
    generation: u64,
    /// Counts towards the limits on streams. `None` if this server is also the entry server, and has counted it there.
    _slot: Option<Slot>,
}

/// How the relay of a channel has ended.
struct Ending {
    /// The last client, unless it has gone.
    client: Option<Client>,
    /// The last event, or why the stream was cut.
    outcome: Result<Event, StreamError>,
}

/// Why the turn of one client at a terminal is over.
enum TurnEnd {
    /// The stream has ended, or was cut.
    Stream(Result<Event, StreamError>),
    /// This client takes the terminal over.
    Replaced(Box<Client>),
}

/// Serves a new link, which begins a stream or carries an existing one on.
async fn serve_link(server: Arc<HostingServer>, run: Arc<str>, mut link: Link) {
    let Ok(Ok(first_frame)) = timeout(REQUEST_TIMEOUT, link.reader.next()).await else { return };
    if let Some(bridge_id) = Bridges::resumed_by(&first_frame) {
        return server.bridges.resume(bridge_id, link).await;
    }

    let Some(mut client) = admit(&server, link, &first_frame).await else { return };
    let Request { entry_id, bridge_id, .. } = &client.request;
    match entry_id.parse() {
        Ok(entry) if !bridge_id.is_empty() => {
            let bridge = server.bridges.insert(server.store.handle(), entry, &client.request, &mut client.link);
            tokio::join!(Box::pin(bridge), Box::pin(serve(&server, &run, client)));
        }
        Ok(_) | Err(_) => Box::pin(serve(&server, &run, client)).await,
    }
}

/// Serves one stream to its end.
async fn serve(server: &HostingServer, run: &str, client: Client) {
    let visitor = Visitor::from_request(&client.request);
    let (mut client, mut terminal) = if let Open::Session { name, .. } = client.request.open.clone() {
        match server.terminals.join(&visitor.tag(), &visitor.user_id, name, client) {
            Joined::Resumed => return,
            Joined::New(client, terminal) => (client, Some(terminal)),
            Joined::Refused(mut client, error) => return fail(&mut client.link.writer, error).await,
        }
    } else {
        (client, None)
    };

    let mark = Mark::of_visitor(run, &visitor.tag(), &server.store.fresh_id());
    // Nothing cancels this, because it would lose track of a process that is just starting.
    let (mut channel, mut events) = match Box::pin(open_channel(server, mark, &client.request, client.generation)).await
    {
        Ok(opened) => opened,
        Err(error) => return fail(&mut client.link.writer, error).await,
    };

    // Commands and SSH servers can leave processes that outlive the stream.
    let is_command = client.request.is_command();
    if is_command || matches!(client.request.open, Open::Ssh { .. }) {
        server.visitors.register(visitor).await;
    }
    if let Some(terminal) = &terminal {
        channel.output = terminal.record(channel.output);
        events.push(terminal.attached(true));
    }

    let space_id = client.request.space_id.clone();
    let ending = Box::pin(relay(server, client, &mut channel, terminal.as_mut(), events)).await;
    drop(terminal);

    let is_cut = ending.outcome.is_err();
    let close_channel = async move {
        if is_cut && let Some(process) = channel.process.take() {
            // A user's command may outlive a disconnect. knot's own helpers must not.
            let ended = if is_command { Box::pin(process.hang_up()).await } else { Box::pin(process.end()).await };
            if let Err(error) = ended {
                tracing::warn!(space = space_id, %error, "a disconnected command may still be running");
            }
        }
        // The input stays open until the process has ended. It would take a closed input for a complete one.
        drop(channel);
    };
    finish(ending, close_channel).await;
}

/// Closes the channel, and sends the client its last event.
async fn finish(Ending { client, outcome }: Ending, close_channel: impl Future<Output = ()>) {
    let Some(Client { link: Link { mut reader, mut writer, .. }, _slot, .. }) = client else {
        return close_channel.await;
    };

    match outcome {
        Ok(last) => {
            close_channel.await;
            tokio::select! {
                biased;
                _ = send_last(&mut writer, last) => {}
                // The entry server may be blocked in a write.
                () = async { while reader.next().await.is_ok() {} } => {}
            }
        }
        Err(error) => {
            tokio::join!(close_channel, fail(&mut writer, error));
        }
    }
}

/// Checks the limits and the right for the request in `frame`. After a refusal, it sends the error.
async fn admit(server: &HostingServer, mut link: Link, frame: &[u8]) -> Option<Client> {
    let is_local = link.is_local;
    let admitted = async {
        let why = "the space's server does not know this request; it may run an earlier release of knot";
        let request: Request =
            serde_json::from_slice(&frame[1..]).map_err(|_| StreamError::new(Reason::Invalid, why))?;
        let slot = if is_local { None } else { Some(server.take_slot(&request)?) };
        let generation = await_right(server, &request).await?;
        Ok((generation, request, slot))
    };

    match admitted.await {
        Ok((generation, request, slot)) => Some(Client { link, request, generation, _slot: slot }),
        Err(error) => {
            fail(&mut link.writer, error).await;
            None
        }
    }
}

/// Connects the channel to its client. The channel of a terminal then passes to each client that resumes it.
async fn relay(
    server: &HostingServer,
    mut client: Client,
    Channel { input, output, process, .. }: &mut Channel,
    mut terminal: Option<&mut Terminal<Client>>,
    events: Vec<Event>,
) -> Ending {
    let mut greeting = Greeting { events, recent_output: Vec::new(), is_resumed: false };
    loop {
        let stream = Stream::new(server, &client.request, process.as_ref(), client.generation);
        let running = stream.run(&mut client.link, input, output, greeting);
        let Some(terminal) = &mut terminal else {
            let outcome = running.await;
            return Ending { client: Some(client), outcome };
        };

        let ended = tokio::select! {
            outcome = running => TurnEnd::Stream(outcome),
            Some(next) = terminal.next_client() => TurnEnd::Replaced(Box::new(next)),
        };
        client = match ended {
            TurnEnd::Stream(outcome) if outcome != Err(disconnected()) => {
                return Ending { client: Some(client), outcome };
            }
            TurnEnd::Stream(outcome) => {
                // The client has disconnected. The braces drop its link and its slot before the long wait.
                let Request { space_id, identity, open, .. } = { client }.request;
                let next = tokio::select! {
                    next = terminal.await_client(output, || server.local.record_traffic(&space_id)) => next,
                    _ = server.rights.right_lost(&identity, &space_id, &open) => None,
                };
                let Some(next) = next else { return Ending { client: None, outcome } };
                next
            }
            TurnEnd::Replaced(next) => {
                let replaced = StreamError::new(Reason::Failed, "the terminal was resumed in another window");
                let _ = timeout(REPLACED_TIMEOUT, fail(&mut client.link.writer, replaced)).await;
                *next
            }
        };

        let events = vec![Event::Ready { is_folder: None }, terminal.attached(false)];
        greeting = Greeting { events, recent_output: terminal.recent_output(), is_resumed: true };
    }
}

/// Hangs up on the commands whose streams were cut by a restart of this server, and watches the rights of visitors.
async fn clean_up(server: Arc<HostingServer>, run: Arc<str>) {
    let found = server
        .local
        .watch_hosting()
        .wait_for(|hosting| hosting.platform().is_some())
        .await
        .map(|hosting| hosting.clone());
    let Ok(Hosting::On(containers)) = found else { return };
    let is_simulated = containers.runtime().is_none() && containers.nomad().is_none();
    if is_simulated {
        return;
    }

    let hang_up = async {
        let inventory = loop {
            match containers.list().await {
                Ok(inventory) => break inventory,
                Err(error) => tracing::debug!(%error, "cannot look for commands from before the restart; will retry"),
            }
            sleep(LIST_RETRY_INTERVAL).await;
        };

        for seen in inventory.containers {
            let ended = async { Container::find(&*containers, &seen.space_id).await?.end_abandoned(&run, &[]).await };
            if let Err(error) = Box::pin(ended).await {
                tracing::warn!(space = seen.space_id, %error, "commands from before the restart may still be running");
            }
        }
    };
    tokio::join!(hang_up, server.visitors.watch());
}

async fn fail(writer: &mut FrameWriter, error: StreamError) {
    let _ = timeout(ERROR_TIMEOUT, send_last(writer, error.into())).await;
}

async fn send_last(writer: &mut FrameWriter, event: Event) -> std::io::Result<()> {
    writer.send_json(&event).await?;
    writer.finish().await
}

async fn containers(local: &LocalServer) -> Result<Arc<dyn Containers>, StreamError> {
    local.await_search().await;
    let why = match local.hosting() {
        Hosting::On(containers) => return Ok(containers),
        Hosting::Without(why) => why,
        Hosting::Not => "it is starting, or hosts no spaces".to_owned(),
    };
    Err(StreamError::new(Reason::Failed, format!("the space's server has no container runtime: {why}")))
}

/// Opens the channel that the request asks for, and returns it with the events that precede its output.
async fn open_channel(
    server: &HostingServer,
    mark: Mark,
    request: &Request,
    generation: u64,
) -> Result<(Channel, Vec<Event>), StreamError> {
    let containers = containers(&server.local).await?;
    let space = RunningSpace::new(&*containers, &request.space_id, generation);
    // A page opens many connections to its port, and those need no lookup of the container.
    if let Open::Forward { port } | Open::Web { port } = &request.open {
        return Ok((server.ports.connect(space, *port).await?, vec![Event::Ready { is_folder: None }]));
    }

    let container = Container::find(&*containers, &request.space_id).await?;
    let window = request
        .terminal()
        .map(|terminal| Window::new(terminal.columns, terminal.rows, terminal.term.as_deref().unwrap_or(DEFAULT_TERM)));
    let user = request.identity.user_id.as_ref().and_then(|id| server.store.directory().user(id).cloned());
    let user = user.unwrap_or_default();

    let mut is_folder = None;
    let mut notice = None;
    let channel = match &request.open {
        Open::Logs { follow, tail } => container.logs(*follow, *tail).await?,
        Open::Exec { command, .. } => container.exec(command, window.as_ref(), &mark).await?,
        Open::Shell { .. } | Open::Session { .. } => {
            container.shell(&user.preferred_shell, window.as_ref(), &mark).await?
        }

        Open::Ssh { login } => {
            if user.ssh_public_key.trim().is_empty() {
                notice = Some(NO_SSH_KEY);
            }
            server.ports.ssh(space, &container, &SshLogin::new(login, &user.id, &user.ssh_public_key), &mark).await?
        }

        Open::Download { path } => {
            let (channel, is_checked) = container.download(path, &mark).await?;
            if !is_checked {
                notice = Some(UNCHECKED_COPY);
            }
            channel
        }
        Open::Upload { path } => {
            let (channel, found_folder) = container.upload(path).await?;
            is_folder = Some(found_folder);
            channel
        }
        // Ports have returned above.
        Open::Forward { .. } | Open::Web { .. } | _ => {
            return Err(StreamError::new(Reason::Invalid, "the space's server does not know this request"));
        }
    };

    let mut events = vec![Event::Ready { is_folder }];
    if let Some(message) = notice {
        events.push(Event::Notice { message: message.to_owned() });
    }
    Ok((channel, events))
}

/// Checks the right, and retries while the records may still be replicating. Returns the generation of the space.
async fn await_right(
    server: &HostingServer,
    Request { space_id, identity, open, .. }: &Request,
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

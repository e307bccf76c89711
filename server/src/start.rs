//! The server process: data folder, secrets, runtime and signals.
//!
//! | Function | Job |
//! |---|---|
//! | [`start_server`] | builds the runtime and installs the signal handlers |
//! | `run_and_salvage` | locks the data folder, and repeats the next steps if the store turns out to be damaged |
//! | `open_and_run` | loads the secrets and certificates, and opens the store |
//! | `run_until_stopped` | runs the server, and beside it the reloads and the watch of the certificate |
//!
//! To *salvage* a damaged store is to open it with the data that is still readable.

mod certificate;
mod limits;
pub(crate) mod preflight;
pub(crate) mod record;
mod reload;
mod systemd;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use knot_domain::accounts::Accounts;
use knot_engine::{Address, Seed};
use knot_node::handle::follow_admin_token;
use knot_node::net::{Network, OsNetwork};
use knot_node::sandbox;
use knot_node::storage::{self, DeferredStart, Folder, JournaledStorage, SecretError, Storage, StorageError};
pub(crate) use knot_node::system_wall as wall;
use knot_node::tasks::first_panic;
use knot_node::tls::{Certificate, ClusterPin, TlsError};
use knot_node::websocket::Dialer;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

pub(crate) use self::certificate::{covers, uncovered_name};
use self::certificate::{public_names, set_up_tls, warn_on_name_mismatch, watch_certificate};
use self::record::ServerFile;
use self::reload::Reloader;
#[expect(deprecated, reason = "keeps a released name at its path")]
pub use crate::compat::{start, start_loaded};
use crate::config::{Config, ConfigError, HostPort, KeyRing, Settings, TlsConfig};
use crate::run::ports::check_addresses;
use crate::run::{Platform, RunError, Running, run_server};
use crate::{Stop, config};

/// The child modules log under this module's path, by which released log filters select their lines.
const LOG_TARGET: &str = module_path!();

/// Time for users to replicate before setup is offered.
const SETUP_PAUSE: Duration = Duration::from_secs(3);
const SETUP_POLL: Duration = Duration::from_secs(1);
/// An idle thread keeps the memory of its last jobs. Periodic jobs, two or three a second, take turns on the idle
/// threads, and so keep alive as many as there are jobs in this time.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(400);
/// A disk that needs more salvages per process must be replaced.
const SALVAGES_MAX: usize = 8;

/// Why the server process could not start, or ended with an error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The data folder or its store could not be opened or read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The node key or the admin token could not be read or created.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The TLS setup failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The data folder was used in another role than the configured one, such as by a leaf. Holds the explanation.
    #[error("{0}, or set another `data_dir` in [server]")]
    WrongRole(&'static str),
    /// The operating system supplied no random bytes.
    #[error("no randomness: {0}")]
    Random(#[from] getrandom::Error),
    /// The asynchronous runtime could not be set up.
    #[error("cannot start the runtime: {0}")]
    Runtime(#[from] io::Error),
    /// The server failed while it started its services, or later.
    #[error(transparent)]
    Run(#[from] RunError),
    /// The server has left its cluster for good. Holds the path of the file that says so.
    #[error(
        "this server was retired with `knot cluster leave` and does not start again; remove it from your deployment, or delete {} to let it join again",
        .0.display()
    )]
    Retired(PathBuf),
}

/// Runs until SIGTERM or Ctrl-C, then stops within 5 s of `shutdown_delay`.
///
/// A second signal exits immediately. SIGHUP calls `reload` and applies the cluster keys. A zone or name that is not
/// configured keeps its stored value.
pub fn start_server(
    settings: Settings,
    reload: impl Fn() -> Result<Settings, ConfigError> + Send + 'static,
) -> Result<Stop, StartError> {
    start_server_on(OsNetwork, settings, reload)
}

/// Like [`start_server`], with other sockets. The simulator puts its faults between real servers with it.
#[doc(hidden)]
pub fn start_server_on<N: Network>(
    network: N,
    settings: Settings,
    reload: impl Fn() -> Result<Settings, ConfigError> + Send + 'static,
) -> Result<Stop, StartError> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().thread_keep_alive(IDLE_THREAD_LIFETIME).enable_all().build()?;
    let outcome = runtime.block_on(async {
        // Install handlers first: an unhandled SIGHUP kills the process, and PID 1 ignores unhandled signals.
        let hang_up = signal(SignalKind::hangup())?;
        let (shutdown, mut signals) = stop_signals()?;
        limits::raise_open_files();
        tokio::select! {
            biased;
            panic = first_panic(&mut signals) => Err(RunError::from_panic(panic).into()),
            outcome = run_and_salvage(network, settings, Box::new(reload), hang_up, shutdown) => outcome,
        }
    });

    // Do not wait for a slow open. The next start recovers as after a crash.
    runtime.shutdown_background();
    outcome
}

/// Handles SIGTERM and SIGINT. Returns the flag that the first signal sets, and the task that waits for signals.
fn stop_signals() -> io::Result<(watch::Receiver<bool>, JoinSet<()>)> {
    let (stop, shutdown) = watch::channel(false);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let mut signals = JoinSet::new();
    signals.spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if stop.send_replace(true) {
                tracing::warn!("second stop signal: exiting immediately");
                std::process::exit(1);
            }
            tracing::info!("stopping");
            systemd::notify("STOPPING=1");
        }
    });
    Ok((shutdown, signals))
}

/// Reads the configuration again. It may block.
type LoadSettings = Box<dyn Fn() -> Result<Settings, ConfigError> + Send>;

/// Remembers reloaded cluster keys, so that a restart within this process does not revert them.
struct KeyTracker {
    load: LoadSettings,
    reloaded_keys: Option<KeyRing>,
}

impl KeyTracker {
    fn reload(&mut self) -> Result<Settings, ConfigError> {
        let wanted = (self.load)()?;
        if let Some(cluster) = &wanted.config.cluster {
            self.reloaded_keys = Some(cluster.keys.clone());
        }
        Ok(wanted)
    }
}

/// Runs the server. If it stops on damaged data, this starts it again, because only opening the store salvages it.
async fn run_and_salvage<N: Network>(
    network: N,
    mut settings: Settings,
    load: LoadSettings,
    mut hang_up: Signal,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, StartError> {
    let folder = Arc::new(Folder::claim(&settings.config.data_dir)?);
    refuse_retired(folder.path())?;
    warn_of_temporary_folders(&settings.config);

    let tracker = Arc::new(Mutex::new(KeyTracker { load, reloaded_keys: None }));
    let mut salvages = 0;
    loop {
        let shared = tracker.clone();
        let load: LoadSettings = Box::new(move || shared.lock().unwrap_or_else(PoisonError::into_inner).reload());
        match Box::pin(open_and_run(network.clone(), &folder, settings.clone(), load, hang_up, shutdown.clone())).await
        {
            Err(StartError::Run(RunError::Storage(StorageError::Corrupt(why)))) if salvages < SALVAGES_MAX => {
                tracing::warn!("the stored data is damaged ({why}): restarting to salvage it");
            }
            outcome => return outcome,
        }

        salvages += 1;
        hang_up = signal(SignalKind::hangup())?;
        let keys = tracker.lock().unwrap_or_else(PoisonError::into_inner).reloaded_keys.take();
        if let (Some(cluster), Some(keys)) = (&mut settings.config.cluster, keys) {
            cluster.keys = keys;
        }
    }
}

fn warn_of_temporary_folders(config: &Config) {
    let folders = config.backup.iter().map(|backup| &backup.dir).chain([&config.data_dir]);
    for folder in folders.filter(|folder| sandbox::is_temporary(folder)) {
        tracing::warn!(folder = %folder.display(), "the unit's PrivateTmp deletes this folder when the server stops");
    }
}

/// Keeps a retired server from joining again. Compose and Kubernetes restart a process even after a clean exit.
pub(crate) fn refuse_retired(data_dir: &Path) -> Result<(), StartError> {
    match storage::retirement_file(data_dir) {
        Some(file) => Err(StartError::Retired(file)),
        None => Ok(()),
    }
}

async fn open_and_run<N: Network>(
    network: N,
    folder: &Arc<Folder>,
    mut settings: Settings,
    load: LoadSettings,
    hang_up: Signal,
    mut shutdown: watch::Receiver<bool>,
) -> Result<Stop, StartError> {
    let config = &settings.config;

    // Opening the data can be slow, so first check all that can fail without it.
    if folder.has_key() {
        storage::node_key(folder.path())?;
    }
    let token = storage::admin_token(folder.path())?.into();
    storage::report_readers(folder.path());
    let tls = set_up_tls(&settings)?;
    let dialer = dialer(config)?;
    tokio::select! {
        biased;
        // DNS can be slow.
        _ = shutdown.wait_for(|stop| *stop) => return Ok(Stop::Asked),
        checked = check_addresses(&network, config, settings.metrics_listen.as_ref()) => checked?,
    }

    let Some(storage) = open_store(folder, config.cluster.is_some(), &mut shutdown).await? else {
        return Ok(Stop::Asked);
    };
    let (reload_sender, reload_requests) = mpsc::channel(1);
    let outcome = async {
        let node_key = storage::node_key(folder.path())?;
        if let Some(why) = record::role_conflict(&settings.config, &*storage)? {
            return Err(StartError::WrongRole(why));
        }
        let node = node_key.node_id().to_string();
        let server_file = ServerFile::reconcile(&mut settings.config, settings.host_defaults, &node, &*storage)?;

        let platform = Platform {
            network,
            storage: Arc::new(DeferredStart::new(storage.clone())),
            node_key,
            token,
            tls,
            dialer,
            seed: seed()?,
            wall: Arc::new(wall),
            reload: Some(reload_sender),
            simulated: None,
        };
        let reloader = Reloader {
            load,
            server_file: server_file.clone(),
            current: settings.clone(),
            certificate: platform.tls.as_ref().map(|tls| tls.certificate.clone()),
            dialer: platform.dialer.clone(),
            hang_up,
            requests: reload_requests,
        };
        run_until_stopped(settings, server_file, reloader, platform, shutdown).await
    }
    .await;

    // `run_server` closes the store after a clean stop. After a panic, the next start recovers as after a crash.
    let needs_close = outcome.as_ref().is_err_and(|error| !matches!(error, StartError::Run(RunError::Panicked(_))));
    if needs_close && let Err(error) = storage.close() {
        tracing::debug!(%error, "the data is not closed: the next start checks all of it");
    }
    outcome
}

/// Opens the store on a thread of its own. Returns `None` if a stop signal comes first.
async fn open_store(
    folder: &Arc<Folder>,
    is_clustered: bool,
    shutdown: &mut watch::Receiver<bool>,
) -> Result<Option<Arc<JournaledStorage>>, StartError> {
    let (done, opened) = oneshot::channel();
    let folder = folder.clone();
    let thread = std::thread::Builder::new().name("opening".to_owned());
    thread.spawn(move || {
        let _ = done.send(JournaledStorage::open_for(&folder, is_clustered));
    })?;

    tokio::select! {
        biased;
        _ = shutdown.wait_for(|stop| *stop) => Ok(None),
        opened = opened => {
            let panicked = |_| RunError::Panicked("the thread that opens the data ended".to_owned());
            Ok(Some(Arc::new(opened.map_err(panicked)??)))
        }
    }
}

async fn run_until_stopped<N: Network>(
    settings: Settings,
    server_file: ServerFile,
    reloader: Reloader,
    platform: Platform<N>,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, StartError> {
    let (ready, running) = oneshot::channel();
    let certificate = platform.tls.as_ref().map(|tls| tls.certificate.clone());
    let mut tasks = JoinSet::new();
    let names = public_names(&reloader.current);
    tasks.spawn(once_serving(running, server_file, reloader, platform.storage.clone(), certificate.clone()));
    if let Some(certificate) = certificate {
        tasks.spawn(watch_certificate(certificate, names, settings.config.data_dir.clone()));
    }

    tokio::select! {
        biased;
        panic = first_panic(&mut tasks) => Err(RunError::from_panic(panic).into()),
        outcome = run_server(settings, platform, ready, shutdown) => Ok(outcome?),
    }
}

/// Waits until the server is serving, announces that, and then does the work that needs a running server.
async fn once_serving(
    running: oneshot::Receiver<Running>,
    mut server_file: ServerFile,
    reloader: Reloader,
    storage: Arc<dyn Storage>,
    certificate: Option<Arc<Certificate>>,
) {
    let Ok(Running { handle, accounts, url, advertised, .. }) = running.await else { return };
    let config = &reloader.current.config;
    announce(config, &url, &advertised);
    // The cluster or an ACME authority may be about to certify the name.
    let is_managed = reloader.current.acme.is_some() || (config.shared_certificate && config.cluster.is_some());
    let is_final = !is_managed || matches!(config.tls, Some(TlsConfig::Files { .. }));
    if is_final && let Some(certificate) = certificate {
        warn_on_name_mismatch(&certificate, &url);
    }

    tokio::task::block_in_place(|| server_file.save_cluster(&*storage, &config.data_dir));
    drop(storage);
    server_file.warn_of_hidden_documents(&handle).await;

    let setup = offer_setup(accounts, url, config.cluster.is_some());
    let admin_token = follow_admin_token(handle.clone(), config.data_dir.clone());
    tokio::join!(setup, admin_token, reloader.run(handle));
}

/// Tells the log and systemd that the server is serving.
fn announce(config: &Config, url: &str, advertised: &[Address]) {
    let addresses = advertised.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let cluster = if addresses.is_empty() { None } else { Some(addresses) };
    let token_file = config.data_dir.join(storage::ADMIN_TOKEN_FILE).display().to_string();
    tracing::info!(%url, zone = config.zone, cluster, token = token_file, "serving");
    systemd::notify(&format!("READY=1\nSTATUS=serving {url}"));
}

/// Prints the secret setup link to stdout, apart from the log. systemd and container runtimes collect both.
async fn offer_setup(accounts: Arc<Accounts>, url: String, is_clustered: bool) {
    // The link creates an administrator, so a member first makes sure that its cluster has no users.
    if is_clustered {
        tokio::time::sleep(SETUP_PAUSE).await;
        let is_waiting = async || accounts.knows_all_users().await.is_ok_and(|knows| !knows);
        if is_waiting().await && accounts.directory().users().len() == 0 {
            tracing::info!("no users yet: a setup link follows once this server has met most of its peers and synced");
        }
        while is_waiting().await {
            tokio::time::sleep(SETUP_POLL).await;
        }
    }

    if let Ok(Some(code)) = accounts.open_setup().await {
        let link = format!("{url}/setup?code={}", code.reveal());
        let warning = "Until an account exists, anyone who reads this link, also in collected logs, can use it.";
        let _ =
            writeln!(io::stdout(), "No users yet. Within one hour, create your admin account at\n  {link}\n{warning}");
    }
}

/// Builds the dialer of WebSockets, with the trust settings of the cluster or of a leaf's origin.
pub(crate) fn dialer(config: &Config) -> Result<Dialer, TlsError> {
    let of_origin = config.origin.as_ref().map(|origin| &origin.trust);
    let trust = config.cluster.as_ref().map(|cluster| &cluster.trust).or(of_origin).cloned().unwrap_or_default();
    if trust.skip_verify {
        tracing::warn!(
            "`skip_verify` in [server.cluster.tls] is on: wss:// certificates are not checked, so an attacker on the path can disconnect this server; sessions stay encrypted"
        );
    }

    let dialer = Dialer::new(&trust)?.with_proxies_of_environment();
    dialer.accept_vouchers(cluster_pins(config))?;
    Ok(dialer)
}

/// The pins under which this member or leaf trusts the certificates of its cluster.
fn cluster_pins(config: &Config) -> Vec<ClusterPin> {
    match &config.cluster {
        Some(cluster) => ClusterPin::from_keys(&cluster.keys),
        None => config.origin.iter().filter_map(|origin| origin.cluster_pin.or(origin.token.cluster_pin())).collect(),
    }
}

fn url_host(url: &str) -> Option<String> {
    let (_, rest) = url.split_once("://")?;
    let authority = rest.split('/').next()?;
    HostPort::parse(authority, config::HTTP_PORT).ok().map(|host| host.host().to_owned())
}

fn seed() -> Result<Seed, getrandom::Error> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed)?;
    Ok(seed)
}

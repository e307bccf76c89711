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

mod limits;
pub(crate) mod preflight;
pub(crate) mod record;
mod systemd;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use knot_domain::accounts::Accounts;
use knot_engine::{Address, Seed};
use knot_node::handle::{Handle, follow_admin_token};
use knot_node::net::OsNetwork;
use knot_node::storage::{self, DeferredStart, Folder, JournaledStorage, SecretError, Storage, StorageError};
pub(crate) use knot_node::system_wall as wall;
use knot_node::tls::{self, Certificate, Identity, ServerTls, TlsError, WARNED_BEFORE};
use knot_node::websocket::Dialer;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use self::record::ServerFile;
#[expect(deprecated, reason = "keeps a released name at its path")]
pub use crate::compat::{start, start_loaded};
use crate::config::{Config, ConfigError, HostPort, KeyRing, Settings};
use crate::run::ports::check_addresses;
use crate::run::shutdown::first_panic;
use crate::run::{Platform, Reloaded, RunError, Running, run_server};
use crate::{Stop, config};

const CERTIFICATE_POLL: Duration = Duration::from_secs(5);
/// Time for users to replicate before setup is offered.
const SETUP_PAUSE: Duration = Duration::from_secs(3);
const SETUP_POLL: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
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
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let outcome = runtime.block_on(async {
        // Install handlers first: an unhandled SIGHUP kills the process, and PID 1 ignores unhandled signals.
        let hang_up = signal(SignalKind::hangup())?;
        let (shutdown, mut signals) = stop_signals()?;
        limits::raise_open_files();
        tokio::select! {
            biased;
            error = first_panic(&mut signals) => Err(error.into()),
            outcome = run_and_salvage(settings, Box::new(reload), hang_up, shutdown) => outcome,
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
async fn run_and_salvage(
    mut settings: Settings,
    load: LoadSettings,
    mut hang_up: Signal,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, StartError> {
    let folder = Arc::new(Folder::claim(&settings.config.data_dir)?);
    refuse_retired(folder.path())?;

    let tracker = Arc::new(Mutex::new(KeyTracker { load, reloaded_keys: None }));
    let mut salvages = 0;
    loop {
        let shared = tracker.clone();
        let load: LoadSettings = Box::new(move || shared.lock().unwrap_or_else(PoisonError::into_inner).reload());
        match Box::pin(open_and_run(&folder, settings.clone(), load, hang_up, shutdown.clone())).await {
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

/// Keeps a retired server from joining again. Compose and Kubernetes restart a process even after a clean exit.
pub(crate) fn refuse_retired(data_dir: &Path) -> Result<(), StartError> {
    match storage::retirement_file(data_dir) {
        Some(file) => Err(StartError::Retired(file)),
        None => Ok(()),
    }
}

async fn open_and_run(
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
    let tls = tls(config)?;
    let dialer = dialer(config)?;
    tokio::select! {
        biased;
        // DNS can be slow.
        _ = shutdown.wait_for(|stop| *stop) => return Ok(Stop::Asked),
        checked = check_addresses(&OsNetwork, config) => checked?,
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
            network: OsNetwork,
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

async fn run_until_stopped(
    settings: Settings,
    server_file: ServerFile,
    reloader: Reloader,
    platform: Platform<OsNetwork>,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, StartError> {
    let (ready, running) = oneshot::channel();
    let certificate = platform.tls.as_ref().map(|tls| tls.certificate.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn(once_serving(running, server_file, reloader, platform.storage.clone(), certificate.clone()));
    if let Some(certificate) = certificate {
        tasks.spawn(watch_certificate(certificate));
    }

    tokio::select! {
        biased;
        error = first_panic(&mut tasks) => Err(error.into()),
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
    if let Some(certificate) = certificate {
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

/// Reloads the configuration on SIGHUP and on request of the API. Only cluster keys can change without a restart.
struct Reloader {
    load: LoadSettings,
    /// Supplies the zone and the name, unless they are configured.
    server_file: ServerFile,
    /// The settings that are in effect.
    current: Settings,
    hang_up: Signal,
    requests: mpsc::Receiver<oneshot::Sender<Result<Reloaded, String>>>,
}

impl Reloader {
    async fn run(mut self, handle: Handle) {
        loop {
            let reply = tokio::select! {
                Some(()) = self.hang_up.recv() => None,
                Some(reply) = self.requests.recv() => Some(reply),
                else => return,
            };
            let outcome = self.reload(&handle).await;
            if let Some(reply) = reply {
                let _ = reply.send(outcome);
            }
        }
    }

    async fn reload(&mut self, handle: &Handle) -> Result<Reloaded, String> {
        let mut wanted = match tokio::task::block_in_place(&self.load) {
            Ok(wanted) => wanted,
            Err(error) => {
                tracing::error!("cannot reload the configuration: {error}");
                return Err(error.to_string());
            }
        };
        self.server_file.apply(&mut wanted.config, wanted.host_defaults);

        self.apply_keys(handle, &wanted.config).await;
        if self.current.has_same_values(&wanted) {
            tracing::info!("reloaded the configuration");
            Ok(Reloaded::Whole)
        } else {
            tracing::warn!("settings have changed that need a restart: only cluster keys can be reloaded");
            Ok(Reloaded::Keys)
        }
    }

    async fn apply_keys(&mut self, handle: &Handle, wanted: &Config) {
        // Joining or leaving a cluster needs a restart.
        let Some(current) = &mut self.current.config.cluster else { return };
        let Some(wanted) = &wanted.cluster else { return };
        if current.keys == wanted.keys {
            return;
        }

        current.keys = wanted.keys.clone();
        if handle.set_keys(wanted.keys.clone()).await.is_ok() {
            let ids: Vec<_> = wanted.keys.iter().map(|key| key.id().to_string()).collect();
            tracing::info!(keys = ids.join(", "), "reloaded the cluster keys, primary first");
        }
    }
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

/// Warns if clients would reject the certificate. A self-signed one covers the address of the first start, which
/// changes in containers.
fn warn_on_name_mismatch(certificate: &Certificate, url: &str) {
    if covers(certificate, url) == Some(false) {
        tracing::warn!(
            url,
            certificate = %certificate.file().display(),
            "the certificate does not cover the host of the public URL, so clients reject it: set `url` in [server] to a covered name, or delete a self-signed certificate and its key to regenerate them"
        );
    }
}

/// Whether the certificate is valid for the host of `url`. Returns `None` if either cannot be parsed.
pub(crate) fn covers(certificate: &Certificate, url: &str) -> Option<bool> {
    let own = CertificateDer::from_pem_file(certificate.file()).ok()?;
    let parsed = ParsedCertificate::try_from(&own).ok()?;
    let name = ServerName::try_from(url_host(url)?).ok()?;
    Some(verify_server_name(&parsed, &name).is_ok())
}

/// Reloads changed files and warns daily before expiry.
async fn watch_certificate(certificate: Arc<Certificate>) {
    let mut ticks = tokio::time::interval(CERTIFICATE_POLL);
    let mut warned: Option<tokio::time::Instant> = None;
    loop {
        ticks.tick().await;
        match tokio::task::block_in_place(|| certificate.renew()) {
            Ok(None) => {}
            Ok(Some(Identity { fingerprint, .. })) => {
                warned = None;
                tracing::info!(certificate = %certificate.file().display(), fingerprint, "reloaded the certificate");
            }
            Err(error) => tracing::error!("cannot reload the certificate: {error}"),
        }

        let now_s = u64::try_from(wall().0 / 1_000).unwrap_or_default();
        let Some(left) = certificate.identity().left(now_s).filter(|left| *left < WARNED_BEFORE) else { continue };
        if warned.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            warned = Some(tokio::time::Instant::now());
            warn_of_expiry(&certificate, left);
        }
    }
}

fn warn_of_expiry(certificate: &Certificate, left: Duration) {
    let file = certificate.file().display();
    if left.is_zero() {
        tracing::error!(certificate = %file, "the certificate has expired: clients refuse it; replace its files (no restart needed)");
    } else {
        let days = left.as_secs() / (24 * 3_600);
        tracing::warn!(certificate = %file, days, "the certificate expires soon: replace its files (no restart needed)");
    }
}

/// Sets up TLS for the API. A new self-signed certificate covers every name of this server that the settings reveal.
fn tls(config: &Config) -> Result<Option<ServerTls>, TlsError> {
    let Some(tls) = &config.tls else { return Ok(None) };
    let mut names = vec![config::host_name(), config.listen.host().to_owned()];
    names.extend(config.url.as_deref().and_then(url_host));
    let advertised = config.cluster.iter().flat_map(|cluster| &cluster.advertise_addr);
    names.extend(advertised.map(|endpoint| endpoint.host().host().to_owned()));

    let tls = tls::server_tls(tls, &config.data_dir, &names)?;
    let Identity { fingerprint, .. } = tls.certificate.identity();
    tracing::info!(certificate = %tls.certificate.file().display(), fingerprint, "TLS");
    Ok(Some(tls))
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
    Ok(Dialer::new(&trust)?.with_proxies_of_environment())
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

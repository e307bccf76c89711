//! The server process: data folder, secrets, runtime and signals.

mod limits;
pub(crate) mod preflight;
pub(crate) mod record;
mod systemd;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use knot_domain::accounts::Accounts;
use knot_engine::{Seed, Wall};
use knot_node::handle::{Handle, follow_admin_token};
use knot_node::net::OsNetwork;
use knot_node::storage::{self, DeferredStart, Folder, JournaledStorage, SecretError, Storage as _, StorageError};
use knot_node::tls::{self, Certificate, Identity, ServerTls, TlsError, WARNED_BEFORE};
use knot_node::websocket::Dialer;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use self::record::ServerRecord;
#[expect(deprecated, reason = "keeps a released name at its path")]
pub use crate::compat::{start, start_loaded};
use crate::config::{Config, ConfigError, HostPort, Settings};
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
    /// Holds the path of the mark.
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
            outcome = run_and_salvage(settings, reload, hang_up, shutdown) => outcome,
        }
    });
    // Do not wait for a slow open. The next start recovers as after a crash.
    runtime.shutdown_background();
    outcome
}

fn stop_signals() -> io::Result<(watch::Receiver<bool>, JoinSet<()>)> {
    let (stop, shutdown) = watch::channel(false);
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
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

/// Restarts the server on damage, since opening the data salvages it.
async fn run_and_salvage(
    mut settings: Settings,
    reload: impl Fn() -> Result<Settings, ConfigError> + Send + 'static,
    mut hang_up: Signal,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, StartError> {
    let folder = Arc::new(Folder::claim(&settings.config.data_dir)?);
    refuse_retired(folder.path())?;
    // Tracks reloaded keys, so that a restart does not revert them.
    let reloads = Arc::new(Mutex::new((reload, None)));
    let mut salvages = 0;
    loop {
        let shared = reloads.clone();
        let reload = move || {
            let (reload, keys) = &mut *shared.lock().unwrap_or_else(PoisonError::into_inner);
            let wanted = reload()?;
            *keys = wanted.config.cluster.as_ref().map(|cluster| cluster.keys.clone()).or(keys.take());
            Ok(wanted)
        };
        match Box::pin(open_and_run(&folder, settings.clone(), reload, hang_up, shutdown.clone())).await {
            Err(StartError::Run(RunError::Storage(StorageError::Corrupt(why)))) if salvages < SALVAGES_MAX => {
                tracing::warn!("the stored data is damaged ({why}): restarting to salvage it");
            }
            outcome => return outcome,
        }
        salvages += 1;
        hang_up = signal(SignalKind::hangup())?;
        let keys = reloads.lock().unwrap_or_else(PoisonError::into_inner).1.take();
        if let (Some(cluster), Some(keys)) = (&mut settings.config.cluster, keys) {
            cluster.keys = keys;
        }
    }
}

/// Compose and Kubernetes restart a process even after a clean exit. Without this check, it would join again.
pub(crate) fn refuse_retired(data_dir: &Path) -> Result<(), StartError> {
    let mark = data_dir.join(storage::RETIRED_NAME);
    if mark.exists() { Err(StartError::Retired(mark)) } else { Ok(()) }
}

async fn open_and_run(
    folder: &Arc<Folder>,
    mut settings: Settings,
    reload: impl Fn() -> Result<Settings, ConfigError> + Send + 'static,
    hang_up: Signal,
    mut shutdown: watch::Receiver<bool>,
) -> Result<Stop, StartError> {
    let config = &settings.config;
    // Fail early: opening the data can be slow.
    if folder.has_key() {
        storage::node_key(folder.path())?;
    }
    let token = storage::admin_token(folder.path())?.into();
    storage::report_readers(folder.path());
    let (tls, dialer) = (tls(config)?, dialer(config)?);
    tokio::select! {
        biased;
        // DNS can be slow.
        _ = shutdown.wait_for(|stop| *stop) => return Ok(Stop::Asked),
        checked = check_addresses(&OsNetwork, config) => checked?,
    }
    let Some(storage) = open(folder, config.cluster.is_some(), &mut shutdown).await? else { return Ok(Stop::Asked) };
    let (reload_sender, reload_requests) = mpsc::channel(1);
    let outcome = async {
        let node_key = storage::node_key(folder.path())?;
        if let Some(why) = record::role_conflict(&settings.config, &*storage)? {
            return Err(StartError::WrongRole(why));
        }
        let node = node_key.node_id().to_string();
        let record = ServerRecord::settle(&mut settings.config, settings.host_defaults, &node, &*storage)?;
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
        let settled = record.clone();
        let reload = move || {
            let mut wanted = reload()?;
            settled.apply(&mut wanted.config, wanted.host_defaults);
            Ok(wanted)
        };
        run_until_stopped(settings, record, reload, hang_up, reload_requests, platform, shutdown).await
    }
    .await;
    // After a panic, the next start recovers as after a crash.
    if outcome.as_ref().is_err_and(|error| !matches!(error, StartError::Run(RunError::Panicked(_))))
        && let Err(error) = storage.close()
    {
        tracing::debug!(%error, "the data is not closed: the next start checks all of it");
    }
    outcome
}

/// `None` if interrupted by shutdown.
async fn open(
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
    mut record: ServerRecord,
    reload: impl Fn() -> Result<Settings, ConfigError> + Send + 'static,
    mut hang_up: Signal,
    mut reload_requests: mpsc::Receiver<oneshot::Sender<Result<Reloaded, String>>>,
    platform: Platform<OsNetwork>,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, StartError> {
    let (ready, is_ready) = oneshot::channel();
    let config = &settings.config;
    let token_file = config.data_dir.join(storage::ADMIN_TOKEN_FILE);
    let zone = config.zone.clone();
    let is_clustered = config.cluster.is_some();
    let mut current = settings.clone();
    let (storage, shown) = (platform.storage.clone(), platform.tls.as_ref().map(|tls| tls.certificate.clone()));
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let Ok(Running { handle, accounts, url, advertised, .. }) = is_ready.await else { return };
        let cluster: Vec<_> = advertised.iter().map(ToString::to_string).collect();
        let cluster = Some(cluster.join(", ")).filter(|addresses| !addresses.is_empty());
        let token = token_file.display().to_string();
        tracing::info!(%url, zone, cluster, token, "serving");
        systemd::notify(&format!("READY=1\nSTATUS=serving {url}"));
        if let Some(certificate) = shown {
            warn_on_name_mismatch(&certificate, &url);
        }
        tokio::task::block_in_place(|| record.keep_cluster(&*storage, &current.config.data_dir));
        drop(storage);
        record.report_unreachable(&handle).await;
        let admin_token = follow_admin_token(handle.clone(), current.config.data_dir.clone());
        let reloads = async move {
            loop {
                let answer = tokio::select! {
                    Some(()) = hang_up.recv() => None,
                    Some(answer) = reload_requests.recv() => Some(answer),
                    else => return,
                };
                let outcome = match tokio::task::block_in_place(&reload) {
                    Ok(wanted) => Ok(apply_reload(&handle, &mut current, &wanted).await),
                    Err(error) => {
                        tracing::error!("cannot reload the configuration: {error}");
                        Err(error.to_string())
                    }
                };
                answer.map(|answer| answer.send(outcome));
            }
        };
        tokio::join!(offer_setup(accounts, url, is_clustered), admin_token, reloads);
    });
    if let Some(tls) = &platform.tls {
        tasks.spawn(watch_certificate(tls.certificate.clone()));
    }
    tokio::select! {
        biased;
        error = first_panic(&mut tasks) => Err(error.into()),
        outcome = run_server(settings, platform, ready, shutdown) => Ok(outcome?),
    }
}

/// Prints the secret setup link to stdout, apart from the log. systemd and container runtimes collect both.
async fn offer_setup(accounts: Arc<Accounts>, url: String, is_clustered: bool) {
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

/// A self-signed certificate covers the first start's address, which changes in containers.
fn warn_on_name_mismatch(certificate: &Certificate, url: &str) {
    if covers(certificate, url) == Some(false) {
        tracing::warn!(
            url,
            certificate = %certificate.file().display(),
            "the certificate does not cover the host of the public URL, so clients reject it: set `url` in [server] to a covered name, or delete a self-signed certificate and its key to regenerate them"
        );
    }
}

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
            let (file, days) = (certificate.file().display(), left.as_secs() / (24 * 3_600));
            if left.is_zero() {
                tracing::error!(certificate = %file, "the certificate has expired: clients refuse it; replace its files (no restart needed)");
            } else {
                tracing::warn!(certificate = %file, days, "the certificate expires soon: replace its files (no restart needed)");
            }
        }
    }
}

async fn apply_reload(handle: &Handle, current: &mut Settings, wanted: &Settings) -> Reloaded {
    let keys = |config: &Config| config.cluster.as_ref().map(|cluster| cluster.keys.clone());
    if let (Some(old), Some(new)) = (keys(&current.config), keys(&wanted.config))
        && let Some(cluster) = &mut current.config.cluster
        && old != new
    {
        let ids: Vec<_> = new.iter().map(|key| key.id().to_string()).collect();
        cluster.keys = new.clone();
        if handle.set_keys(new).await.is_ok() {
            tracing::info!(keys = ids.join(", "), "reloaded the cluster keys, primary first");
        }
    }
    if current.has_same_values(wanted) {
        tracing::info!("reloaded the configuration");
        Reloaded::Whole
    } else {
        tracing::warn!("settings have changed that need a restart: only cluster keys can be reloaded");
        Reloaded::Keys
    }
}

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

pub(crate) fn wall() -> Wall {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Wall(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}

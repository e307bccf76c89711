//! One certificate for the cluster.
//!
//! Servers publish their certificate files, and the coordinator issues a certificate if there are none. Every server
//! ranks the stored certificates alike, so two coordinators do no harm.

mod vault;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::membership::Status;
use knot_node::endpoint::Endpoint;
use knot_node::handle::{Handle, ServerEngine, Stopped};
use knot_node::net::BoxedFuture;
use knot_node::tls::{Authority, Bundle, Certificate, TlsConfig, TlsError};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use self::vault::Vault;
use crate::accounts::AccountError;
use crate::clock::Clock;
use crate::coordinator::{Run, Task};

const DAY_S: u64 = 24 * 3_600;
const LIFETIME: Duration = Duration::from_secs(90 * DAY_S);
const RENEW_BEFORE_S: u64 = 30 * DAY_S;
/// For clients with slow clocks.
const BACKDATE_S: u64 = 3_600;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Each check of expiring files records a failure.
const FILES_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps this server on the cluster's shared certificate. Run [`SharedCertificate::follow`] on every server, and offer
/// the value as a [`Task`] so that a coordinator renews the certificate.
pub struct SharedCertificate {
    handle: Handle,
    clock: Arc<Clock>,
    config: TlsConfig,
    data_dir: PathBuf,
    served: Arc<Certificate>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    vault: Vault,
    stored: Vec<Candidate>,
    /// Outlives the keys that it was sealed with.
    current: Option<Candidate>,
}

#[derive(Clone)]
struct Candidate {
    bundle: Bundle,
    from_s: u64,
    until_s: u64,
}

#[derive(Debug, thiserror::Error)]
enum CertificateError {
    #[error(transparent)]
    Records(#[from] AccountError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{0}: replace cert_file and key_file")]
    Expiring(String),
}

impl SharedCertificate {
    pub(crate) fn from_parts(
        handle: Handle,
        clock: Arc<Clock>,
        config: TlsConfig,
        data_dir: PathBuf,
        served: Arc<Certificate>,
    ) -> Self {
        Self { handle, clock, config, data_dir, served, state: Mutex::default() }
    }

    /// Publishes, reseals and installs the certificate. Runs on every server.
    pub async fn follow(self: Arc<Self>) {
        let mut logged = None;
        while self.handle.is_running() {
            let error = self.refresh(&mut *self.state.lock().await).await.err().map(|error| error.to_string());
            if error.is_some() && error != logged {
                tracing::warn!(error, "cannot update the shared certificate; will retry");
            }
            logged = error;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn refresh(&self, state: &mut State) -> Result<(), CertificateError> {
        let handle = &self.handle;
        let vault = handle.query(|engine, _| Vault::of(engine)).await?;
        if vault != state.vault {
            state.stored = vault.bundles(handle).await?.into_iter().filter_map(Candidate::new).collect();
            state.vault = vault;
        }
        let own = match self.config.clone() {
            TlsConfig::SelfSigned => None,
            TlsConfig::Files { cert, key } => {
                // The file watcher reports unreadable files.
                spawn_blocking(move || Candidate::new(Bundle::read(&cert, &key).ok()?)).await.map_err(|_| Stopped)?
            }
        };
        if own.is_some() || self.config == TlsConfig::SelfSigned {
            state.vault.withdraw(handle, own.as_ref().map(|own| &own.bundle)).await?;
        }
        // Files count only while their records exist.
        let remembered = state.current.iter().filter(|current| current.bundle.authority.is_some());
        let (now_s, candidates) = (self.now_s(), state.stored.iter().chain(remembered).chain(&own));
        state.current = candidates.max_by_key(|candidate| candidate.rank(now_s)).cloned();
        let Some(Candidate { bundle, .. }) = state.current.clone() else { return Ok(()) };
        state.vault.store(handle, &bundle, own.is_some_and(|own| own.bundle.chain == bundle.chain)).await?;
        if let Some(fallback) = state.self_signed().filter(|_| bundle.authority.is_none()) {
            state.vault.store(handle, &fallback.bundle, false).await?;
        }
        if self.config == TlsConfig::SelfSigned {
            let (data_dir, served) = (self.data_dir.clone(), self.served.clone());
            let install = move || if bundle.install(&data_dir)? { served.renew() } else { Ok(None) };
            if let Some(identity) = spawn_blocking(install).await.map_err(|_| Stopped)?? {
                tracing::info!(fingerprint = identity.fingerprint, "installed the shared certificate");
            }
        }
        Ok(())
    }

    /// Describes the certificate in use.
    async fn renew(&self) -> Result<String, CertificateError> {
        let (handle, state) = (&self.handle, &mut *self.state.lock().await);
        self.refresh(state).await?;
        let (names, now_s) = (handle.query(|engine, _| names(engine)).await?, self.now_s());
        let valid = state.current.as_ref().filter(|current| current.is_valid(now_s));
        if let Some(current) = valid.filter(|current| !current.is_due(&names, now_s)) {
            for old in state.stored.iter().filter(|old| old.bundle.chain != current.bundle.chain) {
                // Clients still trust the authority when the files are withdrawn.
                let is_fallback = old.bundle.authority.is_some() && current.bundle.authority.is_none();
                // A server with a faster clock may already use it.
                if old.from_s + BACKDATE_S <= now_s && !is_fallback {
                    state.vault.delete(handle, &old.bundle).await?;
                }
            }
            let text = current.describe(&names, now_s);
            return if current.expires_soon(now_s) { Err(CertificateError::Expiring(text)) } else { Ok(text) };
        }
        let authority = state.self_signed().and_then(|found| found.bundle.authority.clone());
        let authority = authority.map_or_else(|| Authority::generate(now_s), Ok)?;
        let from_s = now_s.saturating_sub(BACKDATE_S).max(valid.map_or(0, |current| current.from_s + 1));
        let bundle = authority.issue(&names, from_s, LIFETIME)?;
        state.vault.store(handle, &bundle, false).await?;
        Ok(Candidate { bundle, from_s, until_s: from_s + LIFETIME.as_secs() }.describe(&names, now_s))
    }

    fn now_s(&self) -> u64 {
        u64::try_from(self.clock.now() / 1_000).unwrap_or_default()
    }
}

impl Task for SharedCertificate {
    fn name(&self) -> &'static str {
        "certificate"
    }

    fn interval(&self) -> Duration {
        let is_from_files = |current: &Candidate| current.bundle.authority.is_none();
        let has_files = self.state.try_lock().is_ok_and(|state| state.current.as_ref().is_some_and(is_from_files));
        if has_files { FILES_INTERVAL } else { POLL_INTERVAL }
    }

    fn run(&self, last: Option<Run>) -> BoxedFuture<'_, Result<Option<String>, String>> {
        Box::pin(async move {
            let outcome = self.renew().await.map_err(|error| error.to_string())?;
            Ok(last.is_none_or(|last| last.outcome != outcome).then_some(outcome))
        })
    }
}

impl State {
    /// The certificate in use, or else the latest one of the oldest authority.
    fn self_signed(&self) -> Option<&Candidate> {
        let has_authority = |candidate: &&Candidate| candidate.bundle.authority.is_some();
        let stored = self.stored.iter().filter(has_authority);
        let fallback = stored.max_by_key(|candidate| (Reverse(&candidate.bundle.authority), candidate.from_s));
        self.current.as_ref().filter(has_authority).or(fallback)
    }
}

impl Candidate {
    fn new(bundle: Bundle) -> Option<Self> {
        bundle.validity_s().map(|(from_s, until_s)| Self { bundle, from_s, until_s })
    }

    fn is_valid(&self, now_s: u64) -> bool {
        (self.from_s..=self.until_s).contains(&now_s)
    }

    fn expires_soon(&self, now_s: u64) -> bool {
        self.until_s <= now_s + RENEW_BEFORE_S
    }

    fn is_due(&self, names: &[String], now_s: u64) -> bool {
        self.bundle.authority.is_some() && (self.expires_soon(now_s) || !self.bundle.uncovered(names).is_empty())
    }

    /// Prefers valid certificates, then files, then the oldest authority, then the latest issue.
    fn rank(&self, now_s: u64) -> impl Ord {
        (self.is_valid(now_s), Reverse(&self.bundle.authority), self.from_s, self.until_s, &self.bundle.chain)
    }

    fn describe(&self, names: &[String], now_s: u64) -> String {
        let days = self.until_s.saturating_sub(now_s) / DAY_S;
        if self.bundle.authority.is_some() {
            return format!("the self-signed certificate for {} names expires in {days} days", names.len());
        }
        format!("the certificate from files expires in {days} days")
    }
}

/// Loopback, and each member's name, URL host and advertised hosts.
fn names(engine: &ServerEngine) -> Vec<String> {
    let mut names = BTreeSet::from(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    for member in engine.members().filter(|member| member.is_expected() || member.status == Status::Alive) {
        let url = member.record.url.parse::<hyper::Uri>().unwrap_or_default();
        let endpoints: Vec<Endpoint> = member.record.addresses.iter().filter_map(|it| it.0.parse().ok()).collect();
        let advertised = endpoints.iter().map(|endpoint| endpoint.host().host());
        let own = url.host().into_iter().chain([member.record.name.as_str()]).chain(advertised);
        names.extend(own.map(|name| name.trim_matches(['[', ']', '.']).to_ascii_lowercase()));
    }
    names.into_iter().collect()
}

impl fmt::Debug for SharedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedCertificate").field("served", &self.served).finish_non_exhaustive()
    }
}

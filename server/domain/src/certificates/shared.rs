//! One certificate for the cluster.
//!
//! Servers publish their certificate files, and the coordinator issues a certificate if there are none. Every server
//! ranks the stored certificates alike, so two coordinators do no harm.
//!
//! A bundle comes either from an operator's *files*, or from a self-signed *authority*. While files are in use, the
//! cluster keeps a self-signed bundle as a *fallback*.
//!
//! Clients trust the authority, so two rules protect it:
//!
//! 1. A server is ready only while it presents the cluster's certificate. One server creates the authority, and only
//!    after it has met its cluster.
//! 2. A server that presents the certificate of an authority creates no other. If the cluster gets another one anyway,
//!    each server that changes over reports that as a problem.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use knot_engine::documents::Scope;
use knot_engine::membership::Status;
use knot_node::handle::{Handle, ServerEngine, Stopped};
use knot_node::net::BoxedFuture;
use knot_node::tls::{
    Authority, Bundle, CERT_FILE, Certificate, Condition, IssuedBy, KEY_FILE, Problem, Supplier, TlsConfig,
};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::candidate::{BACKDATE_S, Candidate, DAY_S};
use super::known::KnownCertificates;
use super::names::{names, url_host};
use super::report::{RefreshLog, if_changed};
use super::vault::{Prefixes, Source, Vault};
use super::{CertificateError, unix_seconds};
use crate::clock::Clock;
use crate::coordinator::{Run, Task};

const PREFIX: &str = "certificate.";
const LIFETIME: Duration = Duration::from_secs(90 * DAY_S);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A server looks more often while its readiness waits for the certificate.
const AWAITING_INTERVAL: Duration = Duration::from_millis(200);
/// A server that is not ready waits this long for the coordinator to renew the certificate.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(30);
const AWAITED: &str = "the server is waiting for the cluster's shared certificate";
/// The coordinator checks files less often, because each check of expiring files records a failure.
const FILES_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps this server on the cluster's shared certificate. Run [`SharedCertificate::follow`] on every server, and offer
/// the value as a [`Task`] so that a coordinator renews the certificate.
pub struct SharedCertificate {
    handle: Handle,
    clock: Arc<Clock>,
    config: TlsConfig,
    data_dir: PathBuf,
    served: Arc<Certificate>,
    /// The names to cover beside those of the members.
    further_names: Vec<String>,
    /// Whether this server has files, or a certificate of the cluster's authority.
    is_trusted: AtomicBool,
    known: Mutex<KnownCertificates>,
}

impl SharedCertificate {
    pub(crate) fn from_parts(
        handle: Handle,
        clock: Arc<Clock>,
        config: TlsConfig,
        data_dir: PathBuf,
        served: Arc<Certificate>,
    ) -> Self {
        if config == TlsConfig::SelfSigned {
            served.report(Supplier::Cluster, Condition { awaited: Some(AWAITED), problem: None });
        }

        let installed = Bundle::read(&data_dir.join(CERT_FILE), &data_dir.join(KEY_FILE));
        let is_trusted = config != TlsConfig::SelfSigned
            || installed.is_ok_and(|bundle| matches!(bundle.issued_by(), IssuedBy::Cluster(_)));
        Self {
            handle,
            clock,
            config,
            data_dir,
            served,
            further_names: Vec::new(),
            is_trusted: is_trusted.into(),
            known: Mutex::default(),
        }
    }

    /// Makes the certificates that this server issues cover these names too.
    #[must_use]
    pub fn with_names(self, further_names: Vec<String>) -> Self {
        Self { further_names, ..self }
    }

    /// Publishes, reseals and installs the certificate. Runs on every server.
    pub async fn follow(self: Arc<Self>) {
        let mut log = RefreshLog::new("the shared certificate");
        let mut awaited_since = Instant::now();
        while self.handle.is_running() {
            let mut known = self.known.lock().await;
            log.record(&self.refresh(&mut known).await);

            let Ok(condition) = self.condition(&known).await else { return };
            let has_authority = known.has_synced && known.self_signed().is_some();
            drop(known);
            let is_awaited = condition.awaited.is_some();
            self.served.report(Supplier::Cluster, condition);

            if !is_awaited || !has_authority {
                awaited_since = Instant::now();
            } else if awaited_since.elapsed() >= COORDINATOR_TIMEOUT {
                // The coordinator's disk may be full. A second certificate of the same authority does no harm.
                if let Err(error) = self.renew().await {
                    tracing::warn!(%error, "cannot renew the shared certificate in the coordinator's place");
                }
                awaited_since = Instant::now();
            }
            tokio::time::sleep(if is_awaited { AWAITING_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    async fn condition(&self, known: &KnownCertificates) -> Result<Condition, Stopped> {
        if self.config != TlsConfig::SelfSigned {
            return Ok(Condition::default());
        }

        let own_host = self.handle.query(|engine, _| url_host(&engine.me().record.url)).await?;
        let is_lasting = known.is_lasting(own_host, self.now_s());
        let problem = known.is_authority_replaced.then(|| Problem {
            message: "the cluster has another authority, so clients with an earlier cert.pem refuse it".to_owned(),
            remedy: "give the clients the new cert.pem; a restart of this server then clears the problem",
        });
        Ok(Condition { awaited: if known.has_synced && is_lasting { None } else { Some(AWAITED) }, problem })
    }

    /// Chooses the best certificate, stores it under every cluster key, and installs it.
    async fn refresh(&self, known: &mut KnownCertificates) -> Result<(), CertificateError> {
        let handle = &self.handle;
        if self.config == TlsConfig::SelfSigned && known.installed.is_none() {
            known.installed = read_files(self.data_dir.join(CERT_FILE), self.data_dir.join(KEY_FILE)).await?;
        }

        let query = |engine: &ServerEngine, now| {
            let prefixes = Prefixes { listed: PREFIX, own: PREFIX.to_owned() };
            (Vault::from_engine(engine, prefixes, || None, now), engine.first_sync(now))
        };
        let (vault, first_sync) = handle.query(query).await?;
        known.has_synced = first_sync.is_some();
        if vault != known.vault {
            known.stored = vault.bundles(handle).await?.into_iter().filter_map(Candidate::new).collect();
            known.vault = vault;
        }

        // Withdraw the files that the operator has replaced or no longer configures. Files that are unreadable, or
        // not valid yet, replace nothing.
        let own = self.read_own_files().await?;
        if own.as_ref().is_some_and(|own| own.is_valid(self.now_s())) || self.config == TlsConfig::SelfSigned {
            known.vault.withdraw(handle, own.as_ref().map(|own| &own.bundle)).await?;
        }

        known.current = known.best(own.as_ref(), self.now_s());
        let Some(current) = known.current.clone() else { return Ok(()) };
        let bundle = &current.bundle;

        let is_own = own.is_some_and(|own| own.bundle.chain == bundle.chain);
        let source = if is_own { Source::OwnFiles } else { Source::Cluster };
        known.vault.store(handle, bundle, source).await?;
        if bundle.authority.is_none()
            && let Some(fallback) = known.self_signed()
        {
            known.vault.store(handle, &fallback.bundle, Source::Cluster).await?;
        }

        if self.config == TlsConfig::SelfSigned {
            self.install(bundle.clone()).await?;
            self.is_trusted.fetch_or(current.is_self_signed(), Ordering::Relaxed);
            known.on_installed(current);
        }
        Ok(())
    }

    /// Returns `None` if this server has no files, or cannot read them. The file watcher reports unreadable files.
    async fn read_own_files(&self) -> Result<Option<Candidate>, Stopped> {
        let TlsConfig::Files { cert, key } = self.config.clone() else { return Ok(None) };
        read_files(cert, key).await
    }

    /// Writes the bundle into the data folder, and starts serving it if it is new.
    async fn install(&self, bundle: Bundle) -> Result<(), CertificateError> {
        let data_dir = self.data_dir.clone();
        let served = self.served.clone();
        let installing = spawn_blocking(move || {
            let has_changed = bundle.install(&data_dir)?;
            if has_changed { served.renew() } else { Ok(None) }
        });

        if let Some(identity) = installing.await.map_err(|_| Stopped)?? {
            tracing::info!(fingerprint = identity.fingerprint, "installed the shared certificate");
        }
        Ok(())
    }

    /// Issues a certificate if one is due. Returns a description of the certificate in use.
    async fn renew(&self) -> Result<String, CertificateError> {
        let known = &mut *self.known.lock().await;
        self.refresh(known).await?;
        let mut names = self.handle.query(|engine, _| names(engine)).await?;
        names.extend(self.further_names.iter().cloned());
        let names: Vec<String> = names.into_iter().collect();
        let now_s = self.now_s();

        let valid = known.current.as_ref().filter(|current| current.is_valid(now_s));
        if let Some(current) = valid
            && !current.needs_renewal(&names, now_s)
        {
            for old in &known.stored {
                if old.is_superseded_by(current, now_s) {
                    known.vault.delete(&self.handle, &old.bundle).await?;
                }
            }
            let text = current.describe(&names, now_s);
            return if current.expires_soon(now_s) { Err(CertificateError::Expiring(text)) } else { Ok(text) };
        }

        // Keep the authority, so that clients need to trust it only once.
        let authority = match known.self_signed().and_then(|found| found.bundle.authority.clone()) {
            Some(authority) => authority,
            None => match self.first_authority(known, now_s).await? {
                Some(authority) => authority,
                None => return Ok("no certificate yet, because this server has not synced with its cluster".to_owned()),
            },
        };
        // The new certificate must start after the current one in order to outrank it.
        let after_current_s = valid.map_or(0, |current| current.from_s + 1);
        let from_s = now_s.saturating_sub(BACKDATE_S).max(after_current_s);

        let bundle = authority.issue(&names, from_s, LIFETIME)?;
        known.vault.store(&self.handle, &bundle, Source::Cluster).await?;
        Ok(Candidate { bundle, from_s, until_s: from_s + LIFETIME.as_secs() }.describe(&names, now_s))
    }

    /// Creates an authority. Returns `None` while the cluster may have one that has not reached this server.
    async fn first_authority(
        &self,
        known: &KnownCertificates,
        now_s: u64,
    ) -> Result<Option<Authority>, CertificateError> {
        let issuer = known.installed.as_ref().map(|installed| installed.bundle.issued_by());
        let has_unreadable = !known.vault.is_empty() && known.stored.is_empty();
        if has_unreadable && matches!(issuer, Some(IssuedBy::Cluster(_))) {
            return Err(CertificateError::Locked);
        }

        let completeness = self.handle.completeness(Scope::Global).await?;
        if !completeness.has_met_cluster() || completeness.is_behind() {
            return Ok(None);
        }

        if has_unreadable {
            // A live server that still has the certificate would coordinate in this one's place.
            if let Some(absent) = self.handle.query(|engine, _| absent_member(engine)).await? {
                return Err(CertificateError::TrustedElsewhere(absent));
            }
            tracing::warn!(
                "no cluster key opens the stored authority: clients must trust the new one that replaces it"
            );
        }
        Ok(Some(Authority::generate(now_s)?))
    }

    fn now_s(&self) -> u64 {
        unix_seconds(&self.clock)
    }
}

impl Task for SharedCertificate {
    fn name(&self) -> &'static str {
        "certificate"
    }

    fn is_essential(&self) -> bool {
        true
    }

    /// A new server cannot tell that clients trust its peers' certificate, and would create another authority.
    fn is_preferred(&self) -> bool {
        self.is_trusted.load(Ordering::Relaxed)
    }

    fn interval(&self) -> Duration {
        let Ok(known) = self.known.try_lock() else { return POLL_INTERVAL };
        let uses_files = known.current.as_ref().is_some_and(|current| !current.is_self_signed());
        if uses_files { FILES_INTERVAL } else { POLL_INTERVAL }
    }

    fn run(&self, last: Option<Run>) -> BoxedFuture<'_, Result<Option<String>, String>> {
        Box::pin(async move {
            let outcome = self.renew().await.map_err(|error| error.to_string())?;
            Ok(if_changed(outcome, last.as_ref()))
        })
    }
}

/// The name of a member that is not alive, and may return.
fn absent_member(engine: &ServerEngine) -> Option<String> {
    let absent = engine.members().find(|member| member.is_expected() && member.status != Status::Alive);
    absent.map(|member| member.record.name.clone())
}

/// Returns `None` if the files are unreadable, or do not match.
async fn read_files(cert: PathBuf, key: PathBuf) -> Result<Option<Candidate>, Stopped> {
    spawn_blocking(move || Candidate::new(Bundle::read(&cert, &key).ok()?)).await.map_err(|_| Stopped)
}

impl fmt::Debug for SharedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedCertificate").field("served", &self.served).finish_non_exhaustive()
    }
}

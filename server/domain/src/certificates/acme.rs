//! A certificate from an ACME authority, such as Let's Encrypt, for the cluster's public names.
//!
//! 1. The coordinator places an [order], and publishes the digests of its challenges in one record.
//! 2. Every server answers those challenges, so the authority may reach any of them.
//! 3. The coordinator stores the certificate, encrypted like the shared one, and every server presents it.
//!
//! No other step leaves state behind. If the coordinator fails during an order, the next one places its own.
//!
//! A certificate is deleted only while a later one is stored, so a failed renewal keeps the old one.

mod order;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use data_encoding::HEXLOWER;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditRequest, Summary, Wall};
use knot_fetch::Transport;
use knot_formats::timestamp::rfc3339;
use knot_node::handle::{Handle, ServerEngine, Submission};
use knot_node::net::BoxedFuture;
use knot_node::tls::{Bundle, Certificate, Condition, Problem, Supplier};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::sleep;

use self::order::{AcmeClient, Challenges, OrderError};
use super::candidate::Candidate;
use super::report::{RefreshLog, if_changed};
use super::vault::{Prefixes, Source, Vault, read_if_intact};
use super::{CertificateError, unix_seconds};
use crate::accounts::{AccountError, SEALED};
use crate::clock::Clock;
use crate::coordinator::offer::live_members;
use crate::coordinator::{Run, Task};

/// Begins the keys of the certificates of all authorities.
const PREFIX: &str = "acme-";
/// The key of the record with the challenges of the latest order: for each name, a digest in hexadecimal.
const CHALLENGES: &str = "challenges";
/// An authority certifies no more names at once.
const NAMES_MAX: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the coordinator waits until all live servers have stored the challenges.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Authorities limit failed orders, so the pause doubles from the first of these to the second.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(10);
const RETRY_INTERVAL_MAX: Duration = Duration::from_mins(15);
const AWAITED: &str = "the server is fetching the cluster's certificate from its peers";

/// What to order, and where.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AcmeSettings {
    /// The URL of the authority's directory.
    pub directory: String,
    /// The host names to certify, in lower case.
    pub names: Vec<String>,
    /// The address at which the authority can reach the operator.
    pub email: Option<String>,
}

/// Run [`AcmeCertificate::follow`] on every server, and offer the value as a [`Task`].
pub struct AcmeCertificate {
    handle: Handle,
    clock: Arc<Clock>,
    served: Arc<Certificate>,
    names: Vec<String>,
    /// Begins the keys of this authority's certificates.
    prefix: String,
    client: AcmeClient,
    known: Mutex<KnownRecords>,
    /// The failed runs in a row.
    failures: AtomicU32,
}

/// What this server found at its last refresh.
#[derive(Default)]
struct KnownRecords {
    vault: Vault,
    /// The bundles in `vault` that this server can decrypt, the best last.
    stored: Vec<Issued>,
    /// The certificate in use. This copy outlives the cluster keys that it was sealed with.
    current: Option<Issued>,
    /// A new certificate that could not be stored yet. Authorities limit how often they issue the same one.
    unstored: Option<Bundle>,
    challenges: Option<Summary>,
}

#[derive(Clone)]
struct Issued {
    certificate: Candidate,
    /// Whether it is from the configured authority. That of an earlier one serves until an order has succeeded.
    is_wanted: bool,
    /// Whether it has all names that this server is configured with. While those change, its peers have others.
    has_names: bool,
}

#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Local(#[from] CertificateError),
    #[error(transparent)]
    Order(#[from] OrderError),
    #[error("the new certificate is unusable, or due for renewal already: check this server's clock")]
    Unusable,
    #[error("this server has no key with which to store a certificate: see its log about vouchers.key")]
    NoSecret,
}

impl AcmeCertificate {
    pub(crate) fn from_parts(
        handle: Handle,
        clock: Arc<Clock>,
        served: Arc<Certificate>,
        settings: &AcmeSettings,
        transport: Transport,
    ) -> Self {
        served.report(Supplier::Acme, Condition { awaited: Some(AWAITED), problem: None });
        Self {
            handle,
            clock,
            served,
            names: settings.names.clone(),
            prefix: format!("{PREFIX}{:.16}.", blake3::hash(settings.directory.as_bytes()).to_hex().as_str()),
            client: AcmeClient::new(settings, transport),
            known: Mutex::default(),
            failures: AtomicU32::new(0),
        }
    }

    /// Presents the certificate that this server has stored. Call it before the server accepts connections.
    pub async fn load(&self) {
        // `follow` repeats this, and logs the error.
        let _ = self.refresh().await;
    }

    /// Presents the latest certificate, and answers challenges. Runs on every server.
    pub async fn follow(self: Arc<Self>) {
        let mut log = RefreshLog::new("the certificate from ACME");
        while let Ok(completeness) = self.handle.completeness(Scope::Global).await {
            let refreshed = self.refresh().await;
            log.record(&refreshed);

            // Readiness cannot wait for an order, because a load balancer sends its challenge only to a ready server.
            let has_looked = refreshed.is_ok() && completeness.has_met_cluster();
            let condition = self.known.lock().await.condition(has_looked, unix_seconds(&self.clock));
            self.served.report(Supplier::Acme, condition);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Applies the records that have changed. Returns the certificate in use.
    async fn refresh(&self) -> Result<Option<Issued>, CertificateError> {
        let known = &mut *self.known.lock().await;
        let prefixes = Prefixes { listed: PREFIX, own: self.prefix.clone() };
        let served = self.served.clone();
        let query = move |engine: &ServerEngine, now| {
            (Vault::from_engine(engine, prefixes, || served.local_secret(), now), engine.summary(&challenges_id()))
        };
        let (vault, challenges) = self.handle.query(query).await?;

        if challenges != known.challenges {
            self.served.answer_challenges(&self.read_challenges().await?)?;
            known.challenges = challenges;
        }
        if vault != known.vault {
            known.stored = self.decrypt(&vault).await?;
            known.vault = vault;
            self.present_best(known);
        }

        // A new cluster key needs a copy of its own.
        if let Some(current) = &known.current
            && known.vault.has_own(&current.certificate.bundle)
        {
            known.vault.store(&self.handle, &current.certificate.bundle, Source::Cluster).await?;
        }
        Ok(known.current.clone())
    }

    /// The certificates in the vault that this server can decrypt, the best last.
    async fn decrypt(&self, vault: &Vault) -> Result<Vec<Issued>, AccountError> {
        let mut stored = Vec::new();
        for certificate in vault.bundles(&self.handle).await?.into_iter().filter_map(Candidate::new) {
            let is_wanted = vault.has_own(&certificate.bundle);
            let has_names = certificate.bundle.uncovered(&self.names).is_empty();
            stored.push(Issued { certificate, is_wanted, has_names });
        }

        stored.sort_by(|one, other| one.rank().cmp(&other.rank()));
        // A certificate has one copy for each cluster key.
        stored.dedup_by(|one, other| one.rank() == other.rank());
        Ok(stored)
    }

    fn present_best(&self, known: &mut KnownRecords) {
        let Some(best) = known.stored.last() else { return };
        if known.current.as_ref().is_none_or(|current| current.rank() < best.rank()) {
            self.served.present_for(&self.names, &best.certificate.bundle);
            known.current = Some(best.clone());
            tracing::info!(expires = best.expiry(), "installed the certificate from ACME");
        }
    }

    async fn read_challenges(&self) -> Result<Challenges, AccountError> {
        let record = read_if_intact(&self.handle, challenges_id()).await?.unwrap_or_default();

        let digest = |text: &Value| HEXLOWER.decode(text.as_str()?.as_bytes()).ok()?.try_into().ok();
        let fields = record.as_object().into_iter().flatten().take(NAMES_MAX);
        Ok(fields.filter_map(|(name, text)| Some((name.clone(), digest(text)?))).collect())
    }

    /// Orders a certificate if one is due. Returns a description of the certificate in use.
    async fn renew(&self) -> Result<String, RenewalError> {
        if let Some(current) = self.refresh().await?
            && !self.is_due(&current)
        {
            return Ok(self.describe(&current));
        }

        let unstored = self.known.lock().await.unstored.take();
        let bundle = match unstored {
            Some(bundle) => bundle,
            None => self.order().await?,
        };
        if let Err(error) = self.store(&bundle).await {
            self.known.lock().await.unstored = Some(bundle);
            return Err(CertificateError::from(error).into());
        }

        // Without this check, the coordinator would order again every few seconds.
        match self.refresh().await? {
            Some(current) if !self.is_due(&current) => Ok(self.describe(&current)),
            Some(_) | None => Err(RenewalError::Unusable),
        }
    }

    async fn order(&self) -> Result<Bundle, RenewalError> {
        if !self.known.lock().await.vault.can_store() {
            return Err(RenewalError::NoSecret);
        }

        let (order, challenges) = self.client.place_order(&self.names).await?;
        self.publish(&challenges).await.map_err(CertificateError::from)?;
        Ok(order.finish().await?)
    }

    /// Returns once every live server should answer the challenges. A slow server only risks a failed order.
    async fn publish(&self, challenges: &Challenges) -> Result<(), AccountError> {
        if challenges.is_empty() {
            return Ok(());
        }

        let record = challenges.iter().map(|(name, digest)| (name.clone(), HEXLOWER.encode(digest))).collect();
        let mut request = EditRequest::new(challenges_id(), Edit::Put(record));
        request.replicas = self.handle.query(|engine, _| live_members(engine).len().saturating_sub(1)).await?;
        request.timeout = REPLICATION_TIMEOUT;
        self.handle.submit(request, Submission::InOrder(None)).await?.outcome?;

        sleep(4 * POLL_INTERVAL).await;
        Ok(())
    }

    /// Stores a new certificate, and deletes all others but the best, which peers use until the new one arrives.
    async fn store(&self, bundle: &Bundle) -> Result<(), AccountError> {
        let known = self.known.lock().await;
        known.vault.store(&self.handle, bundle, Source::Cluster).await?;
        for old in known.stored.iter().rev().skip(1) {
            known.vault.delete(&self.handle, &old.certificate.bundle).await?;
        }
        Ok(())
    }

    /// Whether the certificate is from another authority, lacks a name, or has only a third of its lifetime left.
    fn is_due(&self, issued: &Issued) -> bool {
        let Candidate { from_s, until_s, .. } = &issued.certificate;
        let left_s = until_s.saturating_sub(unix_seconds(&self.clock));
        !issued.is_wanted || left_s <= until_s.saturating_sub(*from_s) / 3 || !issued.has_names
    }

    fn describe(&self, current: &Issued) -> String {
        format!("the certificate for {} is valid until {}", self.names.join(", "), current.expiry())
    }
}

impl Task for AcmeCertificate {
    fn name(&self) -> &'static str {
        "acme"
    }

    fn interval(&self) -> Duration {
        CHECK_INTERVAL
    }

    fn retry_interval(&self) -> Duration {
        let doublings = self.failures.load(Ordering::Relaxed).saturating_sub(1);
        RETRY_INTERVAL_MIN.saturating_mul(2_u32.saturating_pow(doublings)).min(RETRY_INTERVAL_MAX)
    }

    fn run(&self, last: Option<Run>) -> BoxedFuture<'_, Result<Option<String>, String>> {
        Box::pin(async move {
            match Box::pin(self.renew()).await {
                Ok(outcome) => {
                    self.failures.store(0, Ordering::Relaxed);
                    Ok(if_changed(outcome, last.as_ref()))
                }
                Err(error) => {
                    self.failures.fetch_add(1, Ordering::Relaxed);
                    Err(match &self.known.lock().await.current {
                        Some(current) => format!("{error}; the present certificate ends at {}", current.expiry()),
                        None => error.to_string(),
                    })
                }
            }
        })
    }
}

impl KnownRecords {
    /// A server is ready only once it has a current certificate, or `has_looked` for one at its peers.
    fn condition(&self, has_looked: bool, now_s: u64) -> Condition {
        let remedy = "clients refuse this server until an order succeeds: see the task acme in `knot cluster status`";
        let message = match &self.current {
            Some(current) if now_s <= current.certificate.until_s => return Condition::default(),
            Some(current) => Some(format!("the certificate from ACME has ended at {}", current.expiry())),
            None if self.vault.is_empty() => None,
            None => Some("no cluster key opens the stored certificate from ACME".to_owned()),
        };
        let problem = message.map(|message| Problem { message, remedy });
        Condition { awaited: if has_looked { None } else { Some(AWAITED) }, problem }
    }
}

impl Issued {
    /// Servers with the same authority and names rank the certificates alike, whatever their clocks.
    fn rank(&self) -> (bool, bool, u64, u64, &str) {
        let Candidate { bundle, from_s, until_s } = &self.certificate;
        (self.has_names, self.is_wanted, *from_s, *until_s, &bundle.chain)
    }

    fn expiry(&self) -> String {
        rfc3339(Wall(i64::try_from(self.certificate.until_s.saturating_mul(1_000)).unwrap_or(i64::MAX)))
    }
}

impl fmt::Debug for AcmeCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcmeCertificate").field("names", &self.names).finish_non_exhaustive()
    }
}

fn challenges_id() -> DocumentId {
    DocumentId::new(Scope::Global, SEALED, CHALLENGES).expect("a valid name")
}

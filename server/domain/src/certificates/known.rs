//! The shared certificates that one server knows, and its choice among them.

use std::cmp::Reverse;

use knot_node::tls::IssuedBy;

use super::candidate::Candidate;
use super::vault::Vault;

/// What this server found at its last refresh.
#[derive(Default)]
pub(super) struct KnownCertificates {
    pub(super) vault: Vault,
    /// The bundles in `vault` that this server can decrypt.
    pub(super) stored: Vec<Candidate>,
    /// The certificate in use. This copy outlives the cluster keys that it was sealed with.
    pub(super) current: Option<Candidate>,
    /// The certificate in the data folder, unless this server has files of its own.
    pub(super) installed: Option<Candidate>,
    /// Whether this server has changed from one of the cluster's authorities to another since its start.
    pub(super) is_authority_replaced: bool,
    /// Whether the server's first sync had ended when it read `vault`.
    pub(super) has_synced: bool,
}

impl KnownCertificates {
    /// Whether clients that reach this server at `host`, and trust its installed certificate, can keep doing so.
    pub(super) fn is_lasting(&self, host: Option<String>, now_s: u64) -> bool {
        let Some(Candidate { bundle, until_s, .. }) = &self.installed else { return false };
        let is_final = match bundle.issued_by() {
            // Another server may share its own certificate as files.
            IssuedBy::Server => self.current.as_ref().is_some_and(|current| current.bundle.chain == bundle.chain),
            // The coordinator is about to add the name of a new server.
            IssuedBy::Cluster(_) => bundle.uncovered(host.as_slice()).is_empty(),
            IssuedBy::Other | _ => true,
        };
        is_final && now_s <= *until_s
    }

    /// Records the certificate in the data folder, and warns if the clients of the earlier one may refuse it.
    pub(super) fn on_installed(&mut self, installed: Candidate) {
        let bundle = installed.bundle.clone();
        let Some(earlier) = self.installed.replace(installed) else { return };
        if earlier.bundle.chain == bundle.chain {
            return;
        }

        let before = earlier.bundle.issued_by();
        let after = bundle.issued_by();
        if before == IssuedBy::Server {
            return;
        }
        let Some(warning) = earlier.bundle.authority_warning(&bundle) else { return };

        tracing::warn!("the new shared certificate {warning}");
        // An operator causes a change to or from files, or has been warned of their expiry.
        self.is_authority_replaced |= matches!((before, after), (IssuedBy::Cluster(_), IssuedBy::Cluster(_)));
    }

    /// The certificate with the highest rank, including this server's `own` files.
    pub(super) fn best(&self, own: Option<&Candidate>, now_s: u64) -> Option<Candidate> {
        // Files count only while their records exist.
        let remembered = self.current.as_ref().filter(|current| current.is_self_signed());
        let candidates = self.stored.iter().chain(remembered).chain(own);
        candidates.max_by_key(|candidate| candidate.rank(now_s)).cloned()
    }

    /// The certificate in use if it is self-signed, or else the latest one of the oldest authority.
    pub(super) fn self_signed(&self) -> Option<&Candidate> {
        if let Some(current) = &self.current
            && current.is_self_signed()
        {
            return Some(current);
        }

        let stored = self.stored.iter().filter(|candidate| candidate.is_self_signed());
        stored.max_by_key(|candidate| (Reverse(&candidate.bundle.authority), candidate.from_s))
    }
}

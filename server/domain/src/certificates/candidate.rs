//! A certificate that a server may present, and the rules by which all servers rank it.

use std::cmp::Reverse;

use knot_node::tls::Bundle;

pub(super) const DAY_S: u64 = 24 * 3_600;
/// A certificate is valid from this long before its issue, so that clients with slow clocks accept it.
pub(super) const BACKDATE_S: u64 = 3_600;
const RENEW_BEFORE_S: u64 = 30 * DAY_S;

/// A bundle with its first and last valid second, in Unix time.
#[derive(Clone)]
pub(super) struct Candidate {
    pub(super) bundle: Bundle,
    pub(super) from_s: u64,
    pub(super) until_s: u64,
}

impl Candidate {
    pub(super) fn new(bundle: Bundle) -> Option<Self> {
        bundle.validity_s().map(|(from_s, until_s)| Self { bundle, from_s, until_s })
    }

    pub(super) fn is_self_signed(&self) -> bool {
        self.bundle.authority.is_some()
    }

    pub(super) fn is_valid(&self, now_s: u64) -> bool {
        (self.from_s..=self.until_s).contains(&now_s)
    }

    pub(super) fn expires_soon(&self, now_s: u64) -> bool {
        self.until_s <= now_s + RENEW_BEFORE_S
    }

    /// Whether the coordinator should replace this certificate. Only the operator can replace files.
    pub(super) fn needs_renewal(&self, names: &[String], now_s: u64) -> bool {
        self.is_self_signed() && (self.expires_soon(now_s) || !self.bundle.uncovered(names).is_empty())
    }

    /// Whether this certificate may be deleted while `current` is in use.
    pub(super) fn is_superseded_by(&self, current: &Self, now_s: u64) -> bool {
        if self.bundle.chain == current.bundle.chain {
            return false;
        }

        // Keep the fallback: clients still trust its authority when the files are withdrawn.
        if self.is_self_signed() && !current.is_self_signed() {
            return false;
        }

        // If its issue lies in the future, a server with a faster clock may already use it.
        self.from_s + BACKDATE_S <= now_s
    }

    /// Prefers valid certificates, then files, then the oldest authority, then the latest issue.
    pub(super) fn rank(&self, now_s: u64) -> impl Ord {
        (self.is_valid(now_s), Reverse(&self.bundle.authority), self.from_s, self.until_s, &self.bundle.chain)
    }

    pub(super) fn describe(&self, names: &[String], now_s: u64) -> String {
        let days = self.until_s.saturating_sub(now_s) / DAY_S;
        if self.is_self_signed() {
            return format!("the self-signed certificate for {} names expires in {days} days", names.len());
        }
        format!("the certificate from files expires in {days} days")
    }
}

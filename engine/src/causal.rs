//! Causal tokens: a client's latest writes, in a form that every server of the cluster can check.
//!
//! Etags have no order, and feed positions belong to one server. A *dot*, the actor and sequence number of a change,
//! means the same everywhere: a log that has the dot has the change and all its ancestors. A trimmed log keeps each
//! actor's greatest number, and a purge records the actors, so a dot stays checkable after its change is gone.
//!
//! ```text
//!   server A   edit --> Engine::cover --> Engine::seal_token --.
//!                                                              | the client
//!   server B   Engine::open_token <----------------------------'
//!              Engine::remove_held, until the token is empty --> serve the request
//! ```
//!
//! A token names documents by keyed hashes and is signed with the cluster key. A server therefore checks only what the
//! cluster has issued, and can do so before it knows the client. `docs/protocol.md` has the format.
//!
//! A token makes a server wait for the states that it covers. A cluster, a standalone server or a leaf signs it.

use std::cmp::Reverse;

use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};

/// Maximum length of a token's text.
pub const TOKEN_BYTES_MAX: usize = 1_000;
/// A full token drops older documents before this many of the latest.
pub const DOCUMENTS_COVERED: usize = 16;

/// Further heads of a document are not covered.
pub(crate) const DOTS_MAX: usize = 32;
pub(crate) const NAME_BYTES: usize = 6;

const VERSION: u8 = 1;
/// The length of the version, the issuer and the key id.
const HEADER_BYTES: usize = 1 + 2 * size_of::<IdPrefix>();
const SIGNATURE_BYTES: usize = 12;
/// What Base64 leaves after the version, issuer, key id, entry count and signature.
const ENTRIES_BYTES_MAX: usize = TOKEN_BYTES_MAX / 4 * 3 - (HEADER_BYTES + 1 + SIGNATURE_BYTES);

/// The document states that a client has written or relied on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CausalToken {
    /// Oldest first.
    pub(crate) entries: Vec<CoveredState>,
}

/// Why a server cannot check a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidToken {
    /// The text does not decode, or its signature is wrong.
    #[error("the causal token is malformed")]
    Malformed,
    /// A different issuer created the token.
    #[error("the causal token belongs to another cluster, standalone server or leaf")]
    Foreign,
}

/// One state of one document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CoveredState {
    /// `None` for the global scope.
    pub(crate) zone: Option<IdPrefix>,
    /// A prefix of the name hash. Documents that share it are told apart by their actors.
    pub(crate) name: [u8; NAME_BYTES],
    pub(crate) is_system: bool,
    /// A server whose etag begins like this holds the state, and need not load the log.
    pub(crate) etag: IdPrefix,
    /// The state's heads.
    pub(crate) dots: Vec<Dot>,
}

/// Names one change by its actor and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dot {
    /// The actor's number in the set of purged actors, big-endian.
    pub(crate) actor: [u8; 16],
    pub(crate) seq: u64,
}

/// The first bytes of an id or hash.
pub(crate) type IdPrefix = [u8; 4];

/// A decoded token whose signature has not been checked.
pub(crate) struct UnverifiedToken {
    pub(crate) issuer: IdPrefix,
    pub(crate) key: IdPrefix,
    bytes: Vec<u8>,
}

impl CausalToken {
    /// Whether it covers nothing, so that there is nothing to wait for.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether it covers a document of a `knot.` collection, such as a session.
    #[must_use]
    pub fn has_system_documents(&self) -> bool {
        self.entries.iter().any(|entry| entry.is_system)
    }

    /// Covers what any of `tokens` covers.
    ///
    /// A full token drops its oldest entries, and the tokens of parallel requests share all but their newest. So an
    /// entry's age is the greatest number of entries that follow it in one of the tokens.
    #[must_use]
    pub fn union(tokens: impl IntoIterator<Item = Self>) -> Self {
        let mut aged: Vec<(usize, CoveredState)> = Vec::new();
        for (age, entry) in tokens.into_iter().flat_map(|token| token.entries.into_iter().rev().enumerate()) {
            match aged.iter_mut().find(|(_, known)| *known == entry) {
                Some((known_age, _)) => *known_age = age.max(*known_age),
                None => aged.push((age, entry)),
            }
        }

        aged.sort_by_key(|(age, _)| Reverse(*age));
        Self { entries: aged.into_iter().map(|(_, entry)| entry).collect() }
    }

    /// `state` must include the states of its document that the token covered so far.
    pub(crate) fn replace(&mut self, state: CoveredState) {
        self.entries.retain(|entry| (entry.zone, entry.name) != (state.zone, state.name));
        self.entries.push(state);
    }

    pub(crate) fn sign(&self, issuer: IdPrefix, key: IdPrefix, secret: &[u8; 32]) -> String {
        let mut bytes = [&[VERSION][..], &issuer, &key, &encode(&self.fitting())].concat();
        bytes.extend(signature(secret, &bytes));

        let text = BASE64URL_NOPAD.encode(&bytes);
        assert!(text.len() <= TOKEN_BYTES_MAX, "a server accepts the length of its own tokens");
        text
    }

    /// The entries that fit into a token's text. Of those older than the latest [`DOCUMENTS_COVERED`], system documents
    /// are dropped last, because every request depends on the client's session.
    fn fitting(&self) -> Vec<&CoveredState> {
        let mut kept: Vec<&CoveredState> = self.entries.iter().collect();
        let mut bytes: usize = kept.iter().map(|entry| encode(entry).len()).sum();
        while bytes > ENTRIES_BYTES_MAX {
            let older = kept.len().saturating_sub(DOCUMENTS_COVERED);
            let dropped = kept.iter().take(older).position(|entry| !entry.is_system).unwrap_or(0);
            bytes -= encode(kept.remove(dropped)).len();
        }
        kept
    }
}

impl UnverifiedToken {
    pub(crate) fn decode(text: &str) -> Option<Self> {
        if text.len() > TOKEN_BYTES_MAX {
            return None;
        }

        let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
        let (&issuer, rest) = bytes.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let (&key, rest) = rest.split_first_chunk()?;
        if rest.len() <= SIGNATURE_BYTES {
            return None;
        }

        Some(Self { issuer, key, bytes })
    }

    /// `None` unless `secret` signed the token.
    pub(crate) fn open(&self, secret: &[u8; 32]) -> Option<CausalToken> {
        let (signed, found) = self.bytes.split_last_chunk::<SIGNATURE_BYTES>()?;
        // Hashes compare in constant time.
        if blake3::hash(found) != blake3::hash(&signature(secret, signed)) {
            return None;
        }

        let (entries, rest) = postcard::take_from_bytes(signed.get(HEADER_BYTES..)?).ok()?;
        rest.is_empty().then_some(CausalToken { entries })
    }
}

/// The first `N` bytes, padded with zeros.
pub(crate) fn prefix<const N: usize>(bytes: &[u8]) -> [u8; N] {
    std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0))
}

fn signature(secret: &[u8; 32], signed: &[u8]) -> [u8; SIGNATURE_BYTES] {
    prefix(blake3::keyed_hash(secret, signed).as_bytes())
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("entries have known lengths")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(documents: impl IntoIterator<Item = u8>) -> CausalToken {
        let dots = vec![Dot { actor: [0; 16], seq: 1 }];
        let entry = |name| CoveredState { zone: None, name, is_system: false, etag: [0; 4], dots: dots.clone() };
        let whole = CausalToken { entries: documents.into_iter().map(|name| entry([name; NAME_BYTES])).collect() };
        CausalToken { entries: whole.fitting().into_iter().cloned().collect() }
    }

    fn kept(tokens: impl IntoIterator<Item = CausalToken>) -> Vec<u8> {
        CausalToken::union(tokens).fitting().iter().map(|entry| entry.name[0]).collect()
    }

    #[test]
    fn parallel_writes_outlast_the_writes_before_them() {
        let after_one = kept((100..108).map(|write| token((0..40).chain([write]))));
        assert!(after_one.ends_with(&[39, 100, 101, 102, 103, 104, 105, 106, 107]), "{after_one:?}");
        let uneven = kept([token((0..40).chain(100..115)), token((0..40).chain([115]))]);
        assert!((100..116).all(|write| uneven.contains(&write)), "{uneven:?}");
    }

    #[test]
    fn unrelated_tokens_keep_their_latest_writes() {
        let kept = kept((0..8).map(|client| token(client * 30..(client + 1) * 30)));
        assert!((0..8).all(|client| kept.contains(&(client * 30 + 29)) && kept.contains(&(client * 30 + 28))));
    }
}

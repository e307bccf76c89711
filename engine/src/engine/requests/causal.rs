//! The engine's interface for [causal tokens](crate::causal).
//!
//! No call blocks. If an answer needs a log that is not cached, the call starts to load it, and the driver asks again.

use crate::api::Etag;
use crate::causal::{CausalToken, IdPrefix, InvalidToken, UnverifiedToken, prefix};
use crate::documents::{Document, DocumentId};
use crate::engine::Engine;
use crate::time::Instant;

/// Stands in for the key id of a node without a cluster key.
const NO_KEY: IdPrefix = [0; 4];
/// Such a node signs with this public value. That is safe because only an empty token is accepted with it.
const NO_SECRET: [u8; 32] = [0; 32];

impl<D: Document> Engine<D> {
    /// Verifies and decodes a token.
    ///
    /// A token whose cluster key has been removed since cannot be verified. It is older than a whole key rotation, and
    /// opens as an empty token.
    ///
    /// # Errors
    /// If neither this node nor its cluster issued the token.
    pub fn open_token(&self, text: &str) -> Result<CausalToken, InvalidToken> {
        let envelope = UnverifiedToken::decode(text).ok_or(InvalidToken::Malformed)?;
        if envelope.key == NO_KEY {
            let is_ours = envelope.issuer == prefix(&self.local.node.0);
            let token = envelope.open(&NO_SECRET).filter(CausalToken::is_empty).ok_or(InvalidToken::Malformed)?;
            return if is_ours { Ok(token) } else { Err(InvalidToken::Foreign) };
        }

        let is_ours = self.config.cluster_keys.is_some() && envelope.issuer == prefix(&self.local.record.cluster.0);
        let Some((_, secret)) = self.token_keys().find(|(key, _)| *key == envelope.key) else {
            return if is_ours { Ok(CausalToken::default()) } else { Err(InvalidToken::Foreign) };
        };

        match envelope.open(&secret) {
            // An empty node may not have adopted the cluster's id yet.
            Some(token) if is_ours || self.replica.is_empty() => Ok(token),
            None if is_ours => Err(InvalidToken::Malformed),
            Some(_) | None => Err(InvalidToken::Foreign),
        }
    }

    /// Signs and encodes a token, without the oldest documents if they do not fit.
    #[must_use]
    pub fn seal_token(&self, token: &CausalToken) -> String {
        match self.token_keys().next() {
            Some((key, secret)) => token.sign(prefix(&self.local.record.cluster.0), key, &secret),
            None => CausalToken::default().sign(prefix(&self.local.node.0), NO_KEY, &NO_SECRET),
        }
    }

    /// Adds a document to `token`: the state `etag` that an edit returned, or else the current durable state. This node
    /// must hold what `token` already covers of the document.
    ///
    /// Returns false while the log loads. A node without a cluster key adds nothing, since no other node serves its
    /// clients.
    #[inline(never)]
    pub fn cover(&mut self, token: &mut CausalToken, document: &DocumentId, etag: Option<Etag>, now: Instant) -> bool {
        if self.config.cluster_keys.is_none() {
            return true;
        }
        let is_done = self.replica.cover(token, document, etag, now, &mut self.stats);
        if !is_done {
            self.settle(now);
        }
        is_done
    }

    /// Removes from `token` what is durable here or belongs to another zone. Call it again until the token is empty.
    #[inline(never)]
    pub fn remove_held(&mut self, token: &mut CausalToken, now: Instant) {
        token.entries.retain(|state| !self.replica.holds(state, now, &mut self.stats));
        self.settle(now);
    }

    /// Whether a read may lack a write that this node has acknowledged with an empty token. A leaf issues only such
    /// tokens, and does not delay reads while a full disk refuses a replay.
    #[doc(hidden)]
    #[must_use]
    pub fn may_lack_uncovered_writes(&self) -> bool {
        self.config.cluster_keys.is_none() && self.is_disk_full() && self.replica.awaiting_replay().next().is_some()
    }

    /// The id and the signing secret of each cluster key, the primary key first.
    fn token_keys(&self) -> impl Iterator<Item = (IdPrefix, [u8; 32])> {
        let secrets = self.derive_secrets(&format!("causal token/{}", self.config.cluster_name));
        secrets.into_iter().map(|(key, secret)| (key.0, secret))
    }
}

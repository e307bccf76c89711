//! The tokens and sessions that expire within a run, and what the machines have said of them.

use std::collections::BTreeMap;

use knot_engine::Instant;

use crate::swarm::scenario::Step;

#[derive(Debug, Default)]
pub(crate) struct Credentials {
    /// The text and the lifetime of the latest credential with each name.
    pub(crate) issued: BTreeMap<String, (String, Lifetime)>,
    /// In the order of their ends.
    pub(crate) uses: Vec<CredentialUse>,
    /// The tokens of leaves that expire, in the order of their installation.
    pub(crate) leaf_tokens: Vec<LeafToken>,
}

/// A credential lasts for `ttl_s` from some moment between `sent` and `answered`, by the clock of `issuer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lifetime {
    pub(crate) issuer: usize,
    pub(crate) sent: Instant,
    pub(crate) answered: Instant,
    pub(crate) ttl_s: u64,
}

/// A step `present` or `listen`.
#[derive(Debug)]
pub(crate) struct CredentialUse {
    pub(crate) step: Step,
    pub(crate) lifetime: Lifetime,
    pub(crate) sent: Instant,
    pub(crate) ended: Instant,
    pub(crate) answer: CredentialAnswer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CredentialAnswer {
    Accepted,
    Refused,
    /// The server has opened a feed, and has kept it open until the client left.
    FeedOpen,
    /// The server has opened a feed, and has closed it without naming a reason.
    FeedClosed,
    /// A leaf reports that its token has expired.
    LeafExpired,
    /// A leaf reports that it is connected.
    LeafConnected,
}

/// A token that expires, and the time in which a leaf had no other.
#[derive(Debug)]
pub(crate) struct LeafToken {
    pub(crate) leaf: usize,
    /// The leaf's user.
    pub(crate) user: usize,
    pub(crate) lifetime: Lifetime,
    /// It is `None` until the process with the previous token has ended.
    pub(crate) installed: Option<Instant>,
    /// When the operator wrote the next token into the leaf's configuration.
    pub(crate) replaced: Option<Instant>,
}

impl Credentials {
    /// The token in the leaf's configuration, if it expires.
    pub(crate) fn leaf_token(&mut self, leaf: usize) -> Option<&mut LeafToken> {
        self.leaf_tokens.iter_mut().find(|token| token.leaf == leaf && token.replaced.is_none())
    }
}

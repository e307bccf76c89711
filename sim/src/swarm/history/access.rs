//! The requests of the [workload of access](crate::swarm::scenario::access), and when the servers were in sync.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::Instant;

use crate::swarm::scenario::access::{AccessRequest, Record};

#[derive(Debug, Default)]
pub(crate) struct Access {
    /// When the setup had created its records and documents.
    pub(crate) set_up: Instant,
    pub(crate) ids: BTreeMap<Record, String>,
    /// The role that lets every user create tokens.
    pub(crate) common_role: String,
    /// The text of each session and token, by the mark of its creation.
    pub(crate) credentials: BTreeMap<u32, String>,
    /// The code of each invitation, by the mark of its creation.
    pub(crate) invitations: BTreeMap<u32, String>,
    /// The hash of each document's first change, by the indexes of its desk and key.
    pub(crate) first_versions: BTreeMap<(usize, usize), String>,
    /// In the order of sending. It lacks the requests that have reached no server.
    pub(crate) calls: Vec<Call>,
    /// In the order of `seen`.
    pub(crate) agreements: Vec<Agreement>,
}

/// One request, and what has come of it.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) node: usize,
    pub(crate) mark: u32,
    pub(crate) credential: Option<u32>,
    pub(crate) request: AccessRequest,
    pub(crate) sent: Instant,
    /// It is `None` without a whole response, and for a feed that has ended early.
    pub(crate) response: Option<CallResponse>,
}

#[derive(Clone, Debug)]
pub(crate) struct CallResponse {
    pub(crate) at: Instant,
    pub(crate) status: u16,
    /// The keys that a `try` has read or written.
    pub(crate) keys: BTreeSet<&'static str>,
    /// Those of them whose latest edit a feed has not delivered.
    pub(crate) stale_keys: BTreeSet<&'static str>,
}

/// A server has said that the second of two servers holds what the first held at the time `since`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Agreement {
    pub(crate) servers: [usize; 2],
    pub(crate) since: Instant,
    /// When the client heard that.
    pub(crate) seen: Instant,
}

impl Access {
    /// The request that has created a session, token or share.
    pub(crate) fn creation(&self, mark: u32) -> Option<&Call> {
        self.calls.iter().find(|call| call.mark == mark)
    }

    /// The user of a session or token.
    pub(crate) fn owner(&self, credential: u32) -> Option<usize> {
        let creation = self.creation(credential)?;
        if let AccessRequest::LogIn { user, .. } = creation.request {
            return Some(user);
        }
        self.owner(creation.credential?)
    }
}

impl CallResponse {
    pub(crate) const fn new(at: Instant, status: u16) -> Self {
        Self { at, status, keys: BTreeSet::new(), stale_keys: BTreeSet::new() }
    }
}

impl Call {
    /// When the server acknowledged the request.
    pub(crate) fn acknowledged(&self) -> Option<Instant> {
        self.response.as_ref().filter(|response| (200..300).contains(&response.status)).map(|response| response.at)
    }

    /// Whether the response guarantees that nothing was written. A full disk can refuse the second of two writes.
    pub(crate) fn is_refused(&self) -> bool {
        self.response.as_ref().is_some_and(|response| (400..500).contains(&response.status))
    }

    /// Names the request in the log and in a violation.
    pub(crate) fn name(&self) -> String {
        let sender = self.credential.map_or("the admin".to_owned(), |mark| format!("credential {mark}"));
        format!("access {} by {sender} on n{}, {:?}", self.mark, self.node, self.request)
    }
}

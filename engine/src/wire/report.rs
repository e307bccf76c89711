//! The report in which a node tells a peer what it holds of a scope. `engine/retention.rs` explains the protocol.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::{TreeReport, are_valid_rounds};
use super::{BadFrame, decode_growing_body, encode_frame};
use crate::documents::Scope;
use crate::replication::{RoundList, Sum};

const KIND: u8 = 15;

/// A later version may append fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScopeReport {
    /// The digest of the sender's documents. A receiver with the same root holds that data already.
    pub(crate) root: Sum,
    /// The digest of the sender's purged actors.
    pub(crate) purged: u64,
    /// For each listed member, a round: the sender holds all that the member held on entering it.
    pub(crate) rounds: RoundList,
    /// In a large cluster, the sender's place in the tree of rounds.
    pub(crate) tree_report: Option<TreeReport>,
    pub(crate) flags: SenderFlags,
    /// The sender retires, and asks the receiver to fetch the scope. The number identifies that request.
    pub(crate) asks_to_fetch: Option<u64>,
    /// The sender holds all that the receiver held at its request with this number.
    pub(crate) has_fetched: Option<u64>,
}

/// What a report says about its sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SenderFlags {
    /// The sender has never fetched the receiver's data of this scope.
    pub(crate) has_never_fetched: bool,
    /// The sender has doubtful documents in this scope.
    pub(crate) has_doubts: bool,
    /// The sender lacks writes to its zone. Only a global report says so.
    pub(crate) lacks_zone: bool,
}

impl ScopeReport {
    pub(crate) fn encode(&self, scope: &Scope) -> Bytes {
        encode_frame(KIND, &(scope, self))
    }

    /// Returns `None` for other frame kinds.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Result<(Scope, Self), BadFrame>> {
        match decode_growing_body::<(Scope, Self)>(bytes.strip_prefix(&[KIND])?) {
            Ok((scope, report)) if report.is_valid() => Some(Ok((scope, report))),
            Ok(_) | Err(_) => Some(Err(BadFrame)),
        }
    }

    fn is_valid(&self) -> bool {
        are_valid_rounds(&self.rounds) && self.tree_report.is_none_or(|tree_report| tree_report.is_valid())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_with_the_fields_of_a_later_version_keeps_its_meaning() {
        let report = ScopeReport { purged: 7, has_fetched: Some(2), ..ScopeReport::default() };
        let later = [&report.encode(&Scope::Global)[..], b"a new field"].concat();
        assert_eq!(ScopeReport::decode(&later), Some(Ok((Scope::Global, report))));
    }
}

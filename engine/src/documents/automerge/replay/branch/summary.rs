//! What an edit with a base must know of the changes in the log, without keeping their operations.

use super::carried::CarriedPart;
use crate::documents::ChangeHeader;
use crate::documents::automerge::format::{Receipt, branch_request, direct_request, note, requests};
use crate::identity::ChangeHash;

/// A change that only carries a part of a branch change has one operation besides its note.
const CARRIER_OPS: u64 = note::OPS as u64 + 1;

/// A change of the log. It takes a few hundred bytes, whatever the size of the change.
#[derive(Debug)]
pub(crate) struct ChangeSummary {
    pub(crate) header: ChangeHeader,
    /// It holds no write of a client.
    pub(crate) is_silent: bool,
    /// The branch change that it carries, wholly or in part.
    pub(crate) carries: Option<ChangeHash>,
    /// The request that it has carried out when its client sent it.
    pub(super) request: Option<Receipt>,
    /// The same, if the client has named a base.
    pub(super) based_request: Option<Receipt>,
}

impl ChangeSummary {
    pub(crate) fn new(header: ChangeHeader, chunk: &[u8]) -> Self {
        let is_silent = requests::is_silent(chunk);
        let based_request = branch_request(chunk);
        let may_carry = based_request.is_some() || (is_silent && header.ops == CARRIER_OPS);
        let carries = if may_carry { CarriedPart::read(chunk).map(|part| part.hash) } else { None };
        Self { header, is_silent, carries, request: direct_request(chunk), based_request }
    }
}

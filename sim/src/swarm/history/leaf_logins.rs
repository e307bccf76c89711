//! The logins of users on their own leaves.

use knot_engine::Instant;

/// One step `log_in_to_leaf`. It reads the leaf's status, uses the previous session, and logs in.
#[derive(Debug)]
pub(crate) struct LeafLogin {
    pub(crate) leaf: usize,
    pub(crate) sent: Instant,
    pub(crate) answered: Instant,
    /// When the leaf has last agreed with its server, if it is in sync.
    pub(crate) agreed: Option<Instant>,
    pub(crate) is_signed_out: bool,
    /// The index of the login whose session the step has used, and the status of that request.
    pub(crate) resumed: Option<(usize, u16)>,
    pub(crate) status: u16,
    pub(crate) session: Option<String>,
}

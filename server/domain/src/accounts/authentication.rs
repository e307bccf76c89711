//! The parts that find out who a caller is. They are listed from the lowest, and each uses only lower ones.
//!
//! | Part | Job |
//! |---|---|
//! | [`credentials`] | stores password hashes |
//! | [`sessions`] | begins, checks and ends sessions |
//! | [`leaf_logins`] | on a leaf, asks the cluster to check a password |
//! | [`logins`] | checks and throttles passwords |
//! | [`uses`] | records when each token was last used |
//! | [`tokens`] | creates, checks and revokes API tokens |
//! | [`sealed`] | stores tokens that their owner can reveal |
//! | [`leaf_tokens`] | on a cluster server, checks the token of a leaf |

pub(super) mod credentials;
pub(crate) mod leaf_logins;
pub(crate) mod leaf_tokens;
pub(super) mod logins;
pub(super) mod sealed;
pub(super) mod sessions;
pub(super) mod tokens;
pub(super) mod uses;

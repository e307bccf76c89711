//! The parts that find out who a caller is. They are listed from the lowest, and each uses only lower ones.
//!
//! | Part | Job |
//! |---|---|
//! | [`credentials`] | stores password hashes and second factors |
//! | [`leaf_logins`] | on a leaf, asks the cluster to check a password |
//! | [`sessions`] | begins, checks and ends sessions |
//! | [`codes`] | checks and throttles the codes of second factors |
//! | [`logins`] | checks and throttles passwords |
//! | [`uses`] | records when each token was last used |
//! | [`tokens`] | creates, checks and revokes API tokens |
//! | [`sealed`] | stores tokens that their owner can reveal |
//! | [`leaf_tokens`] | on a cluster server, checks the token of a leaf |

pub(crate) mod codes;
pub(crate) mod credentials;
pub(crate) mod leaf_logins;
pub(crate) mod leaf_tokens;
pub(crate) mod logins;
pub(crate) mod sealed;
pub(crate) mod sessions;
pub(crate) mod tokens;
pub(crate) mod uses;

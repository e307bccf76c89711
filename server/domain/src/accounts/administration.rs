//! The parts that create, change and delete users, roles and groups. Each operation validates against the directory,
//! writes, then audits.
//!
//! [`users`], [`roles`] and [`restore`] do not use each other. [`setup`] creates the first administrator through
//! [`users`], and owns the code of the setup link. [`starter`] writes the first records of a new installation.
//!
//! [`signup`] creates the accounts of visitors through [`users`], and redeems [`invitations`]. [`users`] calls [`shares`]
//! only to revoke those of a deleted user.
//!
//! [`sign_on`] creates and updates the users of an identity provider. [`factors`] enrols and removes second factors.

pub(crate) mod factors;
pub(crate) mod invitations;
pub(crate) mod restore;
pub(crate) mod roles;
pub(crate) mod self_deletion;
pub(crate) mod setup;
pub(crate) mod shares;
pub(crate) mod sign_on;
pub(crate) mod signup;
pub(crate) mod starter;
pub(crate) mod users;

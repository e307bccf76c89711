//! The parts that create, change and delete users, roles and groups. Each operation validates against the directory,
//! writes, then audits.

pub(super) mod restore;
pub(super) mod roles;
pub(super) mod setup;
pub(super) mod users;

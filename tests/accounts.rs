//! Users, their credentials and their rights.

mod api;
mod grants;
mod revocations;
mod sign_on;
mod users;

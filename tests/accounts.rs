//! Users, their credentials and their rights.

mod api;
mod grants;
mod users;

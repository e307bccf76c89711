//! The names of the system collections that both the accounts and the spaces refer to.
//!
//! The accounts do not know the types of these records. They need the names to merge rights, to restore records, to
//! copy them to leaves, and to delete those of retired servers.

/// What each server publishes about itself, by server id.
pub const SERVERS: &str = "knot.servers";
/// The records of spaces, by space id.
pub const SPACES: &str = "knot.spaces";
/// Templates, by id.
pub const TEMPLATES: &str = "knot.templates";
/// The variables of templates, by id. The document API never serves this collection.
pub const TEMPLATE_VARIABLES: &str = "knot.template-variables";

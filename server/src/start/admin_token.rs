//! Creates the admin token, with the prefix by which [web ports recognize it](knot_domain::spaces::admin_tokens).

use std::io;
use std::path::Path;

use data_encoding::BASE64URL_NOPAD;
use knot_domain::spaces::admin_tokens::PREFIX;
use knot_node::storage::{self, ADMIN_TOKEN_FILE, SecretError};

/// Loads the admin token, which it first creates if its file does not exist.
pub(crate) fn load_or_create(data_dir: &Path) -> Result<String, SecretError> {
    let path = data_dir.join(ADMIN_TOKEN_FILE);
    if matches!(path.try_exists(), Ok(false))
        && let Err(error) = create(&path)
    {
        // Loading fails for the same reason, and its error names the remedy.
        tracing::debug!(%error, "cannot create the admin token");
    }
    storage::admin_token(data_dir)
}

fn create(path: &Path) -> io::Result<()> {
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    storage::write_private(path, format!("{PREFIX}{}\n", BASE64URL_NOPAD.encode(&random)).as_bytes())
}

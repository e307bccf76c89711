//! The file of saved sessions, by server URL.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use knot_node::storage::write_private;
use serde_json::json;

use super::error::CliError;

pub(super) fn saved_session(url: &str) -> Option<String> {
    read().ok()?.remove(url)
}

/// Where the CLI keeps its files.
pub(super) fn folder() -> Option<PathBuf> {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let folder = set("XDG_CONFIG_HOME").or_else(|| Some(set("HOME")?.join(".config")))?;
    Some(folder.join("knot"))
}

fn file() -> Option<PathBuf> {
    Some(folder()?.join("sessions.json"))
}

pub(super) fn read() -> Result<BTreeMap<String, String>, CliError> {
    let Some(path) = file() else { return Ok(BTreeMap::new()) };
    match fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|_| CliError::Usage(format!("{} is damaged: remove it and log in again", path.display()))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(source) => Err(CliError::Io { what: format!("cannot read {}", path.display()), source }),
    }
}

pub(super) fn write(sessions: &BTreeMap<String, String>) -> Result<(), CliError> {
    let Some(path) = file() else {
        return Err(CliError::Usage("there is no home folder to keep the session in: set HOME".to_owned()));
    };
    let failed = |source| CliError::Io { what: format!("cannot write {}", path.display()), source };
    path.parent().map_or(Ok(()), fs::create_dir_all).map_err(failed)?;
    write_private(&path, json!(sessions).to_string().as_bytes()).map_err(failed)
}

//! The file of saved sessions, by server URL, and the file of the latest login.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use knot_node::storage::write_private;
use serde::{Deserialize, Serialize};

use super::error::CliError;

const LAST_LOGIN_FILE: &str = "login.json";

/// Where the latest login with `--server` went.
#[derive(Serialize, Deserialize)]
pub(super) struct LastLogin {
    pub(super) urls: Vec<String>,
    pub(super) cacert: Option<PathBuf>,
}

impl LastLogin {
    /// Returns the latest login, unless a logout has removed its session.
    pub(super) fn read() -> Option<Self> {
        let last: Self = serde_json::from_slice(&fs::read(folder()?.join(LAST_LOGIN_FILE)).ok()?).ok()?;
        saved_session(last.urls.first()?).and(Some(last))
    }

    pub(super) fn write(&self) -> Result<(), CliError> {
        save(folder().map(|folder| folder.join(LAST_LOGIN_FILE)), self)
    }
}

pub(super) fn saved_session(url: &str) -> Option<String> {
    read().ok()?.remove(url)
}

/// Where the CLI keeps its files.
pub(super) fn folder() -> Option<PathBuf> {
    let folder = path_variable("XDG_CONFIG_HOME").or_else(|| Some(path_variable("HOME")?.join(".config")))?;
    Some(folder.join("knot"))
}

/// Reads a path from the environment. An empty variable counts as unset.
pub(super) fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn file() -> Option<PathBuf> {
    Some(folder()?.join("sessions.json"))
}

/// Returns the tokens of the saved sessions, by server URL.
pub(super) fn read() -> Result<BTreeMap<String, String>, CliError> {
    let Some(path) = file() else { return Ok(BTreeMap::new()) };
    match fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|_| CliError::Usage(format!("{} is damaged: remove it and log in again", path.display()))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(source) => Err(CliError::cannot("read", &path, source)),
    }
}

pub(super) fn write(sessions: &BTreeMap<String, String>) -> Result<(), CliError> {
    save(file(), sessions)
}

fn save(path: Option<PathBuf>, content: &impl Serialize) -> Result<(), CliError> {
    let Some(path) = path else {
        return Err(CliError::Usage("there is no home folder to keep the session in: set HOME".to_owned()));
    };

    let failed = |source| CliError::cannot("write", &path, source);
    path.parent().map_or(Ok(()), fs::create_dir_all).map_err(failed)?;
    serde_json::to_vec(content).map_err(Into::into).and_then(|json| write_private(&path, &json)).map_err(failed)
}

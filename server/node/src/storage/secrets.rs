//! The node key and admin token, created at the first start.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use data_encoding::{BASE64URL_NOPAD, HEXLOWER, HEXLOWER_PERMISSIVE};
use knot_engine::NodeKey;

use super::folder::with_remedy;
use crate::text;

/// Holds the node's secret key in hexadecimal.
pub const NODE_KEY_FILE: &str = "node.key";
/// Holds the admin token.
pub const ADMIN_TOKEN_FILE: &str = "admin.token";
/// Begins every admin token that this release creates, so that other servers can keep it from web applications.
#[doc(hidden)]
pub const ADMIN_TOKEN_PREFIX: &str = "knot_admin_";

const SECRET_BYTES: usize = 32;
const TOKEN_BYTES_MAX: usize = 512;

/// Why a secret cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// The file cannot be read or created.
    #[error("cannot use {}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The content is invalid.
    #[error("{} is not {expected}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The expected content.
        expected: &'static str,
    },
    /// The system's random source failed.
    #[error("no randomness: {0}")]
    Random(getrandom::Error),
}

/// Loads or creates the node key.
///
/// # Errors
/// If the file is inaccessible or malformed.
pub fn node_key(data_dir: &Path) -> Result<NodeKey, SecretError> {
    let path = data_dir.join(NODE_KEY_FILE);
    let text = load_or_create(&path, || Ok(HEXLOWER.encode(&random()?)))?;

    let bytes = HEXLOWER_PERMISSIVE.decode(text.trim().as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
    let expected = "a node key of 64 hexadecimal digits; restore it from a backup, or remove it, and the server starts as a new member of its cluster";
    bytes.map(NodeKey::from_bytes).ok_or(SecretError::Malformed { path, expected })
}

/// Loads or creates the admin token.
///
/// # Errors
/// If the file is inaccessible or malformed.
pub fn admin_token(data_dir: &Path) -> Result<String, SecretError> {
    let path = data_dir.join(ADMIN_TOKEN_FILE);
    let text = load_or_create(&path, || Ok(format!("{ADMIN_TOKEN_PREFIX}{}", BASE64URL_NOPAD.encode(&random()?))))?;
    checked_token(path, &text)
}

/// Loads the admin token, if present.
///
/// # Errors
/// If the file is unreadable or malformed.
pub fn read_admin_token(data_dir: &Path) -> Result<Option<String>, SecretError> {
    let path = data_dir.join(ADMIN_TOKEN_FILE);
    match read_text(&path) {
        Ok(text) => checked_token(path, &text).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(SecretError::File { path, source }),
    }
}

/// Warns about world-readable secrets.
pub fn report_readers(data_dir: &Path) {
    for path in [NODE_KEY_FILE, ADMIN_TOKEN_FILE].map(|name| data_dir.join(name)) {
        if fs::metadata(&path).is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
            let file = path.display();
            tracing::warn!(%file, "every user of this machine can read this secret: run `chmod 600 {file}`");
        }
    }
}

/// Writes an owner-only file atomically.
///
/// # Errors
/// See [`write_whole`].
pub fn write_private(path: &Path, contents: &[u8]) -> io::Result<()> {
    write_whole(path, contents, |_| Ok(()))
}

/// Writes a file atomically and durably. `prepare` receives the empty, owner-only temporary file.
///
/// # Errors
/// If any step fails. The file is never partly written.
pub fn write_whole(path: &Path, contents: &[u8], prepare: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
    name.push(".new");
    let new = path.with_file_name(name);

    // Never reuse a leftover or planted file.
    let _ = fs::remove_file(&new);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    let written = prepare(&file)
        .and_then(|()| file.write_all(contents))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&new, path));
    if written.is_err() {
        let _ = fs::remove_file(&new);
    }
    written?;

    // The rename is durable only once the folder is synced.
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => File::open(folder)?.sync_all(),
        _ => File::open(".")?.sync_all(),
    }
}

/// Reads a secret. It generates one only if the file does not exist, so a damaged secret is never replaced.
fn load_or_create(path: &Path, generate: impl FnOnce() -> Result<String, SecretError>) -> Result<String, SecretError> {
    let unusable = |source| SecretError::File { path: path.to_owned(), source: with_remedy(path, source) };
    match read_text(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let text = generate()?;
            write_private(path, format!("{text}\n").as_bytes()).map_err(unusable)?;
            Ok(text)
        }
        read => read.map_err(unusable),
    }
}

/// Reads a text file, also with a byte order mark or in UTF-16.
fn read_text(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    let text = text::decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
    Ok(text.into_owned())
}

fn checked_token(path: PathBuf, text: &str) -> Result<String, SecretError> {
    let token = text.trim();
    if token.is_empty() || token.len() > TOKEN_BYTES_MAX || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(SecretError::Malformed {
            path,
            expected: "a token on one line; write one into it, or remove it, and the next start creates another",
        });
    }
    Ok(token.to_owned())
}

fn random() -> Result<[u8; SECRET_BYTES], SecretError> {
    let mut bytes = [0; SECRET_BYTES];
    getrandom::fill(&mut bytes).map_err(SecretError::Random)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_secrets_are_made_once_and_only_the_owner_reads_them() {
        let dir = tempfile::tempdir().expect("a folder");
        let (key, token) = (node_key(dir.path()).expect("made"), admin_token(dir.path()).expect("made"));
        assert_eq!(node_key(dir.path()).expect("read").node_id(), key.node_id());
        assert_eq!(admin_token(dir.path()).expect("read"), token);
        assert_eq!(token.strip_prefix("knot_admin_").map(str::len), Some(43));
        for name in [NODE_KEY_FILE, ADMIN_TOKEN_FILE] {
            let mode = fs::metadata(dir.path().join(name)).expect("it is there").permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        assert_eq!(fs::read_dir(dir.path()).expect("readable").count(), 2, "temporary files were left");
    }

    #[test]
    fn existing_token_is_kept() {
        let dir = tempfile::tempdir().expect("a folder");
        assert_eq!(read_admin_token(dir.path()).expect("no file is no error"), None);
        fs::write(dir.path().join(ADMIN_TOKEN_FILE), "shared by three\n").expect("written");
        assert!(admin_token(dir.path()).is_err(), "a token has no spaces");
        fs::write(dir.path().join(ADMIN_TOKEN_FILE), "shared-by-three\n").expect("written");
        assert_eq!(admin_token(dir.path()).expect("read"), "shared-by-three");
    }

    #[test]
    fn a_secret_is_read_however_an_editor_saved_it() {
        let dir = tempfile::tempdir().expect("a folder");
        let key = node_key(dir.path()).expect("made").node_id();
        let path = dir.path().join(NODE_KEY_FILE);
        let text = fs::read_to_string(&path).expect("readable").trim().to_uppercase() + "\r\n";
        fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).expect("written");
        assert_eq!(node_key(dir.path()).expect("read").node_id(), key);
        fs::write(dir.path().join(ADMIN_TOKEN_FILE), "\u{FEFF}shared-by-three\r\n").expect("written");
        assert_eq!(admin_token(dir.path()).expect("read"), "shared-by-three");
    }

    #[test]
    fn a_damaged_key_is_never_replaced() {
        let dir = tempfile::tempdir().expect("a folder");
        fs::write(dir.path().join(NODE_KEY_FILE), "not a key").expect("written");
        let error = node_key(dir.path()).expect_err("it is damaged").to_string();
        assert!(error.contains("node.key is not a node key"), "{error}");
    }
}

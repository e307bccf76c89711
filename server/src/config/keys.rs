//! Reads the `key_file`, and edits the cluster keys in `knot.toml`, preserving comments and order.

use std::fs::{self, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use knot_node::storage::write_whole;
use toml_edit::{Array, DocumentMut, Item, TableLike, Value};

use super::{ClusterKey, ConfigError, KEYS_MAX, KeyRing, Settings, host_name, source};

const LOCK_TIMEOUT: Duration = Duration::from_secs(40);
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// One step of a key rotation, applied to the configuration file.
#[derive(Clone, Debug)]
pub enum KeyChange {
    /// Adds a secondary key.
    Add(String),
    /// Makes the key with this id primary.
    Promote(String),
    /// Removes the key with this id.
    Remove(String),
}

/// Why the cluster keys in the configuration file were not changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyChangeError {
    /// The configuration cannot be read, or is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// No configuration file was named or found.
    #[error("no knot.toml was found to change; name one with --config")]
    NoFile,
    /// This environment variable sets the keys, so a change of the file would have no effect.
    #[error("the keys come from the variable {0}: change it in the server's environment")]
    Variable(&'static str),
    /// This file has no cluster key to rotate.
    #[error("{} has no cluster key: set `key` in [server.cluster]", .0.display())]
    NoCluster(PathBuf),
    /// No key in the file has the requested id.
    #[error("no key {asked} is in the file; it holds {held}")]
    Unknown {
        /// The requested id.
        asked: String,
        /// The ids of the file's keys, separated by commas.
        held: String,
    },
    /// The key with this id is primary, so it cannot be removed.
    #[error("{0} is the primary key: promote another one first")]
    First(String),
    /// The key with this id is the only one, so it cannot be removed.
    #[error("{0} is the only key of this server: first add another with `knot cluster keys add` and promote it")]
    Only(String),
    /// The file could not be locked, read or replaced.
    #[error("cannot change {}: {source}", path.display())]
    Io {
        /// The configuration file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The keys are in a file of their own, which often belongs to a store of secrets.
    #[error("the keys come from `key_file`: edit that file, then send SIGHUP to the server or restart it")]
    KeyFile,
}

/// The result of [`change_keys`]. Blocks other changes until dropped.
#[derive(Debug)]
pub struct ChangedKeys {
    /// The configuration file.
    pub path: PathBuf,
    /// The keys that the file now holds, primary first.
    pub keys: KeyRing,
    _lock: fs::File,
}

/// Edits the file that [`Settings::load`] would read.
pub fn change_keys(file: Option<&Path>, change: &KeyChange) -> Result<ChangedKeys, KeyChangeError> {
    let loaded = Settings::load(file)?;
    ensure_keys_not_in_environment()?;
    let path = loaded.source.ok_or(KeyChangeError::NoFile)?;
    let failed = |source| KeyChangeError::Io { path: path.clone(), source };

    // Reread under the lock, so that concurrent changes are not lost.
    let guard = lock(&path).map_err(failed)?;
    let text = source::read(&path)?;
    let changed = changed_text(&path, &text, change)?;

    // Validate before replacing the file.
    let config = Settings::parse(Some((&path, &changed)), &source::variables()?, &host_name())?.config;
    let keys = config.cluster.ok_or_else(|| KeyChangeError::NoCluster(path.clone()))?.keys;
    replace(&path, &changed).map_err(failed)?;
    Ok(ChangedKeys { path, keys, _lock: guard })
}

/// Refuses a change of the file that a variable would override.
fn ensure_keys_not_in_environment() -> Result<(), KeyChangeError> {
    for variable in ["KNOT_CLUSTER_KEY", "KNOT_CLUSTER_KEYS"] {
        if std::env::var_os(variable).is_some_and(|text| !text.is_empty()) {
            return Err(KeyChangeError::Variable(variable));
        }
    }
    if std::env::var_os("KNOT_CLUSTER_KEY_FILE").is_some_and(|text| !text.is_empty()) {
        return Err(KeyChangeError::KeyFile);
    }
    Ok(())
}

/// Reads one key from each line that is not blank or a comment. An error never quotes the file.
pub(super) fn read_file(path: &Path) -> Result<KeyRing, String> {
    let text = source::read(path).map_err(|error| error.to_string())?;
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if !line.is_empty() && !line.starts_with('#') {
            keys.push(ClusterKey::new(line).map_err(|error| format!("{}:{number}: {error}", path.display()))?);
        }
    }

    let mut keys = keys.into_iter();
    match keys.next() {
        Some(first) if keys.len() < KEYS_MAX => Ok(KeyRing::new(first, keys)),
        _ => Err(format!("{} must hold 1 to {KEYS_MAX} keys from `knot genkey`, one on each line", path.display())),
    }
}

/// Applies a change to the text of the configuration file, and returns the new text.
fn changed_text(path: &Path, text: &str, change: &KeyChange) -> Result<String, KeyChangeError> {
    let no_cluster = || KeyChangeError::NoCluster(path.to_owned());
    let mut document: DocumentMut = text.parse().map_err(|_| no_cluster())?;
    let section = document.get_mut("server").and_then(|server| server.get_mut("cluster"));
    let cluster = section.and_then(Item::as_table_like_mut).ok_or_else(no_cluster)?;

    let mut keys = listed_keys(cluster);
    if keys.is_empty() {
        return Err(if cluster.contains_key("key_file") { KeyChangeError::KeyFile } else { no_cluster() });
    }
    apply_change(&mut keys, change)?;
    store_keys(cluster, &keys);
    Ok(document.to_string())
}

/// The values of `key` and `keys` in `[server.cluster]`, primary first.
fn listed_keys(cluster: &dyn TableLike) -> Vec<String> {
    let one = cluster.get("key").and_then(Item::as_str).map(str::to_owned);
    let several = cluster.get("keys").and_then(Item::as_array);
    let several = several.into_iter().flatten().filter_map(|key| key.as_str().map(str::to_owned));
    one.into_iter().chain(several).collect()
}

fn apply_change(keys: &mut Vec<String>, change: &KeyChange) -> Result<(), KeyChangeError> {
    match change {
        KeyChange::Add(key) if keys.contains(key) => {}
        KeyChange::Add(key) => keys.push(key.clone()),
        KeyChange::Promote(asked) => {
            let at = position(keys, asked)?;
            keys[..=at].rotate_right(1);
        }
        KeyChange::Remove(asked) => match position(keys, asked)? {
            0 if keys.len() == 1 => return Err(KeyChangeError::Only(asked.clone())),
            0 => return Err(KeyChangeError::First(asked.clone())),
            at => drop(keys.remove(at)),
        },
    }
    Ok(())
}

/// Writes the setting `keys`. It replaces `key`, and takes over the comments around it.
fn store_keys(cluster: &mut dyn TableLike, keys: &[String]) {
    let mut list = Value::Array(keys.iter().collect::<Array>());
    if let Some(held) = cluster.get_mut("keys") {
        keep_decor(&mut list, held);
        *held = Item::Value(list);
        cluster.remove("key");
    } else {
        let decor = cluster.key("key").map(|key| key.leaf_decor().clone());
        if let Some(key) = cluster.remove("key") {
            keep_decor(&mut list, &key);
        }
        cluster.insert("keys", Item::Value(list));
        if let (Some(mut key), Some(decor)) = (cluster.key_mut("keys"), decor) {
            *key.leaf_decor_mut() = decor;
        }
    }
}

/// Copies the comments and white space around a value, which toml_edit calls its *decor*.
fn keep_decor(value: &mut Value, before: &Item) {
    if let Some(before) = before.as_value() {
        *value.decor_mut() = before.decor().clone();
    }
}

/// The position of the key whose id is `asked`.
fn position(keys: &[String], asked: &str) -> Result<usize, KeyChangeError> {
    let ids: Vec<String> = keys
        .iter()
        .map(|key| ClusterKey::new(key).map_or_else(|_| String::new(), |key| key.id().to_string()))
        .collect();
    let unknown = || KeyChangeError::Unknown { asked: asked.to_owned(), held: ids.join(", ") };
    ids.iter().position(|id| id == asked).ok_or_else(unknown)
}

/// Locks the folder, since each change replaces the file.
fn lock(path: &Path) -> io::Result<fs::File> {
    let path = fs::canonicalize(path)?;
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let opened = fs::File::open(folder)?;

    let until = Instant::now() + LOCK_TIMEOUT;
    loop {
        match opened.try_lock() {
            Ok(()) => return Ok(opened),
            Err(TryLockError::WouldBlock) if Instant::now() < until => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::WouldBlock) => {
                let why = format!("another command has locked {} for {} s", folder.display(), LOCK_TIMEOUT.as_secs());
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Replaces a file atomically, and preserves its owner and permissions.
pub(crate) fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let before = fs::metadata(&path)?;
    write_whole(&path, text.as_bytes(), |file| {
        chown(file, &before)?;
        file.set_permissions(before.permissions())
    })
}

/// Gives `file` the owner and group of `like`. This needs no privileges if they match already.
fn chown(file: &fs::File, like: &fs::Metadata) -> io::Result<()> {
    let made = file.metadata()?;
    if (made.uid(), made.gid()) == (like.uid(), like.gid()) {
        return Ok(());
    }
    std::os::unix::fs::fchown(file, Some(like.uid()), Some(like.gid()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const OLD: &str = "0123456789abcdefghijklmnopqrstuv";
    const NEW: &str = "NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl";

    fn id(key: &str) -> String {
        ClusterKey::new(key).unwrap().id().to_string()
    }

    fn after(text: &str, change: &KeyChange) -> Result<String, String> {
        changed_text(Path::new("knot.toml"), text, change).map_err(|error| error.to_string())
    }

    #[test]
    fn rotation_preserves_the_rest_of_the_file() {
        let text = format!(
            "# ours\n[server]\nzone = 'au' # here\n\n[server.cluster]\n# the secret\nkey = '{OLD}'\npeers = ['a']\n"
        );
        let added = after(&text, &KeyChange::Add(NEW.to_owned())).unwrap();
        assert!(added.contains(&format!("# the secret\nkeys = [\"{OLD}\", \"{NEW}\"]")), "{added}");
        assert!(
            added.starts_with("# ours\n[server]\nzone = 'au' # here\n") && added.contains("peers = ['a']"),
            "{added}"
        );
        assert_eq!(after(&added, &KeyChange::Add(NEW.to_owned())).unwrap(), added);
        let promoted = after(&added, &KeyChange::Promote(id(NEW))).unwrap();
        assert!(promoted.contains(&format!("keys = [\"{NEW}\", \"{OLD}\"]")), "{promoted}");
        let removed = after(&promoted, &KeyChange::Remove(id(OLD))).unwrap();
        assert!(removed.contains(&format!("keys = [\"{NEW}\"]")), "{removed}");
        let config = Settings::parse(Some((Path::new("knot.toml"), &removed)), &BTreeMap::new(), "box").unwrap().config;
        assert_eq!(config.cluster.unwrap().keys.first().id().to_string(), id(NEW));
    }

    #[test]
    fn comments_beside_the_keys_stay() {
        let text = format!("[server.cluster]\nkey = '{OLD}' # of 2025\nname = 'x' # ours\n");
        let added = after(&text, &KeyChange::Add(NEW.to_owned())).unwrap();
        assert!(added.contains(&format!("keys = [\"{OLD}\", \"{NEW}\"] # of 2025\n")), "{added}");
        let removed = after(&added, &KeyChange::Promote(id(NEW))).unwrap();
        let removed = after(&removed, &KeyChange::Remove(id(OLD))).unwrap();
        assert!(removed.contains(&format!("keys = [\"{NEW}\"] # of 2025\n")), "{removed}");
        assert!(removed.contains("name = 'x' # ours"), "{removed}");
    }

    #[test]
    fn unsafe_key_changes_are_rejected() {
        let text = format!("[server.cluster]\nkeys = ['{OLD}', '{NEW}']\n");
        assert!(after(&text, &KeyChange::Remove(id(OLD))).unwrap_err().contains("promote another one first"));
        let one = format!("[server.cluster]\nkey = '{OLD}'\n");
        assert!(after(&one, &KeyChange::Remove(id(OLD))).unwrap_err().contains("is the only key"));
        let unknown = after(&text, &KeyChange::Promote("00000000".to_owned())).unwrap_err();
        assert!(unknown.contains(&format!("it holds {}, {}", id(OLD), id(NEW))), "{unknown}");
        assert!(after("[server]\n", &KeyChange::Add(NEW.to_owned())).unwrap_err().contains("no cluster key"));
    }

    #[test]
    fn a_file_keeps_its_permissions() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("knot.toml");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        replace(&path, "new").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}

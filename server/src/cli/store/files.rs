//! The steps of a recovery that touch single files of a data folder. The image has no shell, `cat`, `cp` or `rm`.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use clap::ValueEnum;
use knot_node::storage::{ACCEPT_LOSS_NAME, ADMIN_TOKEN_FILE, LOCK_NAME, NODE_KEY_FILE, RETIRED_NAME};
use knot_node::tls::{CERT_FILE, KEY_FILE};

use crate::cli::error::CliError;
use crate::cli::output::print;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(in crate::cli) enum Shown {
    /// cert.pem, for --cacert
    Certificate,
    /// admin.token, which has all permissions
    AdminToken,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(in crate::cli) enum Removed {
    /// cert.pem and key.pem; the next start creates a certificate
    Certificate,
    /// admin.token; the next start creates another
    AdminToken,
    /// node.key; the server then joins as a new member, with its data
    NodeKey,
    /// retired; the server can then join again
    Retired,
}

pub(super) fn show(folder: &Path, what: Shown) -> Result<(), CliError> {
    let path = folder.join(match what {
        Shown::Certificate => CERT_FILE,
        Shown::AdminToken => ADMIN_TOKEN_FILE,
    });
    print(fs::read_to_string(&path).map_err(|error| CliError::cannot("read", &path, error))?.trim_end())
}

pub(super) fn remove(folder: &Path, what: Removed) -> Result<(), CliError> {
    let names: &[&str] = match what {
        Removed::Certificate => &[CERT_FILE, KEY_FILE],
        Removed::AdminToken => &[ADMIN_TOKEN_FILE],
        Removed::NodeKey => &[NODE_KEY_FILE],
        Removed::Retired => &[RETIRED_NAME],
    };

    for name in names {
        let path = folder.join(name);
        fs::remove_file(&path).map_err(|error| CliError::cannot("remove", &path, error))?;
    }
    print(format_args!("removed {}; start or restart the server", names.join(" and ")))
}

pub(super) fn accept_data_loss(folder: &Path) -> Result<(), CliError> {
    let _lock = lock_stopped(folder)?;
    let path = folder.join(ACCEPT_LOSS_NAME);
    File::create(&path).map_err(|error| CliError::cannot("create", &path, error))?;
    print("the next start gives up what its error has counted")
}

pub(super) fn copy(folder: &Path, to: &Path) -> Result<(), CliError> {
    let _lock = lock_stopped(folder)?;

    // A copy within the folder would contain itself.
    let parent = std::path::absolute(to).ok().and_then(|to| to.parent()?.canonicalize().ok());
    if parent.zip(folder.canonicalize().ok()).is_some_and(|(parent, folder)| parent.starts_with(folder)) {
        return Err(CliError::Usage(format!("{} is within the data folder; choose another place", to.display())));
    }

    copy_tree(folder, to)?;
    print(format_args!("copied to {}; never run a server on both", to.display()))
}

/// Copies a folder to a new one, and syncs the copy.
fn copy_tree(from: &Path, to: &Path) -> Result<(), CliError> {
    DirBuilder::new().mode(0o700).create(to).map_err(|error| CliError::cannot("create", to, error))?;

    for entry in fs::read_dir(from).map_err(|error| CliError::cannot("read", from, error))? {
        let entry = entry.map_err(|error| CliError::cannot("read", from, error))?;
        // The root of a volume has this folder, which only root may read.
        if entry.file_name() == "lost+found" {
            continue;
        }

        let source = entry.path();
        let target = to.join(entry.file_name());
        if source.is_dir() {
            copy_tree(&source, &target)?;
        } else {
            let copied = fs::copy(&source, &target).and_then(|_| File::open(&target)?.sync_all());
            copied.map_err(|error| CliError::cannot("copy", &source, error))?;
        }
    }
    File::open(to).and_then(|folder| folder.sync_all()).map_err(|error| CliError::cannot("sync", to, error))
}

/// Keeps servers from starting on the folder while the result lives. Fails if one runs there, or never has.
fn lock_stopped(folder: &Path) -> Result<Option<File>, CliError> {
    let path = folder.join(LOCK_NAME);
    let lock = match File::open(&path) {
        Ok(lock) => lock,
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(CliError::cannot("read", &path, error)),
        Err(_) if folder.join(NODE_KEY_FILE).exists() => return Ok(None),
        Err(_) => return Err(CliError::Usage(format!("{} is not a server's data folder", folder.display()))),
    };

    match lock.try_lock_shared() {
        Ok(()) => Ok(Some(lock)),
        Err(TryLockError::WouldBlock) => {
            Err(CliError::Usage(format!("a server runs on {}: stop it first", folder.display())))
        }
        Err(TryLockError::Error(error)) => Err(CliError::cannot("lock", &path, error)),
    }
}

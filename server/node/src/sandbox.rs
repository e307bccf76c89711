//! Adds a hint to a file error if knot's systemd unit has caused it.
//!
//! The unit hides some folders from the server, and makes most others read-only. An operator who looks at the same path
//! in a shell sees nothing wrong, so the error must name the unit's setting.

use std::io::{self, ErrorKind};
use std::path::Path;

const HOME_FOLDERS: [&str; 3] = ["/home", "/root", "/run/user"];
const TEMPORARY_FOLDERS: [&str; 2] = ["/tmp", "/var/tmp"];

/// Whether systemd runs this process with a state directory, as knot's unit does. A leaf's user service has none.
#[must_use]
pub fn is_active() -> bool {
    ["INVOCATION_ID", "STATE_DIRECTORY"].iter().all(|name| std::env::var_os(name).is_some())
}

/// Whether the path is in a folder that systemd deletes when the service stops.
#[must_use]
pub fn is_temporary(path: &Path) -> bool {
    is_active() && is_in(path, &TEMPORARY_FOLDERS)
}

/// Adds the unit's setting to an error on `path`, if one can have caused it.
#[must_use]
pub fn explain(path: &Path, error: io::Error) -> io::Error {
    match remedy(path, error.kind()) {
        Some(remedy) => io::Error::new(error.kind(), format!("{error}; {remedy}")),
        None => error,
    }
}

/// Names the setting that can have caused an error of this kind, and what to write instead.
pub(crate) fn remedy(path: &Path, kind: ErrorKind) -> Option<String> {
    if !is_active() {
        return None;
    }

    let path = std::path::absolute(path).ok()?;
    let shown = path.display();
    let is_hidden = matches!(kind, ErrorKind::NotFound | ErrorKind::PermissionDenied);
    if kind == ErrorKind::ReadOnlyFilesystem {
        Some(format!(
            "the unit's ProtectSystem makes all other folders read-only: create {shown}, and add ReadWritePaths={shown} with `systemctl edit knot`"
        ))
    } else if is_hidden && is_in(&path, &HOME_FOLDERS) {
        Some(format!(
            "the unit's ProtectHome hides {shown}: move it, or set ProtectHome=read-only with `systemctl edit knot`, and add it to ReadWritePaths if the server writes there"
        ))
    } else if is_hidden && is_in(&path, &TEMPORARY_FOLDERS) {
        Some(format!("the unit's PrivateTmp hides {shown}: move it out of the temporary folder"))
    } else {
        None
    }
}

fn is_in(path: &Path, folders: &[&str]) -> bool {
    folders.iter().any(|folder| path.starts_with(folder))
}

//! Runtime discovery.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Deserialize;

use super::client::{ApiVersion, Call, Client, Failure};
use super::error::shortened;
use super::{GREETING_TIMEOUT, Missing, Owner, Runtime};
use crate::templates::Platform;

/// The path of `knot-podman.socket`, which knot's packages install. Unlike Podman's own sockets, the user `knot` can
/// open it in its sandbox.
const PACKAGED_SOCKET: &str = "/run/knot-podman.sock";

/// The response to `GET /version`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Version {
    version: String,
    api_version: String,
    #[serde(rename = "MinAPIVersion")]
    min_api_version: Option<String>,
    components: Option<Vec<Component>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Component {
    name: String,
    version: String,
}

/// Candidate sockets in order of preference. `DOCKER_HOST` overrides all defaults and must be local.
pub fn sockets(docker_host: Option<&str>, runtime_dir: Option<&str>) -> Result<Vec<PathBuf>, Missing> {
    if let Some(host) = docker_host.filter(|host| !host.is_empty()) {
        let path = host.strip_prefix("unix://").unwrap_or(host);
        if !path.starts_with('/') {
            return Err(Missing::NotLocal(host.to_owned()));
        }
        return Ok(vec![PathBuf::from(path)]);
    }

    let runtime_dir = runtime_dir.filter(|folder| folder.starts_with('/'));
    let rootless = |socket| runtime_dir.map(|folder| Path::new(folder).join(socket));
    let podman = [Some(PathBuf::from("/run/podman/podman.sock")), rootless("podman/podman.sock")];
    let docker = [Some(PathBuf::from("/var/run/docker.sock")), rootless("docker.sock")];
    Ok(podman.into_iter().chain(docker).flatten().chain([PACKAGED_SOCKET.into()]).collect())
}

/// Connects to the first socket that works. If none does, the error names the first broken one.
pub(super) async fn find(sockets: &[PathBuf], owner: Owner) -> Result<Runtime, Missing> {
    let mut first_broken = None;
    for socket in sockets {
        match probe(socket).await {
            Ok((client, version)) => {
                let (platform, version) = identify(&version);
                return Ok(Runtime {
                    client,
                    platform,
                    version,
                    owner,
                    creation_lock: Arc::default(),
                    network_lock: Arc::default(),
                });
            }
            Err(ProbeError::Absent) => {}
            Err(ProbeError::Broken(message)) => {
                first_broken = first_broken.or(Some(Missing::NotOne { socket: socket.clone(), message }));
            }
        }
    }

    let places: Vec<String> = sockets.iter().map(|socket| socket.display().to_string()).collect();
    Err(first_broken.unwrap_or(Missing::Nowhere { places: places.join(", ") }))
}

/// Why a socket cannot be used.
enum ProbeError {
    Absent,
    /// The socket exists. Holds what went wrong, with a hint.
    Broken(String),
}

/// Asks a socket for its version, and returns a client that uses a common version of the API.
async fn probe(socket: &Path) -> Result<(Client, Version), ProbeError> {
    let client = Client::new(socket);
    let version: Version = match tokio::time::timeout(GREETING_TIMEOUT, client.read(Call::get("/version"))).await {
        Ok(Ok(version)) => version,
        Ok(Err(Failure::Absent)) => return Err(ProbeError::Absent),
        Ok(Err(failure)) => return Err(ProbeError::Broken(with_hint(&failure))),
        Err(_) => {
            return Err(ProbeError::Broken(format!("no response within {GREETING_TIMEOUT:?}; restart the runtime")));
        }
    };

    match ApiVersion::negotiate(&version.api_version, version.min_api_version.as_deref()) {
        Some(negotiated) => Ok((client.with_version(negotiated), version)),
        None => {
            let message = format!("it names no API version (\"{}\")", version.api_version);
            Err(ProbeError::Broken(with_hint(&Failure::Unreachable(message))))
        }
    }
}

fn with_hint(failure: &Failure) -> String {
    let message = shortened(&failure.to_string());
    let fix = if message.contains("ermission denied") {
        "for Podman, run `systemctl enable --now knot-podman.socket`; for Docker, add knot's user to the socket's group and restart knot"
    } else if message.contains("onnection refused") {
        "nothing listens there; start the runtime"
    } else {
        "start a runtime there, or set DOCKER_HOST"
    };
    format!("{message}; {fix}")
}

/// Tells Podman from Docker, and returns the runtime's own version.
fn identify(version: &Version) -> (Platform, String) {
    let mut components = version.components.iter().flatten();
    let podman = components.find(|component| component.name.to_ascii_lowercase().contains("podman"));
    match podman {
        Some(podman) => (Platform::Podman, podman.version.clone()),
        None if version.version.is_empty() => (Platform::Docker, "(unknown version)".to_owned()),
        None => (Platform::Docker, version.version.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_host_overrides_default_sockets() {
        let paths = |docker_host, runtime_dir| {
            let sockets = sockets(docker_host, runtime_dir).unwrap();
            sockets.iter().map(|socket| socket.display().to_string()).collect::<Vec<_>>()
        };
        let usual = ["/run/podman/podman.sock", "/var/run/docker.sock", "/run/knot-podman.sock"];
        assert_eq!(paths(None, None), usual);
        assert_eq!(paths(Some(""), Some("")), usual);
        let of_user = paths(None, Some("/run/user/7"));
        assert_eq!(
            (of_user[1].as_str(), of_user[3].as_str()),
            ("/run/user/7/podman/podman.sock", "/run/user/7/docker.sock")
        );
        assert_eq!(paths(Some("unix:///tmp/d.sock"), Some("/run/user/7")), ["/tmp/d.sock"]);
        let error = sockets(Some("tcp://10.0.0.5:2375"), None).unwrap_err().to_string();
        assert!(error.starts_with("DOCKER_HOST is tcp://10.0.0.5:2375, and knot"), "{error}");
    }
}

//! Container runtime errors.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::client::Failure;
use super::{CONTAINERS_MAX, NOT_FOUND};

const MESSAGE_BYTES_MAX: usize = 1024;

/// Why no runtime is available.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Missing {
    /// None of the sockets exists.
    #[error(
        "no container runtime was found at {places}: install Podman and run `systemctl enable --now knot-podman.socket` (without knot's package: `podman.socket`), or install Docker, or set DOCKER_HOST"
    )]
    Nowhere {
        /// The paths that were tried.
        places: String,
    },
    /// A socket exists but did not answer as Docker or Podman.
    #[error("{} is not a container runtime: {message}", socket.display())]
    NotOne {
        /// The path that was tried.
        socket: PathBuf,
        /// What went wrong.
        message: String,
    },
    /// `DOCKER_HOST` has this value, which is not a Unix socket.
    #[error("DOCKER_HOST is {0}, and knot supports only local runtimes: use unix:///path/to/socket")]
    NotLocal(String),
}

/// Why a call to the runtime failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RuntimeError {
    /// The call took too long. The runtime may still complete it.
    #[error("{runtime} did not {what} within {limit:?}: check it with `podman ps` or `docker ps`")]
    Timeout {
        /// The runtime's name and version.
        runtime: String,
        /// The action, such as `list containers`.
        what: String,
        /// How long the server waited.
        limit: Duration,
    },
    /// The socket is gone, or the connection failed.
    #[error("{runtime} does not answer at {}: {message}; check that it is running", socket.display())]
    Unreachable {
        /// The runtime's name and version.
        runtime: String,
        /// The path that was used.
        socket: PathBuf,
        /// The cause, as one line.
        message: String,
    },
    /// The runtime answered with an error.
    #[error("{runtime} did not {what}: {message}")]
    Refused {
        /// The runtime's name and version.
        runtime: String,
        /// The action, such as `list containers`.
        what: String,
        /// The HTTP status.
        status: u16,
        /// The runtime's explanation, as one line.
        message: String,
    },
    /// The pull failed.
    #[error(
        "image {image} is not on this server and could not be fetched: {message}; check its name and the connection to the registry"
    )]
    NoImage {
        /// The image as the template names it.
        image: String,
        /// The cause of the failure.
        message: String,
    },
    /// A container of a later generation exists.
    #[error("start {asked} of space {space} was superseded by start {here}: start the space again")]
    Newer {
        /// The space's id.
        space: String,
        /// The generation of this start.
        asked: u64,
        /// The highest generation among the local containers.
        here: u64,
    },
    /// The container's name belongs to a container of another space or program.
    #[error(
        "another container is called {name}: the template's container_name should include ${{{{ .space.id }}}}, or leave it out"
    )]
    NameTaken {
        /// The name that is in use.
        name: String,
    },
    /// A volume of that name exists, and this space did not create it.
    #[error("volume {name} belongs to {}: its name should include ${{{{ .space.id }}}}", if owner.is_empty() { "something else".to_owned() } else { format!("space {owner}") })]
    ForeignVolume {
        /// The volume's name, with variables resolved.
        name: String,
        /// A space id, or empty.
        owner: String,
    },
    /// The range for the networks of owners is used up.
    #[error(
        "other networks, the server's routes or its peers take all addresses of {range}: set `network_range` in [server.spaces] to a free range"
    )]
    #[non_exhaustive]
    NoSubnet {
        /// The configured range.
        range: String,
    },
    /// The server has reached [`CONTAINERS_MAX`].
    #[error("this server has {found} containers and the limit is {CONTAINERS_MAX}: remove spaces, or add servers")]
    TooMany {
        /// Its containers, running or not.
        found: usize,
    },
    /// A fixed port of the server is in use.
    #[error(
        "a port is taken on this server ({message}): in the template's ports, write only the container's port, as `80`, so that each space gets a free one"
    )]
    PortTaken {
        /// The runtime's explanation, as one line.
        message: String,
    },
    /// Every port in a range of the server's ports is in use.
    #[error("the ports {range} are all taken on this server: stop another space, or widen the range in the template")]
    NoFreePort {
        /// Such as `8000-8099`.
        range: String,
    },
    /// Another server has a container of the space in the same runtime.
    #[error(
        "container {container} of another server has this space's volumes: if a restore has replaced that server, run `podman rm --force {container}` or `docker rm --force {container}`, and start the space again"
    )]
    VolumesHeld {
        /// The beginning of its id.
        container: String,
    },
    /// After a rename, an existing volume fits the template's declarations in more than one way.
    #[error(
        "cannot tell where volume {name} belongs now: undo the last change of a name or field, or create a new space"
    )]
    AmbiguousVolume {
        /// The existing volume.
        name: String,
    },
    /// Nomad cannot run the space. Holds the whole message.
    #[error("{0}")]
    Scheduler(String),
    /// A space that was renamed or transferred while it ran still has this space's name in the owner's network.
    #[error(
        "the space {space} was called {name} at its start, and still answers to that name: restart it, and start this space again"
    )]
    #[non_exhaustive]
    NameInUse {
        /// The name of both spaces.
        name: String,
        /// The id of the other space.
        space: String,
    },
}

impl RuntimeError {
    pub(crate) fn from_failure(failure: Failure, what: &str, runtime: &str, socket: &Path) -> Self {
        let runtime = runtime.to_owned();
        match failure {
            Failure::Refused(status, message) => {
                // Podman reports an internal error for a container or volume that is removed during the call.
                let is_gone = ["no such container", "no such volume"].iter().any(|end| message.ends_with(end));
                let status = if is_gone { NOT_FOUND } else { status };
                Self::Refused { runtime, what: what.to_owned(), status, message: shortened(&message) }
            }
            Failure::Absent | Failure::Unreachable(_) => {
                Self::Unreachable { runtime, socket: socket.to_owned(), message: shortened(&failure.to_string()) }
            }
        }
    }
}

/// The text as one line of at most [`MESSAGE_BYTES_MAX`] bytes.
pub(crate) fn shortened(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    line[..line.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_shortened_to_one_line() {
        let refused = |message: &str| {
            let failure = Failure::Refused(500, message.to_owned());
            RuntimeError::from_failure(failure, "start it", "Podman 4", Path::new("/p.sock")).to_string()
        };
        assert_eq!(refused("no\n such  port"), "Podman 4 did not start it: no such port");
        assert_eq!(refused(&"é".repeat(2000)).len(), "Podman 4 did not start it: ".len() + MESSAGE_BYTES_MAX);
        let gone =
            RuntimeError::from_failure(Failure::Absent, "start it", "Podman 4", Path::new("/p.sock")).to_string();
        assert!(gone.starts_with("Podman 4 does not answer at /p.sock: socket not found; check"), "{gone}");
    }

    #[test]
    fn hints_use_template_syntax() {
        let name = RuntimeError::NameTaken { name: "web".to_owned() }.to_string();
        assert!(name.contains("include ${{ .space.id }}, or"), "{name}");
        let owner = |owner: &str| RuntimeError::ForeignVolume { name: "home".to_owned(), owner: owner.to_owned() };
        assert!(
            owner("")
                .to_string()
                .starts_with("volume home belongs to something else: its name should include ${{ .space")
        );
        assert!(owner("s1").to_string().starts_with("volume home belongs to space s1: "));
    }
}

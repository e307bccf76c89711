//! Container runtime errors.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::CONTAINERS_MAX;
use super::client::Failure;

const MESSAGE_BYTES_MAX: usize = 1024;

/// Why no runtime is available.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Missing {
    #[error(
        "no container runtime was found at {places}: install Podman and run `systemctl enable --now knot-podman.socket` (without knot's package: `podman.socket`), or install Docker, or set DOCKER_HOST"
    )]
    Nowhere { places: String },
    #[error("{} is not a container runtime: {message}", socket.display())]
    NotOne { socket: PathBuf, message: String },
    #[error("DOCKER_HOST is {0}, and knot supports only local runtimes: use unix:///path/to/socket")]
    NotLocal(String),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RuntimeError {
    #[error("{runtime} did not {what} within {limit:?}: check it with `podman ps` or `docker ps`")]
    Timeout { runtime: String, what: String, limit: Duration },
    #[error("{runtime} does not answer at {}: {message}; check that it is running", socket.display())]
    Unreachable { runtime: String, socket: PathBuf, message: String },
    #[error("{runtime} did not {what}: {message}")]
    Refused { runtime: String, what: String, status: u16, message: String },
    #[error(
        "image {image} is not on this server and could not be fetched: {message}; check its name and the connection to the registry"
    )]
    NoImage { image: String, message: String },
    #[error("start {asked} of space {space} was superseded by start {here}: start the space again")]
    Newer { space: String, asked: u64, here: u64 },
    #[error(
        "another container is called {name}: the template's container_name should include ${{{{ .space.id }}}}, or leave it out"
    )]
    NameTaken { name: String },
    #[error("volume {name} belongs to {}: its name should include ${{{{ .space.id }}}}", if owner.is_empty() { "something else".to_owned() } else { format!("space {owner}") })]
    ForeignVolume {
        name: String,
        /// A space id, or empty.
        owner: String,
    },
    #[error("this server has {found} containers and the limit is {CONTAINERS_MAX}: remove spaces, or add servers")]
    TooMany { found: usize },
}

impl RuntimeError {
    pub(super) fn of(failure: Failure, what: &str, runtime: &str, socket: &Path) -> Self {
        let (runtime, what) = (runtime.to_owned(), what.to_owned());
        match failure {
            Failure::Refused(status, message) => Self::Refused { runtime, what, status, message: shortened(&message) },
            Failure::Absent | Failure::Unreachable(_) => {
                Self::Unreachable { runtime, socket: socket.to_owned(), message: shortened(&failure.to_string()) }
            }
        }
    }
}

pub(super) fn shortened(text: &str) -> String {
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
            RuntimeError::of(failure, "start it", "Podman 4", Path::new("/p.sock")).to_string()
        };
        assert_eq!(refused("no\n such  port"), "Podman 4 did not start it: no such port");
        assert_eq!(refused(&"é".repeat(2000)).len(), "Podman 4 did not start it: ".len() + MESSAGE_BYTES_MAX);
        let gone = RuntimeError::of(Failure::Absent, "start it", "Podman 4", Path::new("/p.sock")).to_string();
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

//! Containers as the API describes them. States are kept as text, because Podman has some that Docker's documentation does
//! not list.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;

use serde::Deserialize;

/// A container in a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Summary {
    pub(super) id: String,
    pub(super) state: String,
    /// In seconds since 1970.
    pub(super) created: i64,
    pub(super) labels: Option<HashMap<String, String>>,
    pub(super) ports: Option<Vec<ListedPort>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ListedPort {
    pub(super) public_port: u16,
}

/// The states of both runtimes, grouped by what knot does about them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Created,
    /// Running, paused, or about to run again.
    Running,
    Exited,
    Removing,
    /// Partly removed by Docker. It can be removed again but not started.
    Dead,
}

impl Phase {
    pub(super) fn may_start(self) -> bool {
        match self {
            Self::Created | Self::Running | Self::Exited => true,
            Self::Removing | Self::Dead => false,
        }
    }
}

impl Summary {
    pub(super) fn phase(&self) -> Phase {
        match self.state.as_str() {
            "created" | "configured" | "initialized" => Phase::Created,
            "running" | "paused" | "restarting" | "stopping" => Phase::Running,
            "removing" => Phase::Removing,
            "dead" => Phase::Dead,
            _ => Phase::Exited,
        }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.state == "paused"
    }

    /// The value of a label; empty if it is missing.
    pub(super) fn label(&self, name: &str) -> &str {
        self.labels.as_ref().and_then(|labels| labels.get(name)).map_or("", String::as_str)
    }
}

/// A container that has been inspected.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Details {
    pub(super) state: ExitState,
    pub(super) config: Config,
    #[serde(rename = "ExecIDs")]
    pub(super) exec_ids: Option<Vec<String>>,
    pub(super) network_settings: Option<NetworkSettings>,
    pub(super) mounts: Option<Vec<Mount>>,
}

/// A volume or a path of the host in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Mount {
    pub(crate) destination: PathBuf,
    #[serde(rename = "RW")]
    pub(crate) is_writable: bool,
    name: String,
}

impl Mount {
    /// Whether this is an anonymous volume, which is removed with its container. The runtime names it with 64
    /// hexadecimal digits.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.name.len() == 64 && self.name.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

/// The settings of a container, or the defaults of an image.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Config {
    pub(super) tty: bool,
    pub(super) working_dir: String,
    pub(super) user: String,
    pub(super) env: Option<Vec<String>>,
    pub(super) entrypoint: Option<Words>,
    pub(super) cmd: Option<Words>,
}

/// The API allows a single word in place of a list.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum Words {
    One(String),
    Many(Vec<String>),
}

impl Words {
    pub(super) fn into_vec(self) -> Vec<String> {
        match self {
            Self::One(word) if word.is_empty() => Vec::new(),
            Self::One(word) => vec![word],
            Self::Many(words) => words,
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    /// By container port, such as `80/tcp`.
    pub(super) ports: Option<BTreeMap<String, Option<Vec<Binding>>>>,
}

/// The address on the server at which a container's port is published.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Binding {
    pub(super) host_ip: String,
    pub(super) host_port: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Image {
    pub(super) config: Option<Config>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ExitState {
    pub(super) exit_code: i64,
    pub(super) pid: i64,
    #[serde(rename = "OOMKilled")]
    pub(super) is_out_of_memory: bool,
}

/// The response to the creation of a container or a command.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Created {
    pub(crate) id: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_of_both_runtimes_are_parsed() {
        let json = r#"[{"Id": "a", "State": "stopped", "Labels": null, "Ports": []},
            {"Id": "b", "State": "running", "Created": 7, "Labels": {"knot.space": "s1"}}, {"Id": "c", "State": "removing"},
            {"Id": "d", "State": "dead"}]"#;
        let listed: Vec<Summary> = serde_json::from_str(json).unwrap();
        let phases: Vec<Phase> = listed.iter().map(Summary::phase).collect();
        assert_eq!(phases, [Phase::Exited, Phase::Running, Phase::Removing, Phase::Dead]);
        assert_eq!((listed[0].label("knot.space"), listed[1].label("knot.space")), ("", "s1"));
        let details: Details = serde_json::from_str(r#"{"State": {"Status": "stopped", "ExitCode": 3}}"#).unwrap();
        assert_eq!(details.state.exit_code, 3);
    }
}

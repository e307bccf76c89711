//! Containers as the API describes them. States are kept as text, because Podman has some that Docker's documentation does
//! not list.

use std::collections::HashMap;

use serde::Deserialize;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Summary {
    pub(super) id: String,
    pub(super) state: String,
    /// In seconds since 1970.
    pub(super) created: i64,
    pub(super) labels: Option<HashMap<String, String>>,
}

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

    pub(super) fn label(&self, name: &str) -> &str {
        self.labels.as_ref().and_then(|labels| labels.get(name)).map_or("", String::as_str)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Details {
    pub(super) state: ExitState,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ExitState {
    pub(super) exit_code: i64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Created {
    pub(super) id: String,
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

//! The settings of a run that can return to their defaults one by one.
//!
//! A table's settings are found through the keys in its file, so a new key needs no code here.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::scenario::{DiskSpec, FaultOptions, Fields, NetworkSpec, NodeSpec, without_key};
use crate::search::input::Input;

#[derive(Debug)]
pub(super) enum Setting {
    Knob(String),
    /// All options of the fault with this index. Some are invalid without another.
    FaultOptions(usize),
    FaultOption(usize, String),
    Bound(String),
    /// A key of the table `[swarm]`.
    #[cfg(feature = "l2")]
    Swarm(String),
    /// An option of all writes of a swarm.
    #[cfg(feature = "l2")]
    WriteOption(&'static str),
    /// The background rates of loss, duplication and reordering.
    Noise,
    Network,
    Sealed,
    Core,
    Disk,
    /// All of each node but its name and its zone.
    Nodes,
    /// The peers that operations wait for.
    Replicas,
    Administrators,
    Tenants,
}

/// The settings that differ from their defaults.
pub(super) fn changed_in(input: &Input) -> Vec<Setting> {
    let (scenario, tuning) = (input.scenario(), input.tuning());
    let mut settings: Vec<Setting> = tuning.knobs.keys().cloned().map(Setting::Knob).collect();
    for (index, fault) in scenario.faults.iter().enumerate() {
        settings.push(Setting::FaultOptions(index));
        settings.extend(keys(tuning.options(fault)).map(|key| Setting::FaultOption(index, key)));
    }
    settings.extend(keys(&scenario.bounds).map(Setting::Bound));

    #[cfg(feature = "l2")]
    if let Input::Swarm { swarm, .. } = input {
        // The planted bug is the cause, not a setting.
        settings.extend(keys(&swarm.settings).filter(|key| key != "mistake").map(Setting::Swarm));
        settings.extend(["after", "conditional", "by", "keyed", "based"].map(Setting::WriteOption));
    }
    settings.extend([Setting::Noise, Setting::Network, Setting::Sealed, Setting::Core, Setting::Disk]);
    settings.extend([Setting::Nodes, Setting::Replicas, Setting::Administrators, Setting::Tenants]);

    settings.retain(|setting| {
        let mut reset = input.clone();
        setting.reset(&mut reset);
        reset != *input
    });
    settings
}

impl Setting {
    pub(super) fn reset(&self, input: &mut Input) {
        match self {
            Self::Knob(name) => _ = input.tuning_mut().knobs.remove(name),
            Self::FaultOptions(index) => edit_options(input, *index, |options| *options = FaultOptions::default()),
            Self::FaultOption(index, key) => edit_options(input, *index, |options| reset_key(options, key)),
            Self::Bound(key) => reset_key(&mut input.scenario_mut().bounds, key),

            #[cfg(feature = "l2")]
            Self::Swarm(key) => {
                if let Input::Swarm { swarm, .. } = input {
                    reset_key(&mut swarm.settings, key);
                }
            }
            #[cfg(feature = "l2")]
            Self::WriteOption(key) => {
                if let Input::Swarm { swarm, .. } = input {
                    for step in swarm.steps.iter_mut().filter(|step| step.action.is_write()) {
                        reset_key(step, key);
                    }
                }
            }

            Self::Noise => {
                let network = &mut input.scenario_mut().network;
                network.loss_per_mille = 0;
                network.duplicate_per_mille = 0;
                network.reorder_per_mille = 0;
            }
            Self::Network => input.scenario_mut().network = NetworkSpec::default(),
            Self::Sealed => input.scenario_mut().sealed = false,
            Self::Core => input.scenario_mut().core.clear(),
            Self::Disk => input.scenario_mut().disk = DiskSpec::default(),
            Self::Nodes => {
                for node in &mut input.scenario_mut().nodes {
                    *node = NodeSpec::new(&node.name, &node.zone);
                }
            }
            Self::Replicas => input.edit_flattened(|scenario| {
                for operation in &mut scenario.operations {
                    operation.replicas = 0;
                }
            }),
            Self::Administrators => input.scenario_mut().administrators = false,
            Self::Tenants => input.scenario_mut().tenants = false,
        }
    }
}

fn keys<T: Serialize>(table: &T) -> impl Iterator<Item = String> {
    Fields::new(table).map(Fields::into_keys).unwrap_or_default().into_iter()
}

fn reset_key<T: Serialize + DeserializeOwned>(table: &mut T, key: &str) {
    if let Some(reset) = without_key(table, key) {
        *table = reset;
    }
}

fn edit_options(input: &mut Input, index: usize, edit: impl FnOnce(&mut FaultOptions)) {
    let fault = input.scenario().faults[index].clone();
    let mut options = input.tuning().options(&fault).clone();
    edit(&mut options);
    input.tuning_mut().set_options(&fault, options);
}

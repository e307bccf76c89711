//! The generators that a campaign draws from, and how it divides its time among them.

use std::collections::BTreeSet;

use clap::ValueEnum;

use crate::references::{ReferenceCheck, ReferenceModel};
use crate::scenario::level::Level;
use crate::scenario::{DocumentKind, Length, Profile, Shape};
use crate::search::input::Input;
use crate::store::StoreScenario;
use crate::swarm::draw::Preset;

/// Where fresh scenarios come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Source {
    /// The store alone, on a simulated disk.
    Store,
    /// Membership, sessions, push and repair, each against a reference model.
    Components,
    /// Merges against the reference model of their laws.
    Laws,
    /// Replays after a trim, and writes with a base, against plain merges.
    Returns,
    /// Deadlines, purges and causal tokens across a partition, against the manual.
    Partitions,
    /// Level 1: a few seconds of faults.
    Tiny,
    /// Level 1: up to 20 servers, and runs of up to minutes.
    Engines,
    /// Level 1 with Automerge documents.
    Automerge,
    /// Level 1 with a retention of seconds.
    Trimming,
    /// Level 2 with the requests of level 1.
    Servers,
    /// Level 2: whole servers and leaves with all features.
    Swarm,
    /// The swarm's preset.
    Leaves,
    /// The swarm's preset.
    Grants,
    /// The swarm's preset.
    Away,
    /// The swarm's preset.
    Expiry,
    /// The swarm's preset.
    Retries,
    /// Level 2: rights change across partitions, and each credential keeps trying them.
    Access,
    /// Level 2: a small cluster with few requests, whose faults and restores overlap.
    Incidents,
}

/// The input of one run of a campaign.
#[derive(Clone, Debug)]
pub(crate) enum Sample {
    Cluster(Box<Input>),
    Store(StoreScenario),
    Reference(ReferenceCheck),
}

impl Source {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("no source is skipped").get_name().to_owned()
    }

    /// Its share of the processor time, relative to the others.
    pub(super) const fn weight(self) -> u32 {
        match self {
            Self::Incidents => 32,
            Self::Access => 13,
            Self::Swarm => 10,
            Self::Store => 8,
            Self::Trimming => 7,
            Self::Tiny | Self::Returns => 5,
            Self::Away | Self::Components => 3,
            Self::Leaves | Self::Expiry | Self::Laws | Self::Partitions => 2,
            Self::Grants | Self::Engines | Self::Retries | Self::Automerge | Self::Servers => 1,
        }
    }

    /// Whether a run takes about a second or more, so that a short campaign has only a few.
    pub(super) const fn is_slow(self) -> bool {
        matches!(
            self,
            Self::Servers | Self::Swarm | Self::Leaves | Self::Grants | Self::Away | Self::Expiry | Self::Retries
        )
    }

    /// Whether its generator keeps runs small by itself, so that each of their requests matters.
    pub(super) const fn is_small(self) -> bool {
        matches!(self, Self::Access | Self::Incidents)
    }

    /// Whether it is the swarm or one of its presets.
    pub(crate) const fn is_swarm(self) -> bool {
        self.is_small() || (self.is_slow() && !matches!(self, Self::Servers))
    }

    /// The level of its scenarios.
    pub(super) const fn level(self) -> Level {
        if self.is_slow() || self.is_small() { Level::Servers } else { Level::Engines }
    }

    /// The scenario of a seed, as its generator draws it.
    pub(super) fn draw(self, seed: u64) -> Sample {
        let level = self.level();
        let plain = |profile, length, document| {
            let shape = Shape { profile, length, document, ..Shape::default() };
            let scenario = level.generate(seed, &shape);
            Input::Plain { tuning: level.generate_tuning(&scenario), scenario: scenario.expanded(), level }
        };
        let swarm = |preset: Preset| Input::Swarm { swarm: preset.draw(seed), level };
        let reference = |model| Sample::Reference(ReferenceCheck { model, seed });
        let brief = Some(if seed.is_multiple_of(4) { Length::Short } else { Length::Tiny });

        let input = match self {
            Self::Store => return Sample::Store(StoreScenario::draw(seed)),
            Self::Components => return reference(ReferenceModel::Components),
            Self::Laws => return reference(ReferenceModel::Laws),
            Self::Returns if seed.is_multiple_of(4) => return reference(ReferenceModel::Bases),
            Self::Returns => return reference(ReferenceModel::Returns),
            Self::Partitions => return reference(ReferenceModel::Partitions),
            Self::Tiny => plain(Profile::Mixed, Some(Length::Tiny), DocumentKind::Model),
            Self::Engines => plain(Profile::Mixed, None, DocumentKind::Model),
            Self::Automerge => plain(Profile::Mixed, brief, DocumentKind::Automerge),
            Self::Trimming => plain(Profile::Trimming, Some(Length::Short), DocumentKind::Automerge),
            Self::Servers => plain(Profile::Mixed, Some(Length::Short), DocumentKind::Automerge),
            Self::Swarm => swarm(Preset::Mixed),
            Self::Leaves => swarm(Preset::Leaves),
            Self::Grants => swarm(Preset::Grants),
            Self::Away => swarm(Preset::Away),
            Self::Expiry => swarm(Preset::Expiry),
            Self::Retries => swarm(Preset::Retries),
            Self::Access => swarm(Preset::Access),
            Self::Incidents => swarm(Preset::Incidents),
        };
        Sample::Cluster(Box::new(input))
    }
}

/// What a scenario consists of: its kinds of faults and requests, and its settings.
pub(super) fn ingredients(input: &Input) -> BTreeSet<String> {
    let mut all: BTreeSet<String> = input.scenario().faults.iter().map(|fault| fault.kind.name().to_owned()).collect();
    let Some(swarm) = input.swarm() else { return all };

    // A workload counts once, however many kinds of requests it has.
    for step in &swarm.steps {
        let place = if swarm.is_leaf(step.node) { "leaf" } else { "server" };
        let what = if step.collection.is_empty() { step.action.name() } else { &step.collection };
        all.insert(format!("{what} on a {place}"));
        if step.bytes > 0 {
            all.insert("large value".to_owned());
        }
    }
    all.extend(toml::Table::try_from(&swarm.settings).unwrap_or_default().into_iter().map(|(key, _)| key));
    all
}

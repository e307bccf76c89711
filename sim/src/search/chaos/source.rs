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
    /// Long branches with small limits, against their last rewrites and a bound on memory.
    Branches,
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
            Self::Leaves | Self::Expiry | Self::Laws | Self::Partitions | Self::Branches => 2,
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
        // A quarter of the seeds draw a source's second variant.
        let is_variant = seed.is_multiple_of(4);
        let reference = |model| Sample::Reference(ReferenceCheck { model, seed });
        match self {
            Self::Store => Sample::Store(StoreScenario::draw(seed)),

            Self::Components => reference(ReferenceModel::Components),
            Self::Laws => reference(ReferenceModel::Laws),
            Self::Returns if is_variant => reference(ReferenceModel::Bases),
            Self::Returns => reference(ReferenceModel::Returns),
            Self::Partitions => reference(ReferenceModel::Partitions),
            Self::Branches => reference(ReferenceModel::Branches),

            Self::Tiny => self.draw_plain(seed, Profile::Mixed, Some(Length::Tiny), DocumentKind::Model),
            Self::Engines => self.draw_plain(seed, Profile::Mixed, None, DocumentKind::Model),
            Self::Automerge => {
                let length = if is_variant { Length::Short } else { Length::Tiny };
                self.draw_plain(seed, Profile::Mixed, Some(length), DocumentKind::Automerge)
            }
            Self::Trimming => self.draw_plain(seed, Profile::Trimming, Some(Length::Short), DocumentKind::Automerge),
            Self::Servers => self.draw_plain(seed, Profile::Mixed, Some(Length::Short), DocumentKind::Automerge),

            Self::Swarm => self.draw_swarm(seed, Preset::Mixed),
            Self::Leaves => self.draw_swarm(seed, Preset::Leaves),
            Self::Grants => self.draw_swarm(seed, Preset::Grants),
            Self::Away => self.draw_swarm(seed, Preset::Away),
            Self::Expiry => self.draw_swarm(seed, Preset::Expiry),
            Self::Retries => self.draw_swarm(seed, Preset::Retries),
            Self::Access => self.draw_swarm(seed, Preset::Access),
            Self::Incidents => self.draw_swarm(seed, Preset::Incidents),
        }
    }

    fn draw_plain(self, seed: u64, profile: Profile, length: Option<Length>, document: DocumentKind) -> Sample {
        let level = self.level();
        let scenario = level.generate(seed, &Shape { profile, length, document, ..Shape::default() });
        let tuning = level.generate_tuning(&scenario);
        Sample::Cluster(Box::new(Input::Plain { tuning, scenario: scenario.expanded(), level }))
    }

    fn draw_swarm(self, seed: u64, preset: Preset) -> Sample {
        Sample::Cluster(Box::new(Input::Swarm { swarm: preset.draw(seed), level: self.level() }))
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

//! Fits a drawn scenario to real processes, and to an earlier release among them.
//!
//! Each workload has its own documents: *ledgers* only grow; *shelves* have a schema and a quota. The step `stock`
//! writes to a shelf.
//!
//! A `Swarm` is a scenario together with the settings of its servers and the *steps*, which are its clients' requests.
//! A step's *mark* numbers its edit, so a retry has the same mark as the first attempt.

use std::collections::BTreeSet;

use crate::draw::Draw;
use crate::scenario::{Bounds, FaultKind};
use crate::swarm::scenario::{CREDENTIALS, Credential, LEDGERS, SPACES, Settings, Step, Swarm, Verb, View};

/// An earlier release, by the features that it lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// Version 0.1.0 has no expiry, idempotency keys, causal tokens, queries or grants. It merges by other rules, and
    /// may have no leaves.
    First,
    /// Later versions lack `recreate`, `conflicts` and shares, and have bugs where late edits meet other features.
    Second,
}

impl Swarm {
    /// Removes what level 3 cannot control. With a `release`, some servers run that one.
    pub(crate) fn fitted_to_processes(mut self, release: Option<Release>) -> Self {
        let scenario = &mut self.scenario;
        // Of the drawn limits, only those on retention remain.
        let Bounds { history_ms, force_leave_after_ms, .. } = scenario.bounds;
        scenario.bounds = Bounds { history_ms, force_leave_after_ms, ..Bounds::default() };
        // The real binary cannot speed up its membership timers.
        scenario.hasty = false;

        // A process restarts at the same address.
        for fault in &mut scenario.faults {
            if let FaultKind::Crash { moves, .. } | FaultKind::Stop { moves, .. } = &mut fault.kind {
                *moves = false;
            }
        }
        scenario.faults.retain(|fault| fault.kind.suits_processes());

        // These settings override the engine's internals, which only a simulated server allows.
        self.settings.nodes_max = None;
        self.settings.slice_increments = None;
        self.settings.mixed_forms = false;
        self.settings.mixed_versions = false;
        self.settings.all_prepared = false;

        // Level 3 also runs without `catch_up_kbps` and `retire_after`, and without the steps that inspect trimming,
        // use single sign-on or manage spaces.
        self.settings.capped = false;
        self.settings.retires = false;
        self.steps.retain(|step| step.action != Verb::History && !step.needs_provider() && step.collection != SPACES);

        // Its operator cannot change the cluster keys.
        self.steps.retain(|step| step.action.key_stage().is_none() && step.action != Verb::Probe);

        if let Some(release) = release {
            self.mix_with(release);
        }
        self
    }

    /// Lets at least one server, but not all, run the earlier release, and removes what that release lacks.
    fn mix_with(&mut self, release: Release) {
        let mut servers = self.servers().collect::<Vec<_>>();
        let draw = &mut Draw::new(self.scenario.seed, "releases");
        draw.shuffle(&mut servers);
        servers.truncate(1 + draw.index(servers.len() - 1));
        self.settings.earlier = servers.into_iter().map(|node| self.scenario.nodes[node].name.clone()).collect();

        // Keep all history, because an earlier release blocks trimming, or replays late edits with its own bugs.
        self.scenario.bounds = Bounds::default();

        self.steps.retain(|step| {
            !matches!(step.action, Verb::Extend | Verb::Count | Verb::Put | Verb::Share | Verb::Stock | Verb::Import)
                && step.view != View::Conflicts
                && !step.concerns_logins()
                && !step.is_administration()
                && step.collection != CREDENTIALS
                && step.action != Verb::Access
                && (step.action != Verb::Reconnect || step.ttl_s.is_none())
        });
        for grant in self.steps.iter_mut().flat_map(|step| &mut step.grants) {
            grant.shares = false;
        }

        if release == Release::First {
            self.fit_to_first_release();
        }
    }

    /// Keeps only the servers, and plain requests for ledgers without retries.
    fn fit_to_first_release(&mut self) {
        let servers = self.servers().count();
        self.scenario.nodes.truncate(servers);
        self.scenario.faults.retain(|fault| fault.kind.nodes().iter().all(|node| *node < servers));

        // Concurrent first increments conflict in that release, so the counters are created beforehand.
        let earlier = std::mem::take(&mut self.settings.earlier);
        self.settings = Settings { earlier, counters_created: true, ..Settings::default() };

        let mut attempted = BTreeSet::new();
        self.steps.retain(|step| {
            let is_plain =
                matches!(step.action, Verb::Set | Verb::Increment | Verb::Append | Verb::Read | Verb::Follow);
            let is_first_attempt = !step.action.is_write() || attempted.insert((step.target(), step.mark));
            is_plain && is_first_attempt && step.node < servers && step.collection == LEDGERS && step.view == View::All
        });
        // The requests use the admin token, and carry no idempotency key, causal token or time to live.
        for step in &mut self.steps {
            *step = Step { keyed: false, after: None, ttl_s: None, by: Credential::Admin, user: 0, ..step.clone() };
        }
    }
}

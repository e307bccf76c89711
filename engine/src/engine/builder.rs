//! Starts an engine: builds its parts from the stored state, and enables all that a member of a cluster must do.

use std::collections::VecDeque;
use std::fmt;
use std::marker::PhantomData;

use super::broadcast::BroadcastTree;
use super::circuits::Circuits;
use super::completeness::joining::Joining;
use super::completeness::returning::Returning;
use super::context::{IdCounters, context};
use super::counting::Counting;
use super::expiry::Expirer;
use super::identity::LocalNode;
use super::leaves::LeafState;
use super::lifecycle::Lifecycle;
use super::members::absences::Absences;
use super::members::saves::MemberSaves;
use super::push::Push;
use super::recovery::ScrubTimer;
use super::releases::ClusterAbilities;
use super::repair::Repair;
use super::retention::Retainer;
use super::sessions::Sessions;
use super::{Engine, counting, expiry, retention};
use crate::config::Config;
use crate::documents::Document;
use crate::faults::Faults;
use crate::identity::Boot;
use crate::membership::Membership;
use crate::random::{Random, Seed};
use crate::replication::{LocalAuthor, Recovered, Replica};
use crate::retention::Retention;
use crate::seal::Datagrams;
use crate::sometimes;
use crate::stats::Stats;
use crate::time::Instant;

/// The settings of an engine that has yet to start. [`Engine::builder`] creates it.
#[must_use]
#[non_exhaustive]
pub struct EngineBuilder<D> {
    config: Config,
    recovered: Recovered,
    seed: Seed,
    retention: Retention,
    scrubs_by_itself: bool,
    faults: Faults,
    document: PhantomData<fn() -> D>,
}

impl<D: Document> Engine<D> {
    /// Prepares the start of a node. By default, the engine
    ///
    /// - trims history and purges deleted documents after 30 days,
    /// - deletes the documents whose time to live has ended, and
    /// - compares documents with their logs, and heals damaged ones from its peers.
    ///
    /// `recovered` is what the node's store holds, which is `Recovered::default()` at the first start. `seed` is 32
    /// secret random bytes, and must be new at each start.
    pub fn builder(config: Config, recovered: Recovered, seed: Seed) -> EngineBuilder<D> {
        EngineBuilder {
            config,
            recovered,
            seed,
            retention: Retention::default(),
            scrubs_by_itself: true,
            faults: Faults::NONE,
            document: PhantomData,
        }
    }

    /// Starts a node from its stored state. It sends and acknowledges nothing until its new start count is durable.
    ///
    /// Prefer [`Engine::builder`]. This constructor leaves [`Engine::retain`], [`Engine::expire_documents`] and
    /// [`Engine::scrub`] to the driver, and a member that omits the first blocks trimming in its whole cluster.
    #[must_use]
    #[inline(never)]
    pub fn new(config: Config, mut recovered: Recovered, seed: Seed, faults: Faults, now: Instant) -> Self {
        let mut random = Random::new(&seed, "boot");
        let boot = Boot(random.bytes16());
        let local = LocalNode::new(&config, recovered.node.take(), boot, faults);
        let node = local.node;

        sometimes!("start after a crash", recovered.unclean);
        let is_salvaged = recovered.rows.is_some();
        let has_lost_members = is_salvaged && recovered.members.is_none();
        let members = recovered.members.take().unwrap_or_default();
        sometimes!("start with members", !members.is_empty());

        let me = local.member_record(&config);
        let mut membership =
            Membership::new(config.membership.clone(), me, Random::new(&seed, "membership"), faults, now);
        membership.restore(members, now);
        if let Some(departures) = recovered.departures.take() {
            membership.recall_departures(departures);
        }

        let counting = Counting::new(&membership, &config.membership, std::mem::take(&mut recovered.counts), now);

        let author = LocalAuthor::new(node, boot, config.zone.clone());
        let lifecycle = Lifecycle::new(recovered.unclean, faults);
        let mut replica = Replica::new(author, local.record.secret, recovered, config.limits.clone(), faults);
        replica.save_node(&local.record);

        let mut engine = Self {
            datagrams: Datagrams::new(config.cluster_keys.clone(), node, boot),
            config,
            faults,
            local,
            lifecycle,
            replica,
            scrub_timer: ScrubTimer::default(),
            leaf: LeafState::default(),
            membership,
            member_saves: MemberSaves::default(),
            absences: None,
            abilities: ClusterAbilities::default(),
            sessions: Sessions::default(),
            circuits: Circuits::new(boot),
            push: Push::new(faults),
            broadcast_tree: BroadcastTree::default(),
            repair: Repair::new(node, Random::new(&seed, "repairs")),
            retainer: Retainer::default(),
            expirer: Expirer::default(),
            counting,
            joining: Joining::new(has_lost_members),
            returning: Returning::new(now),
            ids: IdCounters::default(),
            outputs: VecDeque::new(),
            document_loads: VecDeque::new(),
            stats: Stats::default(),
        };

        engine.load_evictions(now);
        // A node without peers lacks nothing, even before its start count is durable.
        engine.returning.settle(&context!(engine), &engine.repair, &engine.counting, now);
        engine
    }

    /// Enables trimming, purging and healing, as [`Engine::builder`] does. After [`Engine::new`], call it once, first.
    /// A member that omits it blocks trimming everywhere.
    #[inline(never)]
    pub fn retain(&mut self, retention: Retention, now: Instant) {
        self.run_expiry(expiry::InEvent::TrustClocks(retention.expire_by_clock), now);
        self.absences = retention.retire_after.map(|retire_after| Absences::new(retire_after, now));
        self.run_retention(retention::InEvent::Enable(retention), now);
        self.run_counting(counting::InEvent::Enable, now);
        self.begin_first_sync_if_needed(now);
    }

    /// Begins the first sync of a node that is new or has lost its member table, or resumes that of an earlier run.
    fn begin_first_sync_if_needed(&mut self, now: Instant) {
        let knows_members = !self.is_last_member();
        let has_lost_members = self.joining.suspect_loss(knows_members, &self.replica);
        let is_new = !knows_members && !self.replica.is_established();

        let is_sync_pending = self.replica.begin_first_sync(has_lost_members || is_new);
        if is_sync_pending {
            self.joining.begin_first_sync(self.replica.is_fetching(), now);
        }
    }
}

impl<D: Document> EngineBuilder<D> {
    /// Sets how long history and deleted documents are kept. Use the same retention on all members.
    pub fn retention(self, retention: Retention) -> Self {
        Self { retention, ..self }
    }

    /// For a driver that has a periodic timer anyway, and calls [`Engine::scrub`] from it.
    #[doc(hidden)]
    pub fn without_scrub_timer(self) -> Self {
        Self { scrubs_by_itself: false, ..self }
    }

    /// For simulators: enables planted bugs.
    #[doc(hidden)]
    pub fn planted(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }

    /// Starts the node. Call [`Engine::join`] next, unless the node is to stay alone.
    ///
    /// The engine sends and acknowledges nothing until the driver has stored its first batch.
    #[must_use]
    #[inline(never)]
    pub fn build(self, now: Instant) -> Engine<D> {
        let mut engine = Engine::<D>::new(self.config, self.recovered, self.seed, self.faults, now);
        engine.retain(self.retention, now);
        engine.expire_documents(now);
        if self.scrubs_by_itself {
            engine.scrub_timer.start(now);
        }
        engine
    }
}

/// Leaves out the seed and the stored state, which hold secrets.
impl<D> fmt::Debug for EngineBuilder<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineBuilder").field("name", &self.config.name).finish_non_exhaustive()
    }
}

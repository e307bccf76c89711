//! Starts an engine with everything enabled that a member of a cluster must do.

use std::fmt;
use std::marker::PhantomData;

use super::{Engine, SCRUB_INTERVAL};
use crate::config::Config;
use crate::documents::Document;
use crate::faults::Faults;
use crate::random::Seed;
use crate::replication::Recovered;
use crate::retention::Retention;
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
            engine.scrub_at = Some(now + SCRUB_INTERVAL);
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

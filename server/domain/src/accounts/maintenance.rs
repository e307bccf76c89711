//! Periodic maintenance: resolves user name conflicts, removes [unused](super::authentication::uses) tokens, hides
//! [`hashes`], keeps the revocations of [`listed`] versions and runs [`expiry`].
//!
//! The live server with the lowest id does the work. The writes are idempotent, so partitions are harmless.
//!
//! *Running time* is how long a server has run, summed over its restarts. Tokens and records age by it, because wall
//! clocks may be wrong.

mod ages;
mod expiry;
pub(crate) mod hashes;
mod listed;
mod retired;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Retention;
use knot_engine::documents::Edit;
use knot_engine::membership::Status;
use knot_node::handle::ServerEngine;
use serde_json::json;

use self::expiry::{Expiry, Lifetimes};
use self::hashes::HashSweep;
use self::listed::ListedVersions;
use super::authentication::uses::{NextChecks, TokenUses};
use super::collections::{SHARES, USERS};
use super::directory::Directory;
use super::error::AccountError;
use super::names::fallback_name;
use super::store::IndexedStore;
use crate::audit::{AuditEntry, AuditLog};
use crate::clock::{Clock, NEVER_MS, offsets};
use crate::defects::{Defects, planted};
use crate::elapsed::Elapsed;
use crate::records::condition::if_unchanged;
use crate::records::fields::revocation;

/// Maintenance runs in rounds at this interval.
const ROUND: Duration = Duration::from_secs(5);
/// Unused tokens are removed once an hour.
const ROUNDS_PER_TOKEN_SWEEP: u64 = 720;
/// The first sweep comes well after the first checkpoint, so that added downtime and recent uses are known.
const FIRST_TOKEN_SWEEP_ROUND: u64 = 360;
/// A checkpoint stores the running time. It is infrequent, because each write is replicated.
const ROUNDS_PER_CHECKPOINT: u64 = 6 * ROUNDS_PER_TOKEN_SWEEP;
/// The first checkpoint comes early, so that short runs count.
const FIRST_CHECKPOINT_ROUND: u64 = 60;

/// Returns the patterns of the collections that leaves sync. Their documents keep the whole retention even if
/// they have a deadline.
pub(crate) type SyncedCollections = fn(&Directory) -> BTreeSet<String>;

/// The periodic task. Records expire only if [`Maintenance::retaining`] sets limits.
#[derive(Debug)]
pub(crate) struct Maintenance {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    elapsed: Arc<Elapsed>,
    uses: Arc<TokenUses>,
    synced_collections: SyncedCollections,
    defects: Defects,
    lifetimes: Lifetimes,
}

impl Maintenance {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        elapsed: &Arc<Elapsed>,
        uses: &Arc<TokenUses>,
        synced_collections: SyncedCollections,
        defects: &Defects,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            elapsed: elapsed.clone(),
            uses: uses.clone(),
            synced_collections,
            defects: defects.clone(),
            lifetimes: Lifetimes { retention: Retention::new(Duration::MAX), login_history: None },
        }
    }

    pub(crate) fn retaining(self, retention: Retention, login_history: Option<Duration>) -> Self {
        Self { lifetimes: Lifetimes { retention, login_history }, ..self }
    }

    pub(crate) fn retention(&self) -> &Retention {
        &self.lifetimes.retention
    }

    pub(crate) async fn run(&self, mut hashes: HashSweep) {
        let mut rounds = tokio::time::interval(ROUND);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut token_checks = NextChecks::default();
        let mut expiry =
            Expiry::new(self.store.records(), &self.clock, &self.elapsed, &self.uses, self.lifetimes.clone());
        let mut listed = ListedVersions::new(&self.store);

        for round in 0_u64.. {
            rounds.tick().await;
            if let Err(error) = listed.keep_revocations().await {
                tracing::debug!(%error, "cannot repeat the revocations of an unplaced edit; will retry");
            }
            match self.maintain(round, &mut token_checks, &mut expiry, &mut hashes).await {
                Ok(()) => {}
                Err(AccountError::Stopped) => return,
                Err(error) => tracing::debug!(%error, "account maintenance failed; will retry"),
            }
        }
    }

    /// Runs one round.
    async fn maintain(
        &self,
        round: u64,
        token_checks: &mut NextChecks,
        expiry: &mut Expiry,
        hashes: &mut HashSweep,
    ) -> Result<(), AccountError> {
        self.store.ready().await?;
        let (rank, offsets) =
            self.store.handle().query(|engine, now| (Rank::new(engine), offsets(engine, now))).await?;

        // Every server keeps its own state current.
        self.clock.compare(&offsets);
        let synced = (self.synced_collections)(&self.store.directory());
        self.store.handle().look(move |engine, _| engine.keep_history_of(synced)).await?;
        expiry.advance_ages().await?;
        expiry.dismiss_unplaced().await?;
        if round == 0 || round % ROUNDS_PER_CHECKPOINT == FIRST_CHECKPOINT_ROUND {
            self.elapsed.advance(expiry.encode_ages().await?).await?;
        }
        planted!(self.defects, NamesByArrival, return Ok(()));

        // The server with the lowest id may run an earlier release, which hides no hashes.
        if rank.is_lowest_of_version
            && !self.store.is_leaf()
            && let Err(error) = hashes.run().await
        {
            tracing::debug!(%error, "cannot hide a password hash; will retry");
        }

        if rank.is_lowest_of_version
            && let Err(error) = self.revoke_overruled_shares().await
        {
            tracing::debug!(%error, "cannot mark a share as revoked; will retry");
        }

        if !rank.is_lowest {
            return Ok(());
        }
        if !self.store.is_leaf() {
            self.resolve_name_conflicts().await?;
        }
        if round % ROUNDS_PER_TOKEN_SWEEP == FIRST_TOKEN_SWEEP_ROUND {
            self.uses.sweep(token_checks).await?;
        }
        expiry.expire(self.store.is_leaf()).await
    }

    /// Marks the shares that have lost to a revocation, so that they expire, and earlier releases refuse them too.
    /// Sharing again creates another record, with which this does not compete.
    async fn revoke_overruled_shares(&self) -> Result<(), AccountError> {
        let overruled = self.store.directory().shares().overruled().clone();
        for id in overruled {
            self.store.merge(SHARES, &id, revocation(self.clock.now())).await?;
        }
        Ok(())
    }

    /// Renames each user who has lost a name conflict. Only a shutdown interrupts this.
    async fn resolve_name_conflicts(&self) -> Result<(), AccountError> {
        let misnamed: Vec<String> = self.store.directory().misnamed().map(|user| user.id.clone()).collect();
        for id in misnamed {
            match self.rename(&id).await {
                Err(AccountError::Stopped) => return Err(AccountError::Stopped),
                Err(error) => tracing::warn!(%error, user = id, "cannot rename a user"),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Persists the fallback name, unless the user changed concurrently. Every server writes the same patch and audit
    /// entry.
    async fn rename(&self, id: &str) -> Result<(), AccountError> {
        let _lock = self.store.lock().await;
        self.store.caught_up().await?;
        let Some(view) = self.store.view(USERS, id).await? else { return Ok(()) };
        let Some(user) = self.store.directory().misnamed().find(|user| user.id == id).cloned() else { return Ok(()) };

        let name = fallback_name(&user.username, &user.id);
        let patch = json!({"username": name, "renamed_from": user.username});
        self.store.edit(USERS, &user.id, Edit::MergePatch(patch), if_unchanged(view.summary.etag)).await?;

        // The entry takes its time from the record, so that it has the same key on every server.
        let details = format!("renamed {} to {name}: another user claimed the name during a partition", user.username);
        let when = if user.username_at == NEVER_MS { user.updated_at } else { user.username_at };
        let entry = AuditEntry::system(&format!("renamed-{id}"), "user.rename", when, details, &[("user_id", id)]);
        Ok(self.audit.record_system(&entry).await?)
    }
}

/// Where this server's id ranks among the live members, which decides what work it does for the cluster.
struct Rank {
    is_lowest: bool,
    /// Whether it is the lowest among the members that run this server's release.
    is_lowest_of_version: bool,
}

impl Rank {
    fn new(engine: &ServerEngine) -> Self {
        let me = &engine.me().record;
        let lower = || engine.members().filter(|member| member.status == Status::Alive && member.record.node < me.node);
        Self {
            is_lowest: lower().next().is_none(),
            is_lowest_of_version: lower().all(|member| member.record.version != me.version),
        }
    }
}

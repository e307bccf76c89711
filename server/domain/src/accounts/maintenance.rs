//! Periodic maintenance: resolves user name conflicts, removes [unused](super::unused) tokens and runs
//! [expiry](super::expiry).
//!
//! The live server with the lowest id does the work. The writes are idempotent, so partitions are harmless.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::Edit;
use knot_engine::membership::Status;
use knot_engine::{EtagMatch, Precondition};
use knot_node::handle::ServerEngine;
use serde_json::json;

use super::audit::{self, AuditEntry};
use super::clock::offsets;
use super::collections::{AUDIT, USERS};
use super::error::AccountError;
use super::expiry::Expiry;
use super::names::fallback_name;
use super::service::{Accounts, NEVER_MS};
use super::unused::Due;
use crate::defects::planted;

const ROUND: Duration = Duration::from_secs(5);
/// One hour.
const TOKEN_ROUNDS: u64 = 720;
/// Well after [`COUNT_ROUND`], so that added downtime and recent uses are known.
const TOKEN_ROUND: u64 = 360;
/// Infrequent, because each write is replicated.
const COUNT_ROUNDS: u64 = 6 * TOKEN_ROUNDS;
/// Early, so that short runs count.
const COUNT_ROUND: u64 = 60;

impl Accounts {
    /// Runs maintenance until shutdown.
    pub async fn keep(self: Arc<Self>) {
        let mut rounds = tokio::time::interval(ROUND);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut due, mut expiry) = (Due::default(), Expiry::default());
        for round in 0_u64.. {
            rounds.tick().await;
            match self.maintain(round, &mut due, &mut expiry).await {
                Ok(()) => {}
                Err(AccountError::Stopped) => return,
                Err(error) => tracing::debug!(%error, "account maintenance failed; will retry"),
            }
        }
    }

    async fn maintain(&self, round: u64, due: &mut Due, expiry: &mut Expiry) -> Result<(), AccountError> {
        self.ready().await?;
        let look = |engine: &mut ServerEngine, now| (has_lowest_id(engine), offsets(engine, now));
        let (has_lowest_id, offsets) = self.handle.look(look).await?;
        self.clock.compare(&offsets);
        self.advance_ages(expiry).await?;
        if round == 0 || round % COUNT_ROUNDS == COUNT_ROUND {
            self.count_time(self.encode_ages(expiry).await?).await?;
        }
        planted!(self, NamesByArrival, return Ok(()));
        if !has_lowest_id {
            return Ok(());
        }
        let misnamed: Vec<String> = self.directory().misnamed().map(|user| user.id.clone()).collect();
        for id in misnamed.into_iter().filter(|_| !self.is_leaf()) {
            match self.rename(&id).await {
                Err(AccountError::Stopped) => return Err(AccountError::Stopped),
                Err(error) => tracing::warn!(%error, user = id, "cannot rename a user"),
                Ok(()) => {}
            }
        }
        if round % TOKEN_ROUNDS == TOKEN_ROUND {
            self.remove_unused_tokens(due).await?;
        }
        self.expire(expiry).await
    }

    /// Persists the fallback name, unless the user changed concurrently. Every server writes the same patch and audit
    /// entry.
    async fn rename(&self, id: &str) -> Result<(), AccountError> {
        let _turn = self.turn.lock().await;
        self.caught_up().await?;
        let Some(view) = self.view(USERS, id).await? else { return Ok(()) };
        let Some(user) = self.directory().misnamed().find(|user| user.id == id).cloned() else { return Ok(()) };
        let name = fallback_name(&user.username, &user.id);
        let patch = json!({"username": name, "renamed_from": user.username});
        let unchanged =
            Precondition { if_match: Some(EtagMatch::OneOf(vec![view.summary.etag])), ..Precondition::default() };
        self.edit(USERS, &user.id, Edit::MergePatch(patch), unchanged).await?;
        let details = format!("renamed {} to {name}: another user claimed the name during a partition", user.username);
        let when = if user.username_at == NEVER_MS { user.updated_at } else { user.username_at };
        let (id, about) = (audit::key(when, &format!("renamed-{}", user.id)), audit::about([("user_id", &user.id)]));
        let entry = AuditEntry::system(id, "user.rename", when, details, about);
        self.merge(AUDIT, &entry.id, entry.document()).await
    }
}

fn has_lowest_id(engine: &ServerEngine) -> bool {
    let me = engine.me().record.node;
    engine.members().filter(|member| member.status == Status::Alive).all(|member| member.record.node >= me)
}

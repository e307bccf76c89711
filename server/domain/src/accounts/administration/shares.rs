//! Creates, lists and revokes [shares](crate::accounts::share).
//!
//! A share's id is a hash of its giver, receiver and documents, followed by a counter. So a request that is repeated on
//! a second server creates the same record, and one revocation ends both. The counter rises after each revocation.
//!
//! The *giver* is the user who shares the documents. A share is *in effect* while its giver may act, and may share
//! them.

use std::sync::Arc;

use futures_util::future::try_join_all;
use knot_engine::documents::Scope;
use serde_json::json;

use crate::accounts::access::prefix_for;
use crate::accounts::caller::Caller;
use crate::accounts::collections::{SHARES, SHARING};
use crate::accounts::directory::Directory;
use crate::accounts::error::AccountError;
use crate::accounts::grant::Grant;
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::rights::DecidingPatch;
use crate::accounts::share::{DECISION, DocumentShare, NO_ACCESS, RIGHT_DIGITS, Receiver};
use crate::accounts::store::{IndexedStore, retry_if_changed};
use crate::accounts::usage::CountedRequest;
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::records::fields::revocation;
use crate::records::store::RecordStore;
use crate::unicode::folded;

/// The shares that a user may give, and that a user or group may receive. Partitioned servers can each accept as many.
const SHARES_MAX: usize = 1_024;
/// The most shares from one giver to one receiver, so that one user cannot use up the limit of another.
const PAIR_SHARES_MAX: usize = 64;
/// How far the counter of a share's id rises after a revocation. Until another server learns of the revocation, it can
/// replace the share, and each replacement takes the next counter. Those records lose to the revocation, so a later share
/// must not be one of them.
const COUNTER_STEP_AFTER_REVOCATION: u32 = 256;
/// Concurrent revocations share an fsync.
const REVOCATIONS_AT_ONCE: usize = 16;

/// A user or group, by name or id.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub enum NamedReceiver<'a> {
    User(&'a str),
    Group(&'a str),
}

/// A share, as one of its parties sees it.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct ListedShare {
    pub share: DocumentShare,
    pub giver_name: String,
    pub receiver_name: String,
    pub is_in_effect: bool,
}

/// The shares of one user, oldest first.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct ListedShares {
    pub given: Vec<ListedShare>,
    pub received: Vec<ListedShare>,
}

/// Creates, lists and revokes shares.
#[derive(Debug)]
#[doc(hidden)]
pub struct Shares {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
}

impl Shares {
    pub(crate) fn new(store: &Arc<IndexedStore>, clock: &Arc<Clock>, audit: &AuditLog) -> Self {
        Self { store: store.clone(), clock: clock.clone(), audit: audit.clone() }
    }

    /// Returns the share's id. It replaces the caller's share of the same documents to the same receiver.
    pub async fn create(&self, by: &Caller, to: NamedReceiver<'_>, grant: &Grant) -> Result<String, AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        let right = plan(&self.store.directory(), by, to, grant)?.share.right();
        self.store.count_request(by.user(), CountedRequest::Share).await?;

        // The lock does not stop peers, and another server may be storing the same request. So read the last record
        // before the directory, and start over if a peer has taken the next id since.
        let attempt = || async {
            let last_counter = self.last_counter(right.clone()).await?;
            self.store.caught_up().await?;
            let planned = plan(&self.store.directory(), by, to, grant)?;
            self.write(by, planned, last_counter).await
        };
        retry_if_changed(attempt).await
    }

    /// The shares of a user, oldest first. The caller must be that user or have `ManageUsers`.
    pub async fn list(&self, by: &Caller, user: &str) -> Result<ListedShares, AccountError> {
        self.store.refuse_on_leaf()?;
        if by.user() != Some(user) {
            by.require(Permission::ManageUsers)?;
        }

        self.store.caught_up().await?;
        let directory = self.store.directory();
        let user = directory.user(user).ok_or(Refusal::Unknown("user"))?;
        Ok(ListedShares {
            given: describe_all(&directory, directory.shares().given_by(&user.id)),
            received: describe_all(&directory, directory.shares_to(user)),
        })
    }

    /// Revokes a share. The caller must be its giver, the user that receives it, or have `ManageUsers`.
    pub async fn revoke(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        let (share, copies) = {
            let directory = self.store.directory();
            let share = directory.shares().get(id).filter(|share| may_revoke(by, share));
            let share = share.ok_or(Refusal::Unknown("share"))?;
            (share.clone(), directory.shares().copies_of(share))
        };

        // Earlier releases read only the marks, and any copy without one would still give the documents there.
        self.decide(&share, NO_ACCESS).await?;
        self.mark_revoked(&copies).await?;
        self.audit_share(by, "share.revoke", "revoked", &share).await;
        Ok(self.store.caught_up().await?)
    }

    /// Revokes what a deleted user has given and received. The caller holds the write lock.
    pub(crate) async fn revoke_all_of(&self, user: &str) -> Result<(), AccountError> {
        let shares: Vec<DocumentShare> = {
            let directory = self.store.directory();
            let received = directory.shares().received_by(&Receiver::User(user.to_owned()));
            directory.shares().given_by(user).chain(received).cloned().collect()
        };
        self.mark_revoked(&shares).await
    }

    /// Stores a share under the id after `last_counter`, and returns that id. Fails if the id is taken.
    async fn write(
        &self,
        by: &Caller,
        planned: PlannedShare,
        last_counter: Option<u32>,
    ) -> Result<String, AccountError> {
        let PlannedShare { mut share, replaced } = planned;

        // A repeated request keeps the share. It still counts as a decision, against a wider share that has not
        // arrived.
        if let [same] = replaced.as_slice()
            && same.grant == share.grant
            && self.store.directory().shares().get(&same.id) == Some(same)
        {
            self.decide(&share, share.grant.access()).await?;
            RecordStore::depend_on(SHARES, &same.id);
            return Ok(same.id.clone());
        }

        let step = if replaced.is_empty() { COUNTER_STEP_AFTER_REVOCATION } else { 1 };
        let counter = last_counter.map_or(0, |counter| counter.saturating_add(step));
        share.id = format!("{}{counter:08x}", share.right());
        share.created_at = self.clock.now();
        let mut document = share.document();
        document[DECISION] = self.decide(&share, share.grant.access()).await?.into();
        self.store.create(SHARES, &share.id, document).await?;
        // This comes last, so that the receiver never lacks both shares. The decision already bounds the old ones.
        self.mark_revoked(&replaced).await?;

        self.audit_share(by, "share.create", "created", &share).await;
        self.store.caught_up().await?;
        Ok(share.id)
    }

    /// Stores a decision about the share's right, and returns its id.
    async fn decide(&self, share: &DocumentShare, access: &str) -> Result<String, AccountError> {
        let stored = self.store.read(SHARING, &share.giver).await?.unwrap_or_default();
        let mut patch = DecidingPatch::new(&stored, json!({}), &self.store.fresh_id());
        patch.decide(&share.right(), access);

        let id = patch.id().to_owned();
        self.store.merge(SHARING, &share.giver, patch.finish()).await?;
        Ok(id)
    }

    async fn mark_revoked(&self, shares: &[DocumentShare]) -> Result<(), AccountError> {
        for batch in shares.chunks(REVOCATIONS_AT_ONCE) {
            let mark = |share| self.mark_one(share);
            try_join_all(batch.iter().map(mark).collect::<Vec<_>>()).await?;
        }
        Ok(())
    }

    async fn mark_one(&self, share: &DocumentShare) -> Result<(), AccountError> {
        Ok(self.store.merge(SHARES, &share.id, revocation(self.clock.now())).await?)
    }

    /// The counter in the id of the last record of this right.
    async fn last_counter(&self, right: String) -> Result<Option<u32>, AccountError> {
        let query =
            self.store.handle().query(move |engine, _| engine.list_backwards(&Scope::Global, SHARES, &right, None, 1));
        let last = query.await?.pop();
        Ok(last.and_then(|last| u32::from_str_radix(last.id.key().get(RIGHT_DIGITS..)?, 16).ok()))
    }

    async fn audit_share(&self, by: &Caller, event: &'static str, verb: &str, share: &DocumentShare) {
        let (kind, id) = share.receiver.kind_and_id();
        let name = receiver_name(&self.store.directory(), &share.receiver).unwrap_or_else(|| id.to_owned());
        let details = format!("{verb} the share of {} with the {kind} {name}", share.grant);
        let about = [("share_id", share.id.as_str()), ("giver_id", &share.giver), ("receiver_id", id)];
        self.audit.record(by, event, details, &about).await;
    }
}

/// A share that has passed all checks.
struct PlannedShare {
    /// It still lacks its id and its time.
    share: DocumentShare,
    /// The earlier shares of the same documents between the same parties.
    replaced: Vec<DocumentShare>,
}

/// Checks that `by` may give this share.
fn plan(directory: &Directory, by: &Caller, to: NamedReceiver<'_>, grant: &Grant) -> Result<PlannedShare, Refusal> {
    let giver = by.user().and_then(|id| directory.user(id)).ok_or(Refusal::NeedsUser)?;
    if grant.collection().ends_with('*') || grant.allows_sharing() {
        return Err(Refusal::invalid("collection", "a share names one collection, and cannot be passed on"));
    }
    let grant = Grant::new(grant.collection(), &prefix_for(grant, Some(&giver.id)), grant.access())?;

    // Check this before the receiver, so that only users who may share can probe for names.
    if !directory.may_share(giver, &grant) {
        return Err(Refusal::NotShareable(grant));
    }
    let receiver = find_receiver(directory, to)?;
    if receiver.kind_and_id() == ("user", &giver.id) {
        return Err(Refusal::invalid("user", "you cannot share with yourself"));
    }

    let share = DocumentShare { id: String::new(), giver: giver.id.clone(), receiver, grant, created_at: 0 };
    let replaced = directory.shares().copies_of(&share);
    if replaced.is_empty() {
        check_room(directory, &share)?;
    }
    Ok(PlannedShare { share, replaced })
}

/// Finds a user or group by its id or name.
fn find_receiver(directory: &Directory, to: NamedReceiver<'_>) -> Result<Receiver, Refusal> {
    match to {
        NamedReceiver::User(name) => {
            // An e-mail address finds nobody: it is not verified, and is not for other users to learn.
            let by_name = || directory.find_user(name).filter(|user| folded(&directory.username(user)) == folded(name));
            let user = directory.user(name).or_else(by_name).ok_or(Refusal::NoReceiver("user"))?;
            Ok(Receiver::User(user.id.clone()))
        }
        NamedReceiver::Group(name) => {
            let group = directory.find_group(name).ok_or(Refusal::NoReceiver("group"))?;
            Ok(Receiver::Group(group.id.clone()))
        }
    }
}

fn may_revoke(by: &Caller, share: &DocumentShare) -> bool {
    let is_party = by.user().is_some_and(|user| user == share.giver || share.receiver.kind_and_id() == ("user", user));
    is_party || by.may(Permission::ManageUsers)
}

/// Fails if one more share would exceed a limit of its giver or its receiver.
fn check_room(directory: &Directory, share: &DocumentShare) -> Result<(), Refusal> {
    let given = describe_all(directory, directory.shares().given_by(&share.giver));
    let received = describe_all(directory, directory.shares().received_by(&share.receiver));
    let to_receiver = given.iter().filter(|other| other.share.receiver == share.receiver).count();

    let counts = [
        (to_receiver, PAIR_SHARES_MAX, "shares with one receiver"),
        (given.len(), SHARES_MAX, "given shares"),
        (received.len(), SHARES_MAX, "received shares"),
    ];
    for (count, max, kind) in counts {
        if count >= max {
            return Err(Refusal::TooMany { kind, max });
        }
    }
    Ok(())
}

/// Describes the shares, oldest first. Omits those of deleted users and groups.
fn describe_all<'a>(directory: &Directory, shares: impl Iterator<Item = &'a DocumentShare>) -> Vec<ListedShare> {
    let describe = |share: &DocumentShare| {
        Some(ListedShare {
            giver_name: directory.username(directory.user(&share.giver)?).into_owned(),
            receiver_name: receiver_name(directory, &share.receiver)?,
            is_in_effect: directory.is_in_effect(share),
            share: share.clone(),
        })
    };

    let mut listed: Vec<ListedShare> = shares.filter_map(describe).collect();
    listed.sort_by_key(|listed| listed.share.created_at);
    listed
}

fn receiver_name(directory: &Directory, receiver: &Receiver) -> Option<String> {
    Some(match receiver {
        Receiver::User(id) => directory.username(directory.user(id)?).into_owned(),
        Receiver::Group(id) => directory.group_name(directory.group(id)?).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::{ROLES, USERS, grant};
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn a_share_that_arrives_during_the_same_request_is_its_answer() {
        let fixture = Fixture::start();
        let store = fixture.store();
        let ann = fixture.administrator("ann").await;
        fixture.administrator("bob").await;
        let sharing = ["write+share:todos".parse().unwrap()].into();
        store.create(ROLES, "app", grant::with_grants(json!({"name": "App"}), &sharing)).await.unwrap();
        store.merge(USERS, ann.user().unwrap(), json!({"roles": {"app": true}})).await.unwrap();
        store.caught_up().await.unwrap();

        for delay in 0..Fixture::DELAYS_MAX {
            let grant = Grant::new("todos", &format!("{delay}:"), "read").unwrap();
            let share = plan(&store.directory(), &ann, NamedReceiver::User("bob"), &grant).unwrap().share;
            let id = format!("{}00000000", share.right());
            let peer = fixture.merge_after(delay, SHARES, &id, share.document());
            let (created, ()) =
                tokio::join!(fixture.accounts().shares().create(&ann, NamedReceiver::User("bob"), &grant), peer);
            assert_eq!(created.as_ref(), Ok(&id), "delay {delay}");
        }
    }
}

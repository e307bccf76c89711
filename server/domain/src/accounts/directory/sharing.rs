//! Decides which shares are *in effect*: those whose giver may act, and has a sharing grant that covers them.

use std::collections::BTreeSet;

use super::Directory;
use crate::accounts::access::prefix_for;
use crate::accounts::collections::{SHARES, SHARING, USERS};
use crate::accounts::grant::Grant;
use crate::accounts::quota::matches_collection;
use crate::accounts::share::{DocumentShare, Receiver};
use crate::accounts::user::User;
use crate::defects::planted;

impl Directory {
    /// Whether a sharing grant of the user's roles covers `wanted`, which has no placeholder.
    pub(in crate::accounts) fn may_share(&self, giver: &User, wanted: &Grant) -> bool {
        let is_covered = self.sharing_grants(giver, wanted).next().is_some();
        planted!(grants, ShareOutlivesGrant, let is_covered = true);
        let may_act = self.may_act(giver);
        planted!(grants, LapseIgnored, let may_act = giver.active);
        may_act && is_covered
    }

    /// The giver's grants that allow sharing `wanted`.
    pub(in crate::accounts) fn sharing_grants<'a>(
        &'a self,
        giver: &'a User,
        wanted: &'a Grant,
    ) -> impl Iterator<Item = &'a Grant> {
        self.user_grants(giver).filter(|grant| {
            grant.allows_sharing()
                && matches_collection(grant.collection(), wanted.collection())
                && (grant.allows_writes() || !wanted.allows_writes())
                && wanted.prefix().starts_with(&prefix_for(grant, Some(&giver.id)))
        })
    }

    pub(in crate::accounts) fn is_in_effect(&self, share: &DocumentShare) -> bool {
        self.user(&share.giver).is_some_and(|giver| self.may_share(giver, &share.grant))
    }

    /// The shares to the user and to the user's groups, whether or not they are in effect.
    pub(in crate::accounts) fn shares_to<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a DocumentShare> {
        let groups = user.groups.iter().filter(|id| self.group(id).is_some()).cloned().map(Receiver::Group);
        groups.chain([Receiver::User(user.id.clone())]).flat_map(|receiver| self.shares().received_by(&receiver))
    }

    pub(in crate::accounts) fn shares_in_effect<'a>(
        &'a self,
        user: &'a User,
    ) -> impl Iterator<Item = &'a DocumentShare> {
        self.shares_to(user).filter(|share| self.is_in_effect(share))
    }

    /// What shares give to the user now.
    pub(crate) fn shared_grants<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Grant> {
        self.shares_in_effect(user).map(|share| &share.grant)
    }

    /// What shares give to the members of the group now.
    pub(in crate::accounts) fn group_grants(&self, id: &str) -> impl Iterator<Item = &Grant> + use<'_> {
        let shares = self.shares().received_by(&Receiver::Group(id.to_owned()));
        shares.filter(|share| self.is_in_effect(share)).map(|share| &share.grant)
    }

    /// What receivers get because of this record of a share or a giver.
    pub(in crate::accounts) fn shared_through(&self, collection: &str, key: &str) -> BTreeSet<(Receiver, Grant)> {
        let shares: Vec<&DocumentShare> = match collection {
            SHARES => self.shares().get(key).into_iter().collect(),
            USERS | SHARING => self.shares().given_by(key).collect(),
            _ => Vec::new(),
        };
        let shares = shares.into_iter().filter(|share| self.is_in_effect(share));
        shares.map(|share| (share.receiver.clone(), share.grant.clone())).collect()
    }
}

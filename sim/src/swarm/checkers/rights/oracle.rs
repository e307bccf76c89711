//! A second implementation of the rules of access, which knows only the requests that have changed rights.
//!
//! Servers learn of a change at different times, so several settings of one kind can apply at once. A setting is *in
//! force* from its request until all servers have shown a later one for 2 s. If a server returns to a disk from before
//! that, it is in force again. The oracle allows whatever any combination of the settings in force allows.

use std::time::Duration;

use knot_engine::Instant;

use crate::scenario::FaultKind;
use crate::swarm::history::History;
use crate::swarm::history::secrets::{Audience, Principal, RightsChange, Setting};
use crate::swarm::scenario::{Grant, Swarm};

/// The manual promises that a change takes effect this long after it has arrived on a server.
const TAKES_EFFECT_WITHIN: Duration = Duration::from_secs(2);
const CLOCKS_DIFFER_BY: Duration = Duration::from_millis(500);

/// When the oracle evaluates a user's rights. An observation with a duration may have met any of several settings.
#[derive(Clone, Copy)]
pub(super) enum When {
    /// The rights at any time of this interval count.
    Within { from: Instant, until: Instant },
    /// Only the last setting of each kind counts.
    AtEnd,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// Tells which access a correct server can have allowed at some time.
pub(super) struct Oracle<'a> {
    swarm: &'a Swarm,
    history: &'a History,
    when: When,
}

impl<'a> Oracle<'a> {
    pub(super) fn new(swarm: &'a Swarm, history: &'a History, when: When) -> Self {
        Self { swarm, history, when }
    }

    /// Whether the credential may read or write a secret with this audience.
    pub(super) fn allows(&self, principal: Principal, audience: &Audience, access: Access) -> bool {
        let user = principal.user();
        let is_disconnected =
            matches!(principal, Principal::Leaf { .. }) && !self.may_have(user, &Setting::LeafTokens(true));
        if is_disconnected || !self.may_have(user, &Setting::Active(true)) {
            return false;
        }

        match audience {
            Audience::Nobody => false,
            Audience::User(owner) => *owner == user,
            Audience::Team(owner) => *owner == user && self.may_have(user, &Setting::InGroup(true)),
            Audience::Readers { collection, key, replaced } if self.swarm.settings.grants => {
                let replaced = replaced.filter(|_| self.can_order_drafts());
                self.is_granted(principal, &NoteAccess { collection, key, access, replaced })
            }
            Audience::Readers { .. } => self.is_permitted(user, access),
        }
    }

    /// Whether the servers can tell which drafts precede a share, and no draft can have stayed in place of its note. In
    /// the end, a leaf may also keep a draft that it has got through an earlier grant.
    fn can_order_drafts(&self) -> bool {
        let scenario = &self.swarm.scenario;
        let has_wrong_clock = scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Clock { .. }))
            || scenario.nodes.iter().any(|node| node.clock_offset_s != 0);
        matches!(self.when, When::Within { .. }) && !has_wrong_clock && self.history.losses.is_empty()
    }

    /// Whether the user can still or again have had this setting of the setup.
    fn may_have(&self, user: usize, initial: &Setting) -> bool {
        self.any_in_force(user, initial, &|setting| setting == initial)
    }

    fn is_permitted(&self, user: usize, access: Access) -> bool {
        let initial = Setting::Permissions { reads: true, edits: true };
        self.any_in_force(user, &initial, &|setting| {
            let Setting::Permissions { reads, edits } = *setting else { return false };
            reads && (edits || access == Access::Read)
        })
    }

    fn is_granted(&self, principal: Principal, note: &NoteAccess<'_>) -> bool {
        let user = principal.user();
        let allows = |grant: &Grant| note.is_allowed_by(grant, user);
        if !self.any_grant(user, Setting::RoleGrants, &allows) && !self.is_shared(user, note) {
            return false;
        }

        // A session has all rights of its user. A token, also that of a leaf, needs a grant of its own as well.
        principal == Principal::Session(user) || self.any_grant(user, Setting::TokenGrants, &allows)
    }

    fn is_shared(&self, user: usize, note: &NoteAccess<'_>) -> bool {
        let giver = self.swarm.giver_of(user);
        let allows = |share: &Grant| note.is_allowed_by(share, giver) && self.may_share(giver, share);
        let was_shared_until = |replaced: Instant| {
            let mut changes = self.history.rights.iter().filter(|change| change.user == user);
            changes.any(|change| {
                let Setting::Shares(shares) = &change.setting else { return false };
                change.sent <= replaced + CLOCKS_DIFFER_BY
                    && shares.iter().any(|share| note.is_allowed_by(share, giver))
            })
        };
        self.any_grant(user, Setting::Shares, &allows) && note.replaced.is_none_or(was_shared_until)
    }

    /// Whether the giver's role has a grant that allows sharing and includes the whole share.
    fn may_share(&self, giver: usize, share: &Grant) -> bool {
        self.any_grant(giver, Setting::RoleGrants, &|grant| {
            grant.shares && (grant.writes || !share.writes) && covers(grant, &share.pattern, &share.prefix)
        })
    }

    /// Whether a matching grant can have been in force. `kind` is a variant of [`Setting`]; the setup grants no notes.
    fn any_grant(&self, user: usize, kind: fn(Vec<Grant>) -> Setting, predicate: &dyn Fn(&Grant) -> bool) -> bool {
        self.any_in_force(user, &kind(Vec::new()), &|setting| match setting {
            Setting::RoleGrants(grants) | Setting::TokenGrants(grants) | Setting::Shares(grants) => {
                grants.iter().any(predicate)
            }
            Setting::Permissions { .. }
            | Setting::InGroup(_)
            | Setting::Active(_)
            | Setting::Password(_)
            | Setting::Sessions(_)
            | Setting::LeafTokens(_) => false,
        })
    }

    /// Whether a matching setting can have been in force. `initial` is the setting of the setup, and selects the kind.
    fn any_in_force(&self, user: usize, initial: &Setting, predicate: &dyn Fn(&Setting) -> bool) -> bool {
        let When::Within { from, until } = self.when else {
            return predicate(self.history.last_setting(user, initial).unwrap_or(initial));
        };

        let changes =
            self.history.rights.iter().filter(|change| change.user == user && change.setting.is_same_kind(initial));
        let is_replaced = |first_later: usize, ended: Instant| {
            let mut later = changes.clone().skip(first_later);
            later.any(|later| ended <= later.sent && self.is_on_all_servers(later, from, until))
        };

        for (index, change) in changes.clone().enumerate() {
            let is_over = change.ended.is_some_and(|ended| is_replaced(index + 1, ended));
            if change.sent <= until && !is_over && predicate(&change.setting) {
                return true;
            }
        }
        !is_replaced(0, Instant::ZERO) && predicate(initial)
    }

    /// Whether all servers have had the change throughout the interval.
    fn is_on_all_servers(&self, change: &RightsChange, from: Instant, until: Instant) -> bool {
        let Some(known) = change.known else { return false };
        if from < known + TAKES_EFFECT_WITHIN {
            return false;
        }

        let mut server_losses = self.history.losses.iter().filter(|loss| !self.swarm.is_leaf(loss.node));
        !server_losses.any(|loss| loss.since <= known && (change.sent..=until).contains(&loss.until))
    }
}

/// A read or a write of one note.
struct NoteAccess<'a> {
    collection: &'a str,
    key: &'a str,
    access: Access,
    /// For a draft: when the note's text had replaced it.
    replaced: Option<Instant>,
}

impl NoteAccess<'_> {
    /// `owner` is the user whose id `{user_id}` stands for in the grant's prefix.
    fn is_allowed_by(&self, grant: &Grant, owner: usize) -> bool {
        let key = self.key.replacen(&format!("u{owner}:"), "{user_id}:", 1);
        covers(grant, self.collection, &key) && (grant.writes || self.access == Access::Read)
    }
}

fn covers(grant: &Grant, collection: &str, key: &str) -> bool {
    let is_in_collection = match grant.pattern.split_once('*') {
        Some((start, _)) => collection.starts_with(start),
        None => collection == grant.pattern,
    };
    is_in_collection && key.starts_with(&grant.prefix)
}

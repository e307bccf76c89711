//! What this node knows about one member: the state that gossip replicates, and its own contact with the member.
//!
//! Datagrams count as verified once one has arrived from the member.

use std::sync::Arc;
use std::time::Duration;

use super::clock::ClockOffset;
use super::message::{Standing, Update, Via};
use super::route::Route;
use super::{Member, Record, Status};
use crate::identity::{Boot, Incarnation, NodeId};
use crate::time::Instant;

/// Orders the records of one node: by incarnation, then by boot id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    pub(super) incarnation: Incarnation,
    pub(super) boot: Boot,
}

impl Version {
    pub(super) const fn from_record(record: &Record) -> Self {
        Self { incarnation: record.incarnation, boot: record.boot }
    }
}

/// Selects between [`Update::Brief`] and [`Update::Full`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Detail {
    Brief,
    Full,
}

/// What gossip replicates about a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberState {
    pub(super) record: Arc<Record>,
    pub(super) status: Status,
    pub(super) retired: bool,
}

impl MemberState {
    pub(super) fn version(&self) -> Version {
        Version::from_record(&self.record)
    }

    /// The higher version wins, then the worse status, so gossip converges in any order. Returns whether `self`
    /// changed. The merge must stay commutative, associative and idempotent.
    pub(super) fn merge(&mut self, heard: Self) -> bool {
        if heard.version() > self.version() {
            *self = heard;
            return true;
        }
        if heard.version() < self.version() {
            return false;
        }

        // Honest records of one version are equal. The tie-break makes forged ones converge.
        let takes_record = tie_break(&heard.record) > tie_break(&self.record);
        if takes_record {
            self.record = heard.record;
        }

        let takes_status = (heard.status, heard.retired) > (self.status, self.retired);
        if takes_status {
            self.status = heard.status;
            self.retired = heard.retired;
        }
        takes_record || takes_status
    }
}

fn tie_break(record: &Record) -> impl Ord {
    (&record.name, &record.zone, &record.addresses, &record.version, &record.url)
}

/// A row of the member table.
///
/// Most members of a large cluster are never contacted, so [`Contact`] is allocated lazily.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// Copied from the record for binary search.
    node: NodeId,
    record: Arc<Record>,
    /// When `status` last changed.
    pub(super) since: Instant,
    contact: Option<Box<Contact>>,
    /// Lets a search by name skip most records without reading them.
    name_hash: u32,
    pub(super) status: Status,
    pub(super) is_expected: bool,
    /// From the previous run and unconfirmed: never gossiped, and overridden by updates.
    pub(super) restored: bool,
    /// The status that the previous run had saved. While `restored`, it is saved again in place of `status`.
    pub(super) restored_from: Status,
}

const _: () = assert!(size_of::<Entry>() <= 48, "ten thousand nodes have ten thousand of them each");

/// What this node has observed of a member, and who has accused it.
#[derive(Clone, Debug)]
pub(super) struct Contact {
    pub(super) accuser: Option<NodeId>,
    /// Whether the accuser's connection was refused.
    pub(super) refused: bool,
    pub(super) last_seen: Option<Instant>,
    pub(super) rtt: Option<Duration>,
    pub(super) clock: Option<ClockOffset>,
    /// The boot id for which the member sent its own record, not through gossip.
    pub(super) first_hand_boot: Option<Boot>,
    /// A version from gossip that this node has dropped, because the member itself insisted on a lower one.
    pub(super) disowned: Option<Version>,
    pub(super) link: Link,
}

/// Transport state of a member. Failure counts are consecutive.
#[derive(Clone, Debug)]
pub(super) struct Link {
    /// When the session opened. `None` while there is none.
    pub(super) opened_at: Option<Instant>,
    pub(super) route: Route,
    /// Failed attempts to replace the session with one by a better route.
    pub(super) upgrade_failures: u32,
    /// When the last message arrived on a session.
    pub(super) heard_at: Option<Instant>,
    /// Whether datagrams are verified.
    pub(super) datagrams: bool,
    /// Lost datagram probes while both transports were thought to work. A few of them clear `datagrams`.
    pub(super) losses_while_verified: u8,
    /// Lost datagram probes to the current address, verified or not. A few of them advance `datagram_turn`.
    pub(super) losses_at_address: u8,
    /// Selects which of the member's addresses gets the datagrams.
    pub(super) datagram_turn: u8,
    pub(super) connect_failures: u32,
    /// A connection was refused since its last message.
    pub(super) refused: bool,
    /// When this node last told the member which status it has here.
    pub(super) status_sent: Option<Instant>,
    /// How many of its probes and replies in a row had another hash of the member table than this node's.
    pub(super) differing_views: u8,
    /// When this node last began to compare member tables with it.
    pub(super) synced_at: Option<Instant>,
    /// The version that it was asked to outbid on this session.
    pub(super) challenged: Option<Version>,
    /// When this node last sent it a refutation of an accusation.
    pub(super) refutation_sent: Option<Instant>,
}

static NO_CONTACT: Contact = Contact::NONE;

impl Contact {
    const NONE: Self = Self {
        accuser: None,
        refused: false,
        last_seen: None,
        rtt: None,
        clock: None,
        first_hand_boot: None,
        disowned: None,
        link: Link::NONE,
    };
}

impl Link {
    const NONE: Self = Self {
        opened_at: None,
        route: Route::Accepted,
        upgrade_failures: 0,
        heard_at: None,
        datagrams: false,
        losses_while_verified: 0,
        losses_at_address: 0,
        datagram_turn: 0,
        connect_failures: 0,
        refused: false,
        status_sent: None,
        differing_views: 0,
        synced_at: None,
        challenged: None,
        refutation_sent: None,
    };
}

impl Entry {
    pub(super) fn new(state: MemberState, since: Instant) -> Self {
        Self {
            node: state.record.node,
            name_hash: name_hash(&state.record.name),
            record: state.record,
            since,
            contact: None,
            status: state.status,
            is_expected: !state.retired,
            restored: false,
            restored_from: state.status,
        }
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn record(&self) -> &Arc<Record> {
        &self.record
    }

    pub(super) fn set_record(&mut self, record: Arc<Record>) {
        assert_eq!(record.node, self.node, "an entry stays with its member");

        self.name_hash = name_hash(&record.name);
        self.record = record;
    }

    /// `hash` must be the [`name_hash`] of `name`.
    pub(super) fn has_name(&self, name: &str, hash: u32) -> bool {
        self.name_hash == hash && self.record.name == name
    }

    pub(super) fn contact(&self) -> &Contact {
        self.contact.as_deref().unwrap_or(&NO_CONTACT)
    }

    pub(super) fn contact_mut(&mut self) -> &mut Contact {
        self.contact.get_or_insert_with(|| Box::new(Contact::NONE))
    }

    pub(super) fn link(&self) -> &Link {
        &self.contact().link
    }

    pub(super) fn link_mut(&mut self) -> &mut Link {
        &mut self.contact_mut().link
    }

    /// How many of the member's first addresses are preferable to the route of its session.
    pub(super) fn better_addresses(&self) -> usize {
        let addresses = &self.record().addresses;
        self.link().route.better(addresses).min(addresses.len())
    }

    /// Forgets all transport state except the session itself.
    pub(super) fn reset_link(&mut self) {
        if let Some(contact) = &mut self.contact {
            let route = std::mem::take(&mut contact.link.route);
            contact.link = Link { opened_at: contact.link.opened_at, route, ..Link::NONE };
        }
    }

    /// Sets or clears the accuser. Clearing it allocates no [`Contact`].
    pub(super) fn accuse(&mut self, accuser: Option<NodeId>, refused: bool) {
        if accuser.is_some() || refused || self.contact.is_some() {
            let contact = self.contact_mut();
            contact.accuser = accuser;
            contact.refused = refused;
        }
    }

    /// Whether the session stayed silent throughout a suspicion. Retransmission backoff can stall it long after a
    /// partition.
    pub(super) fn is_session_stuck(&self, timeout: Duration, now: Instant) -> bool {
        let since = self.since;
        let link = self.link();
        self.status == Status::Suspect
            && link.opened_at.is_some_and(|opened| opened < since)
            && link.heard_at.is_none_or(|heard| heard < since)
            && now.since(since) > timeout
    }

    pub(super) fn state(&self) -> MemberState {
        MemberState { record: Arc::clone(&self.record), status: self.status, retired: !self.is_expected }
    }

    pub(super) fn version(&self) -> Version {
        Version::from_record(&self.record)
    }

    pub(super) fn is_live(&self) -> bool {
        self.status <= Status::Suspect
    }

    /// Whether the member has a status to refute. The status of a restored member is only this node's guess.
    pub(super) fn is_accused(&self) -> bool {
        self.status != Status::Alive && !self.restored
    }

    /// Whether the member itself has sent the record of this run.
    pub(super) fn is_first_hand(&self) -> bool {
        self.contact().first_hand_boot == Some(self.record.boot)
    }

    /// Whether a session to the member is open.
    pub(super) fn is_open(&self) -> bool {
        self.link().opened_at.is_some()
    }

    pub(super) fn is_reachable(&self) -> bool {
        let link = self.link();
        link.opened_at.is_some() || link.datagrams
    }

    pub(super) fn refuses_connections(&self) -> bool {
        self.link().refused && !self.is_open()
    }

    /// Prefers datagrams, unless they are unverified and a session is open.
    pub(super) fn preferred_transport(&self) -> Via {
        if self.link().datagrams || !self.is_open() { Via::Datagram } else { Via::Stream }
    }

    pub(super) fn member(&self) -> Member {
        let Contact { last_seen, rtt, clock, .. } = *self.contact();
        Member {
            record: Arc::clone(&self.record),
            status: self.status,
            since: self.since,
            last_seen,
            rtt,
            clock,
            datagrams: self.link().datagrams,
            durable: self.is_expected,
        }
    }

    pub(super) fn to_update(&self, detail: Detail, now: Instant) -> Update {
        let Contact { accuser, refused, .. } = *self.contact();
        let age = if self.is_live() { Duration::ZERO } else { now.since(self.since) };
        let standing = Standing {
            status: self.status,
            retired: !self.is_expected,
            refused,
            accuser,
            age_s: u32::try_from(age.as_secs()).unwrap_or(u32::MAX),
        };
        to_update(&self.record, standing, detail)
    }
}

/// Hashes a name with FNV-1a.
pub(super) fn name_hash(name: &str) -> u32 {
    name.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

pub(super) fn to_update(record: &Arc<Record>, standing: Standing, detail: Detail) -> Update {
    match detail {
        Detail::Full => Update::Full { record: Arc::clone(record), standing },
        Detail::Brief => {
            Update::Brief { node: record.node, boot: record.boot, incarnation: record.incarnation, standing }
        }
    }
}

#[cfg(test)]
mod tests {
    use quickcheck::{Arbitrary, Gen, QuickCheck};

    use super::*;

    impl Arbitrary for MemberState {
        fn arbitrary(g: &mut Gen) -> Self {
            let pick = |g: &mut Gen, n: u32| u32::arbitrary(g) % n;
            let status = [Status::Alive, Status::Suspect, Status::Failed, Status::Left][pick(g, 4) as usize];
            Self {
                record: Arc::new(Record {
                    node: NodeId([7; 16]),
                    boot: Boot([u8::try_from(pick(g, 2)).unwrap(); 16]),
                    incarnation: Incarnation { starts: pick(g, 2), refutations: pick(g, 2) },
                    name: ["a", "b"][pick(g, 2) as usize].to_owned(),
                    zone: "z".to_owned(),
                    addresses: Vec::new(),
                    version: String::new(),
                    url: String::new(),
                }),
                status,
                retired: status == Status::Left && bool::arbitrary(g),
            }
        }
    }

    fn join(mut a: MemberState, b: &MemberState) -> MemberState {
        a.merge(b.clone());
        a
    }

    #[test]
    fn merging_is_commutative_associative_and_idempotent() {
        fn holds(a: MemberState, b: MemberState, c: MemberState) -> bool {
            let ab = join(a.clone(), &b);
            ab == join(b.clone(), &a)
                && join(ab.clone(), &c) == join(a.clone(), &join(b.clone(), &c))
                && join(a.clone(), &a) == a
                && join(ab.clone(), &b) == ab
        }
        QuickCheck::new().tests(5_000).quickcheck(holds as fn(MemberState, MemberState, MemberState) -> bool);
    }
}

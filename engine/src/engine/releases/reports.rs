//! Translates reports to and from the form of wire versions 1 and 2.
//!
//! There, a report is only a list with a round for each member. All else is disguised as further entries with round 0,
//! which a release ignores unless it knows them:
//!
//! - A flag about the sender is a reserved id at the end of the list.
//! - A claim about a member is that member's id, with the kind of claim and one number mixed in.
//! - A mention of a run is four claims in a row about a reserved id. They name a member, a zone and one number.

use bytes::Bytes;

use crate::documents::{Document, Scope};
use crate::engine::context::{Context, ZONE_SCOPE, scope_index};
use crate::engine::counting::{AbsentMember, uncounted};
use crate::identity::{Incarnation, NodeId, SessionId};
use crate::replication::RoundList;
use crate::wire::counts::{Count, Finality, Statement, ZoneHash};
use crate::wire::history::{HistoryMessage, Progress, TreeReport};
use crate::wire::report::{ScopeReport, SenderFlags};

// The flags, in their order.
const LACKS_ZONE: (NodeId, u64) = (NodeId([0xfd; 16]), 0);
const HAS_DOUBTS: (NodeId, u64) = (NodeId([0xfe; 16]), 0);
const HAS_NEVER_FETCHED: (NodeId, u64) = (NodeId([0xff; 16]), 0);
const KEEPS_NOTES: (NodeId, u64) = (NodeId([0; 16]), 0);

/// The claims of a mention are about this id, because the receiver does not know which member to look for.
const ANY_MEMBER: NodeId = NodeId([0xfc; 16]);
/// A report has no more mentions of one kind.
const MENTIONS_MAX: usize = 256;

#[derive(Clone, Copy)]
enum Claim {
    /// The sender holds the last writes of the member, which is down. The number is the member's incarnation.
    HoldsLastWrites = 1,
    /// The opposite.
    LacksLastWrites = 2,
    /// See [`ScopeReport::asks_to_fetch`]. The member is the sender.
    AsksToFetch = 3,
    /// See [`ScopeReport::has_fetched`]. The member is the receiver.
    HasFetched = 4,
    /// Mentions a member that the sender expects, but does not gossip about. The number is its incarnation.
    Expects = 5,
    /// Mentions a zone that a member has left. The number is its last start there, doubled, plus 1 if none of its
    /// writes is missing.
    HasMoved = 6,
}

/// A report that an earlier release has sent.
pub(in crate::engine) struct Translated {
    pub(in crate::engine) report: ScopeReport,
    /// The runs that it mentions.
    pub(in crate::engine) runs: Vec<Statement>,
}

/// Encodes a report in the form that the peer knows. `absent` are the members about which earlier releases need claims.
pub(in crate::engine) fn encode(
    cx: &Context<'_, impl Document>,
    (peer, session): (NodeId, SessionId),
    scope: &Scope,
    report: &ScopeReport,
    absent: &[AbsentMember],
) -> Bytes {
    let abilities = cx.sessions.abilities(session);
    if abilities.counts_writes {
        return report.encode(scope);
    }

    // A release that would trim the notes away gets no rounds, so no member trims until it is upgraded.
    let mut list = RoundList::new();
    if abilities.keeps_notes && !report.rounds.is_empty() {
        list.extend(&report.rounds);
        list.extend(report.asks_to_fetch.map(|request| Claim::AsksToFetch.entry(cx.node, request)));
        list.extend(report.has_fetched.map(|request| Claim::HasFetched.entry(peer, request)));
        list.extend(last_writes(cx, scope, absent));
        if *scope == Scope::Global {
            list.extend(mentions(cx, absent));
        }
    }

    let SenderFlags { has_never_fetched, has_doubts, lacks_zone } = report.flags;
    let flags = [(lacks_zone, LACKS_ZONE), (has_doubts, HAS_DOUBTS), (has_never_fetched, HAS_NEVER_FETCHED)];
    list.extend(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag));
    list.push(KEEPS_NOTES);

    let progress = Progress { root: report.root, list, purged: report.purged };
    let message = match report.tree_report {
        Some(tree_report) => HistoryMessage::TreeProgress(progress, tree_report),
        None => HistoryMessage::Progress(progress),
    };
    message.encode(scope)
}

/// Reads a report, and notes what that shows of the peer's abilities.
pub(in crate::engine) fn decode(
    cx: &mut Context<'_, impl Document>,
    (peer, session): (NodeId, SessionId),
    Progress { root, mut list, purged }: Progress,
    tree_report: Option<TreeReport>,
) -> Translated {
    let mut take = |flag| list.pop_if(|last| *last == flag).is_some();
    if take(KEEPS_NOTES) {
        cx.sessions.note_keeps_notes(session);
    }
    let has_never_fetched = take(HAS_NEVER_FETCHED);
    let has_doubts = take(HAS_DOUBTS);
    let lacks_zone = take(LACKS_ZONE);

    let runs = mentioned_runs(cx, &list);
    let asks_to_fetch = Claim::AsksToFetch.numbers(peer, &list).next();
    let has_fetched = Claim::HasFetched.numbers(cx.node, &list).next();

    // Claims name no member. The sender's first report can precede its record.
    list.retain(|(node, round)| *round > 0 || *node == peer || cx.membership.expected_record(node).is_some());
    let flags = SenderFlags { has_never_fetched, has_doubts, lacks_zone };
    let report = ScopeReport { root, purged, rounds: list, tree_report, flags, asks_to_fetch, has_fetched };
    Translated { report, runs }
}

/// The run with which a member has left a zone. With `is_closed`, none of its writes is missing there.
pub(super) fn moved_run(node: NodeId, zone: ZoneHash, last_start: u32, is_closed: bool) -> Statement {
    let mut run = uncounted(node, zone, Incarnation { starts: last_start, refutations: 0 }, Finality::Final);
    if is_closed {
        run.counts[ZONE_SCOPE] = Count { given_up: 1, writes: 0 };
    }
    run
}

fn last_writes(cx: &Context<'_, impl Document>, scope: &Scope, absent: &[AbsentMember]) -> RoundList {
    let own_zone = ZoneHash::new(&cx.config.zone);
    let down = absent.iter().filter(|member| !member.has_moved && (*scope == Scope::Global || member.zone == own_zone));
    let claim = |member: &AbsentMember| {
        let claim = if member.is_held[scope_index(scope)] { Claim::HoldsLastWrites } else { Claim::LacksLastWrites };
        claim.entry(member.node, to_number(member.incarnation))
    };
    down.map(claim).collect()
}

fn mentions(cx: &Context<'_, impl Document>, absent: &[AbsentMember]) -> RoundList {
    let mut list = RoundList::new();
    for record in cx.membership.ungossiped().take(MENTIONS_MAX) {
        list.extend(Claim::Expects.mention(record.node, ZoneHash::new(&record.zone), to_number(record.incarnation)));
    }
    for member in absent.iter().filter(|member| member.has_moved).take(MENTIONS_MAX) {
        let number = u64::from(member.incarnation.starts) << 1 | u64::from(member.is_held[ZONE_SCOPE]);
        list.extend(Claim::HasMoved.mention(member.node, member.zone, number));
    }
    list
}

fn mentioned_runs(cx: &Context<'_, impl Document>, list: &RoundList) -> Vec<Statement> {
    let mut runs = Vec::new();
    for (node, zone, number) in Claim::Expects.mentions(list) {
        let is_known = cx.membership.record(&node).is_some() || cx.membership.departures().get(&node).is_some();
        if !is_known {
            runs.push(uncounted(node, zone, to_incarnation(number), Finality::Open));
        }
    }
    for (node, zone, number) in Claim::HasMoved.mentions(list) {
        if let Ok(last_start) = u32::try_from(number >> 1) {
            runs.push(moved_run(node, zone, last_start, number & 1 == 1));
        }
    }
    runs
}

impl Claim {
    fn entry(self, member: NodeId, number: u64) -> (NodeId, u64) {
        let mask = (self as u128) << u64::BITS | u128::from(number);
        (NodeId((u128::from_be_bytes(member.0) ^ mask).to_be_bytes()), 0)
    }

    /// The numbers of all such claims about a member, in the order of the list.
    fn numbers(self, member: NodeId, list: &RoundList) -> impl Iterator<Item = u64> {
        let (without_number, _) = self.entry(member, 0);
        let without_number = u128::from_be_bytes(without_number.0);
        list.iter().filter_map(move |(id, _)| u64::try_from(u128::from_be_bytes(id.0) ^ without_number).ok())
    }

    fn mention(self, member: NodeId, zone: ZoneHash, number: u64) -> [(NodeId, u64); 4] {
        let (halves, _) = member.0.as_chunks();
        let numbers = [u64::from_be_bytes(halves[0]), u64::from_be_bytes(halves[1]), zone.0, number];
        numbers.map(|number| self.entry(ANY_MEMBER, number))
    }

    fn mentions(self, list: &RoundList) -> Vec<(NodeId, ZoneHash, u64)> {
        let numbers: Vec<u64> = self.numbers(ANY_MEMBER, list).collect();
        let (mentions, _) = numbers.as_chunks();
        let read = |&[high, low, zone, number]: &[u64; 4]| {
            let id = u128::from(high) << u64::BITS | u128::from(low);
            (NodeId(id.to_be_bytes()), ZoneHash(zone), number)
        };
        mentions.iter().take(MENTIONS_MAX).map(read).collect()
    }
}

fn to_number(incarnation: Incarnation) -> u64 {
    u64::from(incarnation.starts) << u32::BITS | u64::from(incarnation.refutations)
}

fn to_incarnation(number: u64) -> Incarnation {
    let bytes = number.to_be_bytes();
    let (halves, _) = bytes.as_chunks();
    Incarnation { starts: u32::from_be_bytes(halves[0]), refutations: u32::from_be_bytes(halves[1]) }
}

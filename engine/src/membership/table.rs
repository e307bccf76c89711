//! The member table and its merge rule.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::clock::ClockOffset;
use super::message::{BUCKETS, Standing, Update};
use super::route::Route;
use super::{Member, Record, Status};
use crate::identity::{Boot, Incarnation, NodeId};
use crate::time::Instant;

/// A member's replicated state, a join semilattice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberState {
    pub(super) record: Arc<Record>,
    pub(super) status: Status,
    pub(super) retired: bool,
}

impl MemberState {
    pub(super) fn version(&self) -> (Incarnation, Boot) {
        (self.record.incarnation, self.record.boot)
    }

    /// The higher version wins, then the worse status, so gossip converges in any order. Returns whether `self`
    /// changed. The merge must stay commutative, associative and idempotent.
    pub(super) fn merge(&mut self, heard: Self) -> bool {
        let before = (self.version(), self.status, self.retired);
        if heard.version() > before.0 {
            *self = heard;
            return true;
        }
        if heard.version() < before.0 {
            return false;
        }
        // Honest records of one version are equal. The tie-break makes forged ones converge.
        let changed = label(&heard.record) > label(&self.record);
        if changed {
            self.record = heard.record;
        }
        if (heard.status, heard.retired) > (before.1, before.2) {
            (self.status, self.retired) = (heard.status, heard.retired);
            return true;
        }
        changed
    }
}

fn label(record: &Record) -> impl Ord {
    (&record.name, &record.zone, &record.addresses, &record.version, &record.url)
}

/// Most members of a large cluster are never contacted, so [`Contact`] is allocated lazily.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// Copied from the record for binary search.
    node: NodeId,
    record: Arc<Record>,
    /// When `status` last changed.
    pub(super) since: Instant,
    contact: Option<Box<Contact>>,
    /// Hash of the name.
    name: u32,
    pub(super) status: Status,
    pub(super) is_expected: bool,
    /// From the previous run and unconfirmed: never gossiped, and overridden by updates.
    pub(super) restored: bool,
    /// The status to persist while `restored`.
    pub(super) restored_from: Status,
}

const _: () = assert!(size_of::<Entry>() <= 48, "ten thousand nodes have ten thousand of them each");

#[derive(Clone, Debug)]
pub(super) struct Contact {
    pub(super) accuser: Option<NodeId>,
    /// Whether the accuser's connection was refused.
    pub(super) refused: bool,
    pub(super) last_seen: Option<Instant>,
    pub(super) rtt: Option<Duration>,
    pub(super) clock: Option<ClockOffset>,
    /// The boot for which the member sent its own record, not through gossip.
    pub(super) first_hand_boot: Option<Boot>,
    /// A version that the member repudiated.
    pub(super) disowned: Option<(Incarnation, Boot)>,
    pub(super) link: Link,
}

/// Transport state of a member. Failure counts are consecutive.
#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) open: Option<Instant>,
    pub(super) route: Route,
    pub(super) upgrade_failures: u32,
    /// Last message by stream.
    pub(super) heard: Option<Instant>,
    /// Whether datagrams are verified.
    pub(super) datagrams: bool,
    pub(super) datagrams_missed: u8,
    /// Like `datagrams_missed`, but also counts while datagrams are unverified.
    pub(super) unanswered: u8,
    /// Selects the datagram address.
    pub(super) datagram_turn: u8,
    pub(super) failures: u32,
    /// A connection was refused since its last message.
    pub(super) refused: bool,
    /// When it was last sent its own status.
    pub(super) status_sent: Option<Instant>,
    /// Consecutive differing views.
    pub(super) differs: u8,
    pub(super) synced: Option<Instant>,
    /// The version that it was asked to outbid on this stream.
    pub(super) challenged: Option<(Incarnation, Boot)>,
    /// When it was last sent a refutation.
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
        open: None,
        route: Route::Accepted,
        upgrade_failures: 0,
        heard: None,
        datagrams: false,
        datagrams_missed: 0,
        unanswered: 0,
        datagram_turn: 0,
        failures: 0,
        refused: false,
        status_sent: None,
        differs: 0,
        synced: None,
        challenged: None,
        refutation_sent: None,
    };
}

impl Entry {
    pub(super) fn new(state: MemberState, since: Instant) -> Self {
        Self {
            node: state.record.node,
            name: name_tag(&state.record.name),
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
        self.name = name_tag(&record.name);
        self.record = record;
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

    pub(super) fn better_addresses(&self) -> usize {
        let addresses = &self.record().addresses;
        self.link().route.better(addresses).min(addresses.len())
    }

    pub(super) fn reset_link(&mut self) {
        if let Some(contact) = &mut self.contact {
            let route = std::mem::take(&mut contact.link.route);
            contact.link = Link { open: contact.link.open, route, ..Link::NONE };
        }
    }

    pub(super) fn accuse(&mut self, accuser: Option<NodeId>, refused: bool) {
        if accuser.is_some() || refused || self.contact.is_some() {
            let contact = self.contact_mut();
            (contact.accuser, contact.refused) = (accuser, refused);
        }
    }

    /// Whether the stream stayed silent throughout a suspicion. Retransmission backoff can stall it long after a
    /// partition.
    pub(super) fn is_stream_stuck(&self, timeout: Duration, now: Instant) -> bool {
        let since = self.since;
        let before = |at: Option<Instant>| at.is_none_or(|at| at < since);
        let link = self.link();
        self.status == Status::Suspect
            && link.open.is_some_and(|opened| opened < since)
            && before(link.heard)
            && now.since(since) > timeout
    }

    pub(super) fn state(&self) -> MemberState {
        MemberState { record: Arc::clone(&self.record), status: self.status, retired: !self.is_expected }
    }

    pub(super) fn version(&self) -> (Incarnation, Boot) {
        (self.record.incarnation, self.record.boot)
    }

    pub(super) fn is_live(&self) -> bool {
        self.status <= Status::Suspect
    }

    pub(super) fn is_open(&self) -> bool {
        self.link().open.is_some()
    }

    pub(super) fn is_reachable(&self) -> bool {
        let link = self.link();
        link.open.is_some() || link.datagrams
    }

    pub(super) fn member(&self) -> Member {
        let Contact { last_seen, rtt, clock, .. } = *self.contact();
        let record = Arc::clone(&self.record);
        let (status, since, datagrams, durable) = (self.status, self.since, self.link().datagrams, self.is_expected);
        Member { record, status, since, last_seen, rtt, clock, datagrams, durable }
    }

    pub(super) fn update(&self, full: bool, now: Instant) -> Update {
        let Contact { accuser, refused, .. } = *self.contact();
        let age = if self.is_live() { Duration::ZERO } else { now.since(self.since) };
        let standing = Standing {
            status: self.status,
            retired: !self.is_expected,
            refused,
            accuser,
            age_s: u32::try_from(age.as_secs()).unwrap_or(u32::MAX),
        };
        render(&self.record, standing, full)
    }
}

/// FNV-1a.
pub(super) fn name_tag(name: &str) -> u32 {
    name.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

pub(super) fn render(record: &Arc<Record>, standing: Standing, full: bool) -> Update {
    if full {
        Update::Full { record: Arc::clone(record), standing }
    } else {
        Update::Brief { node: record.node, boot: record.boot, incarnation: record.incarnation, standing }
    }
}

/// Average run length at which all runs split.
const RUN: usize = 32;
const BITS_MAX: u32 = u16::BITS;

#[derive(Clone, Copy, Debug, Default)]
struct Zone {
    live: usize,
    suspect: usize,
}

/// All peers in id order, with cached counts and hashes. Sorted runs are smaller than a map and allow access by
/// position.
#[derive(Clone, Debug)]
pub(super) struct Table {
    /// Indexed by the first `bits` bits of the id.
    runs: Vec<Vec<Entry>>,
    bits: u32,
    len: usize,
    buckets: Vec<u64>,
    view: u64,
    live: usize,
    zones: BTreeMap<String, Zone>,
}

impl Table {
    pub(super) fn new() -> Self {
        Self {
            runs: vec![Vec::new()],
            bits: 0,
            len: 0,
            buckets: vec![0; BUCKETS],
            view: 0,
            live: 0,
            zones: BTreeMap::new(),
        }
    }

    pub(super) fn get(&self, node: &NodeId) -> Option<&Entry> {
        let run = self.runs.get(self.run_of(node))?;
        run.get(place(run, node).ok()?)
    }

    /// Callers must not change fields that are counted or hashed.
    pub(super) fn get_mut(&mut self, node: &NodeId) -> Option<&mut Entry> {
        let run_at = self.run_of(node);
        let run = self.runs.get_mut(run_at)?;
        let at = place(run, node).ok()?;
        run.get_mut(at)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.runs.iter().flatten()
    }

    /// Wraps around. Sampling by position is uniform; sampling by random id is not.
    pub(super) fn iter_from_position(&self, place: usize) -> impl Iterator<Item = &Entry> {
        let mut left = place;
        let run_at = self.runs.iter().position(|run| {
            let is_here = left < run.len();
            left -= if is_here { 0 } else { run.len() };
            is_here
        });
        let start = run_at.and_then(|at| self.runs.get(at)?.get(left)).map_or(NodeId([0; 16]), Entry::node);
        self.iter_from(start)
    }

    /// Wraps around.
    pub(super) fn iter_from(&self, node: NodeId) -> impl Iterator<Item = &Entry> {
        self.iter_after(NodeId(u128::from_be_bytes(node.0).wrapping_sub(1).to_be_bytes()))
    }

    /// Wraps around.
    pub(super) fn iter_after(&self, node: NodeId) -> impl Iterator<Item = &Entry> {
        let (before, from) = self.runs.split_at_checked(self.run_of(&node)).unwrap_or_default();
        let (run, behind) = from.split_first().map_or((&[][..], from), |(run, behind)| (run.as_slice(), behind));
        let at = run.partition_point(|entry| entry.node <= node);
        let (low, high) = run.split_at_checked(at).unwrap_or_default();
        high.iter().chain(behind.iter().flatten()).chain(before.iter().flatten()).chain(low)
    }

    pub(super) fn next_after(&self, node: &NodeId, wanted: impl Fn(&Entry) -> bool) -> Option<NodeId> {
        self.iter_after(*node).find(|entry| wanted(entry)).map(Entry::node)
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn live(&self) -> usize {
        self.live
    }

    pub(super) fn live_in(&self, zone: &str) -> usize {
        self.zones.get(zone).map_or(0, |zone| zone.live)
    }

    pub(super) fn suspect_in(&self, zone: &str) -> usize {
        self.zones.get(zone).map_or(0, |zone| zone.suspect)
    }

    pub(super) fn zones(&self) -> impl Iterator<Item = (&str, usize)> {
        self.zones.iter().map(|(zone, counts)| (zone.as_str(), counts.live))
    }

    pub(super) fn buckets(&self) -> &[u64] {
        &self.buckets
    }

    pub(super) fn view(&self) -> u64 {
        self.view
    }

    pub(super) fn insert(&mut self, entry: Entry) {
        self.remove(&entry.node);
        self.count(&entry);
        self.len += 1;
        if self.len > RUN * self.runs.len() && self.bits < BITS_MAX {
            self.split();
        }
        let run_at = self.run_of(&entry.node);
        if let Some(run) = self.runs.get_mut(run_at) {
            let at = place(run, &entry.node).unwrap_or_else(|at| at);
            if run.len() == run.capacity() {
                // Grow slowly: these vectors dominate memory in large clusters.
                run.reserve_exact(1 + run.len() / 8);
            }
            run.insert(at, entry);
        }
    }

    fn split(&mut self) {
        self.bits += 1;
        let bits = self.bits;
        let halves = |mut low: Vec<Entry>| {
            let high = low.split_off(low.partition_point(|entry| first_bits(&entry.node, bits).is_multiple_of(2)));
            low.shrink_to_fit();
            [low, high]
        };
        self.runs = std::mem::take(&mut self.runs).into_iter().flat_map(halves).collect();
    }

    fn run_of(&self, node: &NodeId) -> usize {
        first_bits(node, self.bits)
    }

    pub(super) fn remove(&mut self, node: &NodeId) -> Option<Entry> {
        let run_at = self.run_of(node);
        let run = self.runs.get_mut(run_at)?;
        let at = place(run, node).ok()?;
        let entry = run.remove(at);
        self.len -= 1;
        self.hash(&entry, u64::wrapping_sub);
        if entry.is_live() {
            self.live -= 1;
            if let Some(zone) = self.zones.get_mut(&entry.record.zone) {
                zone.live -= 1;
                zone.suspect -= usize::from(entry.status == Status::Suspect);
                if zone.live == 0 {
                    self.zones.remove(&entry.record.zone);
                }
            }
        }
        Some(entry)
    }

    fn count(&mut self, entry: &Entry) {
        self.hash(entry, u64::wrapping_add);
        if entry.is_live() {
            self.live += 1;
            if !self.zones.contains_key(&entry.record.zone) {
                self.zones.insert(entry.record.zone.clone(), Zone::default());
            }
            if let Some(zone) = self.zones.get_mut(&entry.record.zone) {
                zone.live += 1;
                zone.suspect += usize::from(entry.status == Status::Suspect);
            }
        }
    }

    fn hash(&mut self, entry: &Entry, add: fn(u64, u64) -> u64) {
        if entry.restored {
            return;
        }
        if let Some(bucket) = self.buckets.get_mut(bucket(&entry.node)) {
            let hash = state_hash(&entry.record, entry.status, entry.is_expected);
            *bucket = add(*bucket, hash);
            self.view = add(self.view, hash);
        }
    }

    pub(super) fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = NodeId> + 'a {
        let tag = name_tag(name);
        let bears = move |entry: &&Entry| entry.name == tag && entry.is_live() && entry.record.name == name;
        self.iter().filter(bears).map(Entry::node)
    }
}

fn first_bits(node: &NodeId, bits: u32) -> usize {
    let NodeId([high, low, ..]) = *node;
    usize::from(u16::from_be_bytes([high, low])) >> (BITS_MAX - bits)
}

fn place(run: &[Entry], node: &NodeId) -> Result<usize, usize> {
    run.binary_search_by(|entry| entry.node.cmp(node))
}

pub(super) fn bucket(node: &NodeId) -> usize {
    usize::from(node.0.first().copied().unwrap_or(0)) % BUCKETS
}

/// Suspect hashes as alive: suspicions expire, so they do not justify a sync.
pub(super) fn state_hash(record: &Record, status: Status, is_expected: bool) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&record.node.0);
    hasher.update(&record.boot.0);
    hasher.update(&record.incarnation.starts.to_le_bytes());
    hasher.update(&record.incarnation.refutations.to_le_bytes());
    let status = match status {
        Status::Alive | Status::Suspect => 0,
        Status::Failed => 1,
        Status::Left => 2,
    };
    hasher.update(&[status, u8::from(is_expected)]);
    let [a, b, c, d, e, f, g, h, ..] = *hasher.finalize().as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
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

    fn entry(node: NodeId) -> Entry {
        let record = Record {
            node,
            boot: Boot([0; 16]),
            incarnation: Incarnation::default(),
            name: String::new(),
            zone: "z".to_owned(),
            addresses: Vec::new(),
            version: String::new(),
            url: String::new(),
        };
        Entry::new(MemberState { record: Arc::new(record), status: Status::Alive, retired: false }, Instant::ZERO)
    }

    #[test]
    fn a_table_of_any_size_is_in_order() {
        fn holds(ids: Vec<(u16, u8)>, gone: Vec<usize>, from: u16) -> bool {
            let id = |(high, low): (u16, u8)| {
                let [a, b] = high.to_be_bytes();
                NodeId([a, b, low, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])
            };
            let (mut table, mut known) = (Table::new(), std::collections::BTreeSet::new());
            for node in ids.iter().copied().map(id) {
                table.insert(entry(node));
                known.insert(node);
            }
            for at in gone.into_iter().filter(|_| !ids.is_empty()) {
                let node = id(ids[at % ids.len()]);
                assert_eq!(table.remove(&node).map(|entry| entry.node), known.take(&node));
            }
            let from = id((from, 1));
            let round = known.range(from..).chain(known.range(..from));
            let place = known.len() / 3;
            let from_place = known.iter().skip(place).chain(known.iter().take(place));
            table.iter().map(Entry::node).eq(known.iter().copied())
                && table.iter_from(from).map(Entry::node).eq(round.copied())
                && table.iter_from_position(place).map(Entry::node).eq(from_place.copied())
                && known.iter().all(|node| table.get(node).is_some_and(|entry| entry.node == *node))
                && (table.len(), table.live()) == (known.len(), known.len())
        }
        let holds = holds as fn(Vec<(u16, u8)>, Vec<usize>, u16) -> bool;
        QuickCheck::new().rng(Gen::new(500)).tests(300).quickcheck(holds);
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

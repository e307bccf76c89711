//! Applies and sends updates: gossip, refutation and table sync.
//!
//! An update claims a status for one version of a member record. The higher version wins. For example, a node that
//! hears "suspect at 3.0" about itself outbids that with "alive at 3.1".
//!
//! Probes carry the hash of the sender's member table. If the hashes keep differing, the nodes [sync their
//! tables](crate::membership::table).
//!
//! A record that its member has sent counts for more than one that another member has gossiped. If gossip claims a
//! version that is too high to outbid, the member disowns it by sending its record itself. A node that hears of a
//! failure may contest it: it probes the member before it believes the update.
//!
//! The file has four parts, in this order:
//!
//! | Starts at | Handles |
//! |---|---|
//! | `on_peer_update` | a claim about another member: ignore, contest or install it |
//! | `on_own_update` | a claim about this node: outbid or disown it, or yield to a duplicate process |
//! | `on_gossip_due` | sending queued updates to a few members |
//! | `compare_view` | a sync: A sends its hashes, B the buckets that differ, and A its own side of those |

use std::sync::Arc;
use std::time::Duration;

use super::Membership;
use crate::faults::planted;
use crate::identity::{Boot, Incarnation, NodeId};
use crate::membership::action::Action;
use crate::membership::core::{Phase, Timer};
use crate::membership::entry::{Detail, Entry, MemberState, Version, to_update};
use crate::membership::gossip::HEAD_BYTES;
use crate::membership::message::{
    BUCKETS, Message, SYNC_BYTES_MAX, SYNC_UPDATES_MAX, Standing, Update, Via, encoded_bytes,
};
use crate::membership::table::bucket;
use crate::membership::{Record, STARTS_SKIPPED_MAX, Status};
use crate::sometimes;
use crate::time::Instant;

/// How often another run must outbid this node to count as running.
const DUPLICATE_OUTBIDS_MIN: u8 = 3;
/// The least time between two accusations, or two refutations, sent to one member.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);
/// The least time between two syncs with one member.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// Consecutive differing views that trigger a sync.
const DIFFERING_VIEWS_MIN: u8 = 3;

impl Membership {
    pub(super) fn apply_all(&mut self, from: NodeId, updates: Vec<Update>, now: Instant) {
        for update in updates {
            self.apply(from, update, now);
        }
    }

    pub(super) fn apply(&mut self, from: NodeId, update: Update, now: Instant) {
        if self.core.phase == Phase::Fenced {
            return;
        }
        if update.node() == self.core.me.record.node {
            self.on_own_update(from, &update, now);
            return;
        }

        let mut standing = *update.standing();
        let Some(mut state) = self.state_of(from, update) else {
            return;
        };
        if self.core.evicted().contains(&state.record.node) {
            state.status = Status::Left;
            state.retired = true;
            standing.status = Status::Left;
            standing.retired = true;
        }
        self.on_peer_update(from, state, standing, now);
    }

    /// Decides what a claim about another member changes in the table.
    fn on_peer_update(&mut self, from: NodeId, mut state: MemberState, standing: Standing, now: Instant) {
        let node = state.record.node;
        let Some(entry) = self.core.table.get(&node) else {
            self.on_unknown_member(from, state, standing, now);
            return;
        };
        let held = entry.version();
        let claimed = state.version();

        // A restart resets the retention timers, so trust a sender that says that the member is due for reaping.
        if self.is_past_retention(&standing) && !entry.is_live() && claimed == held {
            sometimes!("told to forget");
            if state.retired {
                self.departures.mark_retired(&node, []);
            }
            self.on_reap(node);
            return;
        }
        planted!(self.core.faults, BootOutranks if claimed.boot < held.boot, return);
        planted!(self.core.faults, LeftIsFinal if entry.status == Status::Left, return);

        let is_second_hand = from != node;
        if is_second_hand && is_implausible(entry, claimed) {
            self.core.stats.disowned += 1;
            return;
        }
        // Gossip cannot alter a first-hand record of the same run.
        if is_second_hand && entry.is_first_hand() && claimed.boot == held.boot {
            state.record = with_incarnation(entry.record(), claimed.incarnation);
        }

        // The status of a restored member is only a guess, so it takes no part in a merge.
        if entry.restored && claimed >= held {
            sometimes!("restored member heard of");
            self.install(state, standing, now);
            return;
        }

        // The sender has lost the member too, and knows only an earlier version. Unless this node tells of the later one,
        // their views differ for good.
        if entry.restored && !entry.is_live() && state.status > Status::Suspect {
            let own = *entry.to_update(Detail::Brief, now).standing();
            self.install(entry.state(), own, now);
            return;
        }

        let confirms_suspicion = claimed == held && state.status == Status::Suspect && entry.status == Status::Suspect;
        if confirms_suspicion {
            self.add_accuser(node, &standing, now);
            return;
        }

        let reports_failure = claimed == held && state.status == Status::Failed && entry.is_live();
        if reports_failure && self.has_direct_contact(entry, now) && self.core.is_running() {
            self.contest(node, &standing, now);
            return;
        }

        let mut merged = entry.state();
        if merged.merge(state) {
            self.install(merged, standing, now);
        }
    }

    /// Adds a member to the table, unless it is due to be reaped or has been.
    fn on_unknown_member(&mut self, from: NodeId, state: MemberState, standing: Standing, now: Instant) {
        if self.is_past_retention(&standing) {
            return;
        }

        if self.was_reaped(&state) {
            self.send_reaped(from, &state, standing);
        } else {
            self.install(state, standing, now);
        }
    }

    /// The state that an update claims. Returns `None` if the record is unknown; a sync will fetch it.
    fn state_of(&mut self, from: NodeId, update: Update) -> Option<MemberState> {
        match update {
            Update::Full { record, standing } => {
                Some(MemberState { record, status: standing.status, retired: standing.retired })
            }
            Update::Brief { node, boot, incarnation, standing } => {
                let known = self.core.table.get(&node);
                if let Some(record) = known.map(Entry::record)
                    && record.boot == boot
                    && record.incarnation.starts == incarnation.starts
                {
                    let record = with_incarnation(record, incarnation);
                    return Some(MemberState { record, status: standing.status, retired: standing.retired });
                }

                let claimed = Version { incarnation, boot };
                let is_newer = known.is_none_or(|entry| entry.version() < claimed);
                if is_newer && let Some(entry) = self.core.table.get_mut(&from) {
                    sometimes!("news of a stranger");
                    // Make the next differing view from the sender start a sync.
                    entry.link_mut().differing_views = DIFFERING_VIEWS_MIN;
                    self.mesh.request_sync();
                }
                None
            }
        }
    }

    /// Whether the member failed or left so long ago that it should be reaped.
    fn is_past_retention(&self, standing: &Standing) -> bool {
        let retention = match standing.status {
            Status::Alive | Status::Suspect => return false,
            Status::Failed => self.core.config.failed_retention,
            Status::Left => self.core.config.left_retention,
        };
        Duration::from_secs(u64::from(standing.age_s)) >= retention
    }

    fn was_reaped(&self, state: &MemberState) -> bool {
        let is_gone = state.status > Status::Suspect;
        planted!(self.core.faults, ForgottenTaken, return false);
        is_gone && self.reaped.covers(&state.record.node, state.version())
    }

    /// Tells a peer to reap a member, and whether it was retired.
    fn send_reaped(&mut self, to: NodeId, state: &MemberState, standing: Standing) {
        let retired = self.departures.get(&state.record.node).is_none();
        let status = if retired { Status::Left } else { standing.status };
        // The greatest age is past any retention, so the receiver reaps the member.
        let standing = Standing { status, age_s: u32::MAX, retired, ..standing };
        self.send_on_both_transports(to, vec![to_update(&state.record, standing, Detail::Brief)]);
    }

    /// Outbids accusations and higher incarnations of this node, which may predate a restore from backup or be forged.
    /// `STARTS_SKIPPED_MAX` limits the rise, since the start count is persistent and could be exhausted.
    fn on_own_update(&mut self, from: NodeId, update: &Update, now: Instant) {
        if self.core.phase != Phase::Running {
            return;
        }

        let (incarnation, boot) = update.version();
        let claimed = Version { incarnation, boot };
        let own = Version::from_record(&self.core.me.record);
        if claimed.boot != own.boot {
            if claimed > own {
                self.on_duplicate_boot(from, incarnation, boot, now);
            }
            return;
        }

        let is_accusation = update.standing().status != Status::Alive;
        let must_refute = claimed > own || (is_accusation && claimed == own);
        planted!(self.core.faults, AccusationIgnored, let must_refute = claimed > own);
        if must_refute {
            if is_accusation {
                self.was_away_at = Some(now);
            }
            self.refute(from, incarnation, now);
        } else if is_accusation {
            self.repeat_refutation(from, now);
        }
    }

    /// Detects a duplicate process. Stale gossip about a dead run can outbid this node a few times; only a running
    /// process keeps doing so. The lower boot id fences itself, so exactly one survives.
    fn on_duplicate_boot(&mut self, from: NodeId, incarnation: Incarnation, boot: Boot, now: Instant) {
        planted!(self.core.faults, IncarnationNotRaised, return);
        sometimes!("former start heard of");
        if self.core.me.outbid(incarnation).is_none() {
            self.disown(from, now);
            return;
        }

        let is_duplicate_running = self.core.me.record_duplicate(boot) >= DUPLICATE_OUTBIDS_MIN;
        planted!(self.core.faults, DoubleIgnored, let is_duplicate_running = false);
        let must_fence = is_duplicate_running && boot > self.core.me.record.boot;
        planted!(self.core.faults, FencedAtOnce, let must_fence = true);
        if must_fence {
            sometimes!("fenced");
            self.core.phase = Phase::Fenced;
            self.core.timers.clear();
            self.core.act(Action::Fenced { boot });
            return;
        }

        self.refute(from, incarnation, now);
    }

    /// Raises this node's incarnation above `heard`, and gossips it.
    fn refute(&mut self, from: NodeId, heard: Incarnation, now: Instant) {
        planted!(self.core.faults, RefutesOwn, let heard = self.core.me.record.incarnation);
        let Some(raised) = self.core.me.outbid(heard.max(self.core.me.record.incarnation)) else {
            self.disown(from, now);
            return;
        };
        // Receivers accept a brief update only for a start count that they know.
        let detail = if raised.starts == self.core.me.record.incarnation.starts { Detail::Brief } else { Detail::Full };

        self.core.me.raise(self.core.config.records.share(with_incarnation(&self.core.me.record, raised)));
        sometimes!("refuted");
        self.core.stats.refutations += 1;
        self.health.lower();
        self.dirty = true;

        self.core.act(Action::Refuted { incarnation: raised });
        self.gossip.push(self.core.me.record.node, detail);
        self.core.timers.arm_by(Timer::Gossip, now);
    }

    /// Repeats a refutation to a member that missed it.
    fn repeat_refutation(&mut self, from: NodeId, now: Instant) {
        let Some(refutation) = self.core.update_of(&self.core.me.record.node, Detail::Brief, now) else {
            return;
        };
        let Some(entry) = self.core.table.get_mut(&from) else {
            return;
        };
        planted!(self.core.faults, DenialNotRepeated, return);
        if !may_resend(entry.link().refutation_sent, now) {
            return;
        }

        sometimes!("denied again");
        entry.link_mut().refutation_sent = Some(now);
        self.send_on_both_transports(from, vec![refutation]);
    }

    /// Answers a claim that is too high to outbid with a first-hand record.
    fn disown(&mut self, from: NodeId, now: Instant) {
        self.core.stats.disowned += 1;
        let Some(entry) = self.core.table.get_mut(&from) else {
            return;
        };
        if entry.is_open() && may_resend(entry.link().refutation_sent, now) {
            entry.link_mut().refutation_sent = Some(now);
            self.send_digest(from, false, now);
        }
    }

    pub(super) fn on_gossip_due(&mut self, now: Instant) {
        if self.gossip.is_empty() {
            return;
        }

        for to in self.gossip_targets() {
            self.send_gossip(to, now);
        }
        if !self.gossip.is_empty() {
            self.core.timers.arm(Timer::Gossip, now + self.core.config.gossip_interval);
        }
    }

    fn send_gossip(&mut self, to: NodeId, now: Instant) {
        let Some(entry) = self.core.table.get(&to) else { return };
        let mut via = entry.preferred_transport();
        let mut updates = self.gossip.piggyback(&self.core, &to, via, now);

        // The queued updates may be too large for a datagram.
        if updates.is_empty() && entry.is_open() && !self.gossip.is_empty() {
            via = Via::Stream;
            updates = self.gossip.piggyback(&self.core, &to, via, now);
        }

        if !updates.is_empty() {
            self.core.send(to, via, Message::Gossip { updates });
        }
    }

    fn gossip_targets(&mut self) -> Vec<NodeId> {
        let fanout = self.core.config.gossip_fanout;
        if !self.is_full_mesh() {
            return self.mesh.sample_gossip_targets(&mut self.core, fanout).into_iter().collect();
        }

        let reachable = self.core.table.iter().filter(|entry| entry.is_live() && entry.is_reachable());
        let mut targets: Vec<_> = reachable.map(Entry::node).collect();
        // A Fisher-Yates shuffle that stops after `fanout` draws.
        for index in 0..fanout.min(targets.len()) {
            let other = index + self.core.random.index(targets.len() - index);
            targets.swap(index, other);
        }
        targets.truncate(fanout);
        targets
    }

    /// Gives an accused sender the chance to refute.
    pub(super) fn notify_if_accused(&mut self, node: NodeId, now: Instant) {
        let Some(entry) = self.core.table.get(&node) else {
            return;
        };
        if entry.is_accused() && may_resend(entry.link().status_sent, now) {
            sometimes!("accused told");
            self.send_status(node, now);
        }
    }

    /// Tells a member the status that this node holds for it.
    pub(super) fn send_status(&mut self, node: NodeId, now: Instant) {
        if !self.core.is_running() {
            return;
        }
        let Some(entry) = self.core.table.get_mut(&node) else {
            return;
        };

        entry.link_mut().status_sent = Some(now);
        let updates = vec![entry.to_update(Detail::Brief, now)];
        self.send_on_both_transports(node, updates);
    }

    /// Uses both transports, since one may be stuck.
    fn send_on_both_transports(&mut self, to: NodeId, updates: Vec<Update>) {
        let Some(entry) = self.core.table.get(&to) else {
            return;
        };
        let has_datagrams = entry.link().datagrams;
        let has_session = entry.is_open();

        if has_datagrams || (!has_session && !self.is_full_mesh()) {
            self.core.send(to, Via::Datagram, Message::Gossip { updates: updates.clone() });
        }
        if has_session {
            self.core.send(to, Via::Stream, Message::Gossip { updates });
        }
    }

    /// Gossip takes time, so only a persistent difference triggers a sync.
    pub(super) fn compare_view(&mut self, from: NodeId, view: [u8; 8], now: Instant) {
        let differs = view != self.core.view();
        if self.is_full_mesh() {
            self.compare_view_in_full_mesh(from, differs, now);
        } else if self.mesh.compare_view(&self.core, differs, now) {
            if self.core.table.get(&from).is_some_and(Entry::is_open) {
                self.send_digest(from, true, now);
            } else {
                // Opening a session starts a sync.
                self.call(from, now);
            }
        }
    }

    fn compare_view_in_full_mesh(&mut self, from: NodeId, differs: bool, now: Instant) {
        let running = self.core.is_running();
        let Some(entry) = self.core.table.get_mut(&from) else {
            return;
        };
        let link = entry.link_mut();
        link.differing_views = if differs { link.differing_views.saturating_add(1) } else { 0 };

        let has_just_synced = link.synced_at.is_some_and(|synced| now.since(synced) < SYNC_INTERVAL);
        if link.differing_views >= DIFFERING_VIEWS_MIN && link.opened_at.is_some() && !has_just_synced && running {
            sometimes!("views differ");
            self.send_digest(from, true, now);
        }
    }

    /// Starts a sync. `answer` asks the peer for the buckets that differ. On a new session only the lower id sets it,
    /// to avoid syncing twice.
    pub(super) fn send_digest(&mut self, to: NodeId, answer: bool, now: Instant) {
        if let Some(entry) = self.core.table.get_mut(&to) {
            entry.link_mut().differing_views = 0;
            entry.link_mut().synced_at = Some(now);
        }
        self.core.stats.syncs += 1;

        let record = Arc::clone(&self.core.me.record);
        let buckets = self.core.buckets();
        self.core.send(to, Via::Stream, Message::SyncDigest { record, answer, buckets });
    }

    pub(super) fn on_digest(&mut self, from: NodeId, record: Arc<Record>, answer: bool, theirs: &[u64], now: Instant) {
        if record.node != from {
            self.core.stats.invalid += 1;
            return;
        }

        self.apply(from, Update::Full { record: Arc::clone(&record), standing: Standing::ALIVE }, now);
        self.reconcile_record(from, record, now);

        let mut mask = 0;
        for (index, (our_hash, their_hash)) in self.core.buckets().iter().zip(theirs).enumerate() {
            if our_hash != their_hash {
                mask |= 1_u64 << index;
            }
        }
        planted!(self.core.faults, BucketSkipped, mask &= !(1 << (BUCKETS - 1)));
        if answer && mask != 0 {
            sometimes!("tables compared");
            self.send_table(from, mask, true, now);
        }
    }

    /// Reconciles a member's first-hand record with the table.
    ///
    /// A member that is behind may have been restored from backup, so it is sent the stored version to outbid. If it
    /// does not, its own record wins. Otherwise a forged version would lock it out.
    fn reconcile_record(&mut self, from: NodeId, record: Arc<Record>, now: Instant) {
        let Some(entry) = self.core.table.get_mut(&from) else {
            return;
        };
        let held = entry.version();
        let claimed = Version::from_record(&record);
        if claimed > held {
            return;
        }

        if claimed == held {
            entry.contact_mut().first_hand_boot = Some(claimed.boot);
            let state = MemberState { record, ..entry.state() };
            if state != entry.state() {
                let standing = *entry.to_update(Detail::Brief, now).standing();
                self.install(state, standing, now);
            }
            return;
        }

        // The member is behind the table. Challenge it: send it the held version to outbid. Repeat that if it may only
        // seem behind, because its own refutation has overtaken this message.
        let may_be_overtaken =
            held.incarnation.starts == claimed.incarnation.starts && held.incarnation.refutations < u32::MAX;
        let was_challenged = entry.link().challenged == Some(held);
        entry.link_mut().challenged = Some(held);
        if !was_challenged || may_be_overtaken {
            sometimes!("word behind");
            let updates = vec![entry.to_update(Detail::Full, now)];
            self.core.send(from, Via::Stream, Message::Gossip { updates });
            return;
        }

        // The member has not outbid the challenge, so it disowns the held version.
        self.core.stats.disowned += 1;
        self.install(MemberState { record, status: Status::Alive, retired: false }, Standing::ALIVE, now);
        if let Some(entry) = self.core.table.get_mut(&from) {
            entry.contact_mut().disowned = Some(held);
            entry.contact_mut().first_hand_boot = Some(claimed.boot);
        }
    }

    /// Sends the members of the buckets in `mask`, in as many parts as needed. `answer` asks for the peer's in return.
    pub(super) fn send_table(&mut self, to: NodeId, mask: u64, answer: bool, now: Instant) {
        let wanted = |node: &NodeId| mask & (1_u64 << bucket(node)) != 0;
        let me = self.core.me.record.node;
        let mut nodes: Vec<_> = self.core.table.iter().map(Entry::node).filter(wanted).collect();
        if wanted(&me) {
            nodes.push(me);
        }

        let mut part = Vec::new();
        let mut bytes = HEAD_BYTES;
        for node in nodes {
            let Some(update) = self.core.update_of(&node, Detail::Full, now) else {
                continue;
            };
            let size = encoded_bytes(&update);
            if bytes + size > SYNC_BYTES_MAX || part.len() >= SYNC_UPDATES_MAX {
                let updates = std::mem::take(&mut part);
                self.core.send(to, Via::Stream, Message::Sync { mask, answer: false, updates });
                bytes = HEAD_BYTES;
            }
            bytes += size;
            part.push(update);
        }

        self.core.send(to, Via::Stream, Message::Sync { mask, answer, updates: part });
    }
}

/// Whether a second-hand claim contradicts what the member itself has said.
fn is_implausible(entry: &Entry, claimed: Version) -> bool {
    let held_starts = entry.record().incarnation.starts;
    let is_disowned = entry.contact().disowned.is_some_and(|disowned| claimed <= disowned);
    if is_disowned && claimed.incarnation.starts > held_starts {
        return true;
    }

    // No honest node skips this far. Two members that believed it of each other would never reconnect.
    entry.is_first_hand() && claimed.incarnation.starts > held_starts.saturating_add(STARTS_SKIPPED_MAX)
}

fn may_resend(last_sent: Option<Instant>, now: Instant) -> bool {
    last_sent.is_none_or(|sent| now.since(sent) >= RESEND_INTERVAL)
}

fn with_incarnation(record: &Arc<Record>, incarnation: Incarnation) -> Arc<Record> {
    if record.incarnation == incarnation {
        return Arc::clone(record);
    }
    Arc::new(Record { incarnation, ..Record::clone(record) })
}

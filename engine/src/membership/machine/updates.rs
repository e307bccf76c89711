//! Applies and sends updates: gossip, refutation and table sync.

use std::sync::Arc;
use std::time::Duration;

use super::Membership;
use crate::faults::planted;
use crate::identity::{Boot, Incarnation, NodeId};
use crate::membership::action::Action;
use crate::membership::core::{Phase, Timer};
use crate::membership::gossip::HEAD_BYTES;
use crate::membership::message::{
    BUCKETS, Message, SYNC_BYTES_MAX, SYNC_UPDATES_MAX, Standing, Update, Via, encoded_bytes,
};
use crate::membership::table::{Entry, MemberState, bucket, render};
use crate::membership::{Record, STARTS_SKIPPED_MAX, Status};
use crate::sometimes;
use crate::time::Instant;

/// How often another boot must outbid this node to count as running.
const DUPLICATE_OUTBIDS_MIN: u8 = 3;
const RESEND_INTERVAL: Duration = Duration::from_millis(200);
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// Consecutive differing views that trigger a sync.
const DIFFERS_MIN: u8 = 3;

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
            (state.status, state.retired) = (Status::Left, true);
            (standing.status, standing.retired) = (Status::Left, true);
        }
        let is_outdated = self.is_outdated(&standing);
        let Some(entry) = self.core.table.get(&state.record.node) else {
            if is_outdated {
                return;
            }
            if self.was_reaped(&state) {
                self.send_reaped(from, &state, standing);
            } else {
                self.install(state, standing, now);
            }
            return;
        };
        let node = state.record.node;
        let held_version = entry.version();
        if is_outdated && !entry.is_live() && state.version() == held_version {
            sometimes!("told to forget");
            if state.retired {
                self.departures.mark_retired(&node, []);
            }
            self.on_reap(node);
            return;
        }
        planted!(self.core.faults, BootOutranks if state.record.boot < held_version.1, return);
        planted!(self.core.faults, LeftIsFinal if entry.status == Status::Left, return);
        // Gossip cannot alter a first-hand record of the same boot.
        if from != node
            && entry.contact().first_hand_boot == Some(state.record.boot)
            && state.record.boot == held_version.1
        {
            let incarnation = state.record.incarnation;
            state.record = with_incarnation(entry.record(), incarnation);
        }
        let risen = state.record.incarnation.starts > held_version.0.starts;
        if from != node && risen && entry.contact().disowned.is_some_and(|disowned| state.version() <= disowned) {
            self.core.stats.disowned += 1;
            return;
        }
        // No honest node skips this far. Two members that believed it of each other would never reconnect.
        let reach = held_version.0.starts.saturating_add(STARTS_SKIPPED_MAX);
        let is_first_hand = entry.contact().first_hand_boot == Some(held_version.1);
        if from != node && is_first_hand && state.record.incarnation.starts > reach {
            self.core.stats.disowned += 1;
            return;
        }
        if entry.restored && state.version() >= held_version {
            sometimes!("restored member heard of");
            self.install(state, standing, now);
            return;
        }
        if state.version() == held_version && state.status == entry.status && state.status == Status::Suspect {
            self.add_accuser(node, &standing, now);
            return;
        }
        let worse = state.status == Status::Failed && state.version() == held_version;
        if worse && entry.is_live() && self.has_direct_contact(entry, now) && self.core.is_running() {
            self.contest(node, &standing, now);
            return;
        }
        let mut merged = entry.state();
        if merged.merge(state) {
            self.install(merged, standing, now);
        }
    }

    /// Returns `None` if the record is unknown; a sync will fetch it.
    fn state_of(&mut self, from: NodeId, update: Update) -> Option<MemberState> {
        match update {
            Update::Full { record, standing } => {
                Some(MemberState { record, status: standing.status, retired: standing.retired })
            }
            Update::Brief { node, boot, incarnation, standing } => {
                let known = self.core.table.get(&node).map(Entry::record);
                let known =
                    known.filter(|record| record.boot == boot && record.incarnation.starts == incarnation.starts);
                if let Some(record) = known {
                    let record = with_incarnation(record, incarnation);
                    return Some(MemberState { record, status: standing.status, retired: standing.retired });
                }
                let newer = self.core.table.get(&node).is_none_or(|entry| entry.version() < (incarnation, boot));
                if let (true, Some(entry)) = (newer, self.core.table.get_mut(&from)) {
                    sometimes!("news of a stranger");
                    entry.link_mut().differs = DIFFERS_MIN;
                    self.mesh.request_sync();
                }
                None
            }
        }
    }

    /// Whether the retention has expired.
    fn is_outdated(&self, standing: &Standing) -> bool {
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
        let standing = Standing { status, age_s: u32::MAX, retired, ..standing };
        self.send_on_both_transports(to, vec![render(&state.record, standing, false)]);
    }

    /// Outbids accusations and higher incarnations of this node, which may predate a restore from backup or be forged.
    /// `STARTS_SKIPPED_MAX` limits the rise, since the start count is persistent and could be exhausted.
    fn on_own_update(&mut self, from: NodeId, update: &Update, now: Instant) {
        if self.core.phase != Phase::Running {
            return;
        }
        let (incarnation, boot) = update.version();
        let mine = (self.core.me.record.incarnation, self.core.me.record.boot);
        if boot == mine.1 {
            let accused = update.standing().status != Status::Alive;
            let must_refute = incarnation > mine.0 || accused && incarnation == mine.0;
            planted!(self.core.faults, AccusationIgnored, let must_refute = incarnation > mine.0);
            if must_refute {
                self.refute(from, incarnation, now);
            } else if accused {
                self.repeat_refutation(from, now);
            }
        } else if (incarnation, boot) > mine {
            self.on_duplicate_boot(from, incarnation, boot, now);
        }
    }

    /// Detects a duplicate process. Stale gossip about a dead boot can outbid this node a few times; only a running
    /// process keeps doing so. The lower boot fences itself, so exactly one survives.
    fn on_duplicate_boot(&mut self, from: NodeId, incarnation: Incarnation, boot: Boot, now: Instant) {
        planted!(self.core.faults, IncarnationNotRaised, return);
        sometimes!("former start heard of");
        if self.core.me.outbid(incarnation).is_none() {
            self.disown(from, now);
            return;
        }
        let is_alive = self.core.me.note_duplicate(boot) >= DUPLICATE_OUTBIDS_MIN;
        planted!(self.core.faults, DoubleIgnored, let is_alive = false);
        let yields = is_alive && boot > self.core.me.record.boot;
        planted!(self.core.faults, FencedAtOnce, let yields = true);
        if yields {
            sometimes!("fenced");
            self.core.phase = Phase::Fenced;
            self.core.timers.clear();
            self.core.act(Action::Fenced { boot });
            return;
        }
        self.refute(from, incarnation, now);
    }

    fn refute(&mut self, from: NodeId, heard: Incarnation, now: Instant) {
        planted!(self.core.faults, RefutesOwn, let heard = self.core.me.record.incarnation);
        let Some(raised) = self.core.me.outbid(heard.max(self.core.me.record.incarnation)) else {
            self.disown(from, now);
            return;
        };
        let new_start = raised.starts != self.core.me.record.incarnation.starts;
        self.core.me.raise(self.core.config.records.share(with_incarnation(&self.core.me.record, raised)));
        sometimes!("refuted");
        self.core.stats.refutations += 1;
        self.health.lower();
        self.dirty = true;
        self.core.act(Action::Refuted { incarnation: raised });
        self.gossip.push(self.core.me.record.node, new_start);
        self.core.timers.arm_by(Timer::Gossip, now);
    }

    /// Repeats a refutation to a member that missed it.
    fn repeat_refutation(&mut self, from: NodeId, now: Instant) {
        let Some(refutation) = self.core.update_of(&self.core.me.record.node, false, now) else {
            return;
        };
        let Some(entry) = self.core.table.get_mut(&from) else {
            return;
        };
        let refutation_sent =
            entry.link().refutation_sent.is_some_and(|refutation_sent| now.since(refutation_sent) < RESEND_INTERVAL);
        planted!(self.core.faults, DenialNotRepeated, return);
        if refutation_sent {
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
        if entry.is_open()
            && entry.link().refutation_sent.is_none_or(|refutation_sent| now.since(refutation_sent) >= RESEND_INTERVAL)
        {
            entry.link_mut().refutation_sent = Some(now);
            self.send_digest(from, false, now);
        }
    }

    pub(super) fn on_gossip_due(&mut self, now: Instant) {
        if self.gossip.is_empty() {
            return;
        }
        for to in self.gossip_targets() {
            let Some(entry) = self.core.table.get(&to) else { continue };
            let (datagrams, stream) = (entry.link().datagrams, entry.is_open());
            let mut via = if datagrams || !stream { Via::Datagram } else { Via::Stream };
            let mut updates = self.gossip.piggyback(&self.core, &to, via, now);
            if updates.is_empty() && stream && !self.gossip.is_empty() {
                via = Via::Stream;
                updates = self.gossip.piggyback(&self.core, &to, via, now);
            }
            if !updates.is_empty() {
                self.core.send(to, via, Message::Gossip { updates });
            }
        }
        if !self.gossip.is_empty() {
            self.core.timers.arm(Timer::Gossip, now + self.core.config.gossip_interval);
        }
    }

    fn gossip_targets(&mut self) -> Vec<NodeId> {
        let fit = |entry: &Entry| entry.is_live() && entry.is_reachable();
        let fanout = self.core.config.gossip_fanout;
        if !self.is_full_mesh() {
            return self.mesh.sample_gossip_targets(&mut self.core, fanout).into_iter().collect();
        }
        let mut targets: Vec<_> = self.core.table.iter().filter(|entry| fit(entry)).map(Entry::node).collect();
        for place in 0..fanout.min(targets.len()) {
            let other = place + self.core.random.index(targets.len() - place);
            targets.swap(place, other);
        }
        targets.truncate(fanout);
        targets
    }

    /// Gives an accused sender the chance to refute.
    pub(super) fn notify_if_accused(&mut self, node: NodeId, now: Instant) {
        let Some(entry) = self.core.table.get(&node) else {
            return;
        };
        let accused = entry.status != Status::Alive && !entry.restored;
        if accused && entry.link().status_sent.is_none_or(|status_sent| now.since(status_sent) >= RESEND_INTERVAL) {
            sometimes!("accused told");
            self.send_status(node, now);
        }
    }

    pub(super) fn send_status(&mut self, node: NodeId, now: Instant) {
        if !matches!(self.core.phase, Phase::Running) {
            return;
        }
        let Some(entry) = self.core.table.get_mut(&node) else {
            return;
        };
        entry.link_mut().status_sent = Some(now);
        let updates = vec![entry.update(false, now)];
        self.send_on_both_transports(node, updates);
    }

    /// Uses both transports, since one may be stuck.
    fn send_on_both_transports(&mut self, to: NodeId, updates: Vec<Update>) {
        let Some(entry) = self.core.table.get(&to) else {
            return;
        };
        let (datagrams, stream) = (entry.link().datagrams, entry.is_open());
        if datagrams || !stream && !self.is_full_mesh() {
            self.core.send(to, Via::Datagram, Message::Gossip { updates: updates.clone() });
        }
        if stream {
            self.core.send(to, Via::Stream, Message::Gossip { updates });
        }
    }

    /// Gossip takes time, so only a persistent difference triggers a sync.
    pub(super) fn compare_view(&mut self, from: NodeId, view: [u8; 8], now: Instant) {
        let differs = view != self.core.view();
        if !self.is_full_mesh() {
            if !self.mesh.compare_view(&self.core, differs, now) {
                return;
            }
            if self.core.table.get(&from).is_some_and(Entry::is_open) {
                self.send_digest(from, true, now);
            } else {
                // Opening a stream starts a sync.
                self.call(from, now);
            }
            return;
        }
        let running = self.core.is_running();
        let Some(entry) = self.core.table.get_mut(&from) else {
            return;
        };
        let link = entry.link_mut();
        link.differs = if differs { link.differs.saturating_add(1) } else { 0 };
        let pause = link.synced.is_some_and(|synced| now.since(synced) < SYNC_INTERVAL);
        if link.differs >= DIFFERS_MIN && link.open.is_some() && !pause && running {
            sometimes!("views differ");
            self.send_digest(from, true, now);
        }
    }

    /// On a new session only the lower id sets `answer`, to avoid syncing twice.
    pub(super) fn send_digest(&mut self, to: NodeId, answer: bool, now: Instant) {
        if let Some(entry) = self.core.table.get_mut(&to) {
            entry.link_mut().differs = 0;
            entry.link_mut().synced = Some(now);
        }
        self.core.stats.syncs += 1;
        let (record, buckets) = (Arc::clone(&self.core.me.record), self.core.buckets());
        self.core.send(to, Via::Stream, Message::SyncDigest { record, answer, buckets });
    }

    pub(super) fn on_digest(&mut self, from: NodeId, record: Arc<Record>, answer: bool, theirs: &[u64], now: Instant) {
        if record.node != from {
            self.core.stats.invalid += 1;
            return;
        }
        let claimed = (record.incarnation, record.boot);
        self.apply(from, Update::Full { record: Arc::clone(&record), standing: Standing::ALIVE }, now);
        self.reconcile_record(from, claimed, record, now);
        let mut mask = 0;
        for (place, (a, b)) in self.core.buckets().iter().zip(theirs).enumerate() {
            if a != b {
                mask |= 1_u64 << place;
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
    fn reconcile_record(&mut self, from: NodeId, claimed: (Incarnation, Boot), record: Arc<Record>, now: Instant) {
        if let Some(entry) = self.core.table.get_mut(&from).filter(|entry| entry.version() == claimed) {
            entry.contact_mut().first_hand_boot = Some(claimed.1);
            let state = MemberState { record, ..entry.state() };
            if state != entry.state() {
                let standing = *entry.update(false, now).standing();
                self.install(state, standing, now);
            }
            return;
        }
        let Some(entry) = self.core.table.get_mut(&from).filter(|entry| entry.version() > claimed) else {
            return;
        };
        let held = entry.version();
        // A refutation may have overtaken this message.
        let overtaken = held.0.starts == claimed.0.starts && held.0.refutations < u32::MAX;
        if entry.link_mut().challenged.replace(held) != Some(held) || overtaken {
            sometimes!("word behind");
            let updates = vec![entry.update(true, now)];
            self.core.send(from, Via::Stream, Message::Gossip { updates });
            return;
        }
        self.core.stats.disowned += 1;
        self.install(MemberState { record, status: Status::Alive, retired: false }, Standing::ALIVE, now);
        if let Some(entry) = self.core.table.get_mut(&from) {
            entry.contact_mut().disowned = Some(held);
            entry.contact_mut().first_hand_boot = Some(claimed.1);
        }
    }

    pub(super) fn send_table(&mut self, to: NodeId, mask: u64, answer: bool, now: Instant) {
        let wanted = |node: &NodeId| mask & (1_u64 << bucket(node)) != 0;
        let me = self.core.me.record.node;
        let mut nodes: Vec<_> = self.core.table.iter().map(Entry::node).filter(wanted).collect();
        nodes.extend(Some(me).filter(wanted));
        let (mut part, mut bytes) = (Vec::new(), HEAD_BYTES);
        for node in nodes {
            let Some(update) = self.core.update_of(&node, true, now) else {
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

fn with_incarnation(record: &Arc<Record>, incarnation: Incarnation) -> Arc<Record> {
    if record.incarnation == incarnation {
        return Arc::clone(record);
    }
    Arc::new(Record { incarnation, ..Record::clone(record) })
}

//! Streams between processes, which behave like TCP connections.
//!
//! A stream has a number and two *ends*. Side 0 opened it and side 1 accepted it, so `1 - side` is the peer.
//!
//! A stream *stalls* when a frame meets a blocked link, and then keeps its frames. If the link recovers, the next
//! retransmission delivers them in order. Otherwise the stream breaks after [`STREAM_TIMEOUT`]. Each end learns of a
//! break separately, and the stream is removed once both are closed.
//!
//! Nothing here waits. A method appends future events to the [`Plan`], and the caller passes each to its `on_*` method
//! when it is due:
//!
//! ```text
//! opening   connect -> on_connect -> open -> on_opened, at each end
//! a frame   send -> on_departed, at the sender; on_arrive, at the receiver
//! a stall   on_links_changed -> on_retry; or else on_give_up
//! closing   close, a reset or a timeout -> on_break
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::membership::Closed;
use knot_engine::{Instant, SessionEvent, SessionId};

use super::{Attempt, CONNECT_TIMEOUT, Delivery, KEEPALIVE, Links, Plan, Process, RETRANSMIT, STREAM_TIMEOUT};

/// How fast an end sends without a rate limit.
const BYTES_PER_MICRO: u64 = 50;

/// One process's side of a stream.
#[derive(Debug)]
struct End {
    process: Process,
    session: SessionId,
    open: bool,
    /// Outgoing frames that wait for the stall to end.
    held: VecDeque<Bytes>,
    /// Incoming frames that were in flight when the stream stalled.
    undelivered: VecDeque<Bytes>,
    /// The size of the send queue, which the engine sees as backpressure.
    queued_bytes: usize,
    /// When this end's last packet departs.
    busy_until: Instant,
    /// When this end's last packet arrives.
    arrives_last: Instant,
    /// When a slow reader has caught up.
    reads_until: Instant,
}

impl End {
    fn new(process: Process, session: SessionId, now: Instant) -> Self {
        Self {
            process,
            session,
            open: true,
            held: VecDeque::new(),
            undelivered: VecDeque::new(),
            queued_bytes: 0,
            busy_until: now,
            arrives_last: now,
            reads_until: now,
        }
    }
}

#[derive(Debug)]
struct Stream {
    ends: [End; 2],
    stalled_since: Option<Instant>,
    /// A middlebox has dropped the connection state.
    forgotten: bool,
}

impl Stream {
    fn nodes(&self) -> [usize; 2] {
        [0, 1].map(|side: usize| self.ends[side].process.node)
    }

    fn is_blocked(&self, links: &Links) -> bool {
        let [one, other] = self.nodes();
        self.forgotten || links.stalls(one, other)
    }

    fn has_unacknowledged(&self, side: usize) -> bool {
        !self.ends[side].held.is_empty() || !self.ends[1 - side].undelivered.is_empty()
    }
}

/// All streams that have an open end.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    streams: BTreeMap<u64, Stream>,
    /// The stream number and side of each open session.
    by_session: BTreeMap<(Process, SessionId), (u64, usize)>,
    /// The number of streams ever opened.
    opened: u64,
}

impl Streams {
    /// Starts a connection attempt. `to` is `None` if no server has the address.
    pub(crate) fn connect(
        &mut self,
        links: &mut Links,
        (from, session): (Process, SessionId),
        to: Option<usize>,
        now: Instant,
        plan: &mut Plan,
    ) {
        links.counts.connects += 1;
        let Some(to) = to else {
            fail_attempt(from, session, Closed::Timeout, now + CONNECT_TIMEOUT, plan);
            return;
        };
        let attempt = Attempt { from, session, to, begun: now };
        let arrives = now + links.stream_latency(from.node, to);
        plan.push((arrives, Delivery::Connect(attempt)));
    }

    /// Handles an attempt that reaches its target. Returns the accepting process, if any.
    pub(crate) fn on_connect(links: &mut Links, attempt: &Attempt, now: Instant, plan: &mut Plan) -> Option<Process> {
        let Attempt { from, session, to, .. } = *attempt;
        let host = links.hosts[to];
        if links.stalls(from.node, to) || !host.up {
            let at = (attempt.begun + CONNECT_TIMEOUT).max(now);
            fail_attempt(from, session, Closed::Timeout, at, plan);
            return None;
        }

        let Some(start) = host.process else {
            let at = now + links.stream_latency(to, from.node);
            fail_attempt(from, session, Closed::Refused, at, plan);
            return None;
        };
        links.runs(from).then_some(Process { node: to, start })
    }

    /// Opens a stream and returns its number. The opener, side 0, is notified first.
    pub(crate) fn open(
        &mut self,
        links: &mut Links,
        opener: (Process, SessionId),
        acceptor: (Process, SessionId),
        now: Instant,
        plan: &mut Plan,
    ) -> u64 {
        let opener_hears = now + links.stream_latency(acceptor.0.node, opener.0.node);
        let acceptor_hears = opener_hears + links.stream_latency(opener.0.node, acceptor.0.node);

        self.opened += 1;
        let number = self.opened;
        let mut ends = [End::new(opener.0, opener.1, now), End::new(acceptor.0, acceptor.1, now)];
        // No frame may reach an end before it has heard that the stream is open.
        ends[0].arrives_last = acceptor_hears;
        ends[1].arrives_last = opener_hears;
        self.streams.insert(number, Stream { ends, stalled_since: None, forgotten: false });
        self.by_session.insert(opener, (number, 0));
        self.by_session.insert(acceptor, (number, 1));

        plan.push((opener_hears, Delivery::Opened { stream: number, side: 0 }));
        plan.push((acceptor_hears, Delivery::Opened { stream: number, side: 1 }));
        number
    }

    /// Returns the end to notify, unless the stream has already broken.
    pub(crate) fn on_opened(&self, number: u64, side: usize) -> Option<(Process, SessionId)> {
        let end = &self.streams.get(&number)?.ends[side];
        end.open.then_some((end.process, end.session))
    }

    /// Sends a frame, or holds it while the stream is stalled. A closed session drops the frame.
    pub(crate) fn send(
        &mut self,
        links: &mut Links,
        (from, session): (Process, SessionId),
        frame: Bytes,
        now: Instant,
        plan: &mut Plan,
    ) {
        let Some(&(number, side)) = self.by_session.get(&(from, session)) else {
            return;
        };
        let Some(stream) = self.streams.get_mut(&number) else {
            return;
        };

        links.counts.frames += 1;
        stream.ends[side].queued_bytes += frame.len();

        let blocked = stream.is_blocked(links);
        let peer_gone = !stream.ends[1 - side].open;
        if peer_gone && !blocked && links.hosts[stream.ends[1 - side].process.node].up {
            // The peer's host answers data for a closed socket with a reset.
            links.counts.unread_bytes += frame.len() as u64;
            let back = links.stream_latency(stream.ends[1 - side].process.node, from.node);
            plan_break(number, side, Closed::Reset, now + back * 2, plan);
        } else if blocked || peer_gone || stream.stalled_since.is_some() {
            stream.ends[side].held.push_back(frame);
            stall(number, stream, now, plan);
        } else {
            plan_departure(links, number, stream, side, frame, now, plan);
        }
    }

    /// The server that an end of a stream is on.
    pub(crate) fn node_of(&self, number: u64, side: usize) -> Option<usize> {
        Some(self.streams.get(&number)?.ends[side].process.node)
    }

    /// The server at the other end of a process's session.
    pub(crate) fn peer_of(&self, process: Process, session: SessionId) -> Option<usize> {
        let &(number, side) = self.by_session.get(&(process, session))?;
        self.node_of(number, 1 - side)
    }

    pub(crate) fn peer_process(&self, process: Process, session: SessionId) -> Option<Process> {
        let &(number, side) = self.by_session.get(&(process, session))?;
        Some(self.streams.get(&number)?.ends[1 - side].process)
    }

    /// The stream number and the peer's side of a session.
    pub(crate) fn far_end(&self, process: Process, session: SessionId) -> Option<(u64, usize)> {
        let &(number, side) = self.by_session.get(&(process, session))?;
        Some((number, 1 - side))
    }

    /// Returns the recipient, unless the stream is stalled or closed.
    pub(crate) fn on_arrive(
        &mut self,
        links: &mut Links,
        (number, side): (u64, usize),
        frame: Bytes,
        now: Instant,
        plan: &mut Plan,
    ) -> Option<(Process, SessionId, Bytes)> {
        let Some(stream) = self.streams.get_mut(&number).filter(|stream| stream.ends[side].open) else {
            links.counts.unread_bytes += frame.len() as u64;
            return None;
        };

        // A frame must not overtake earlier ones that await retransmission.
        if stream.is_blocked(links) || !stream.ends[side].undelivered.is_empty() {
            stream.ends[side].undelivered.push_back(frame);
            stall(number, stream, now, plan);
            return None;
        }

        let end = &stream.ends[side];
        Some((end.process, end.session, frame))
    }

    /// Returns the sender and its remaining queued bytes.
    pub(crate) fn on_departed(
        &mut self,
        number: u64,
        side: usize,
        bytes: usize,
    ) -> Option<(Process, SessionId, usize)> {
        let end = &mut self.streams.get_mut(&number)?.ends[side];
        end.queued_bytes = end.queued_bytes.saturating_sub(bytes);
        end.open.then_some((end.process, end.session, end.queued_bytes))
    }

    /// Breaks a stream that has been stalled ever `since`. Ends with unacknowledged data time out now; idle ends wait
    /// for the keepalive.
    pub(crate) fn on_give_up(&mut self, number: u64, since: Instant, now: Instant, plan: &mut Plan) {
        let Some(stream) = self.streams.get_mut(&number) else {
            return;
        };
        if stream.stalled_since == Some(since) {
            stream.stalled_since = None;
            for side in [0, 1] {
                let delay = if stream.has_unacknowledged(side) { Duration::ZERO } else { KEEPALIVE };
                plan_break(number, side, Closed::Timeout, now + delay, plan);
            }
        }
    }

    /// Leaves every stream of a server half-open.
    pub(crate) fn forget_all(&mut self, node: usize, now: Instant, plan: &mut Plan) {
        for (number, stream) in self.streams.iter_mut().filter(|(_, stream)| stream.nodes().contains(&node)) {
            stream.forgotten = true;
            for side in [0, 1] {
                // An idle end finds out through its keepalive.
                plan_break(*number, side, Closed::Timeout, now + KEEPALIVE, plan);
            }
        }
    }

    /// Closes a session. The peer sees the close after all earlier frames.
    pub(crate) fn close(
        &mut self,
        links: &mut Links,
        (from, session): (Process, SessionId),
        now: Instant,
        plan: &mut Plan,
    ) {
        let Some((number, side)) = self.by_session.remove(&(from, session)) else {
            return;
        };
        self.close_end(links, (number, side), Closed::Eof, now, plan);
    }

    /// Resets the process's streams where the peer is reachable.
    pub(crate) fn process_died(&mut self, links: &mut Links, process: Process, now: Instant, plan: &mut Plan) {
        let sessions = (process, SessionId(0))..=(process, SessionId(u64::MAX));
        let theirs: Vec<_> = self.by_session.range(sessions).map(|(key, end)| (*key, *end)).collect();
        for (key, end) in theirs {
            self.by_session.remove(&key);
            self.close_end(links, end, Closed::Reset, now, plan);
        }
    }

    /// Resets both ends of every stream of a server.
    pub(crate) fn reset_all(&self, node: usize, now: Instant, plan: &mut Plan) {
        for (&number, stream) in &self.streams {
            if stream.nodes().contains(&node) {
                for side in [0, 1] {
                    plan_break(number, side, Closed::Reset, now, plan);
                }
            }
        }
    }

    /// Whether any stream is stalled, half-open or delayed by more than `usual`.
    pub(crate) fn are_disturbed(&self, usual: Duration, now: Instant) -> bool {
        self.streams.values().any(|stream| {
            let is_delayed = stream.ends.iter().any(|end| end.arrives_last > now + usual);
            stream.forgotten || stream.stalled_since.is_some() || is_delayed
        })
    }

    /// When all data in flight has arrived. Data sent under a throttle keeps its slow schedule.
    pub(crate) fn clear_at(&self, among: impl Fn(usize) -> bool) -> Instant {
        let between = self.streams.values().filter(|stream| stream.nodes().into_iter().all(&among));
        let ends = between.flat_map(|stream| &stream.ends);
        ends.map(|end| end.arrives_last).max().unwrap_or(Instant::ZERO)
    }

    /// Schedules the next retransmission of each stalled stream that is no longer blocked.
    pub(crate) fn on_links_changed(&self, links: &Links, now: Instant, plan: &mut Plan) {
        for (&number, stream) in &self.streams {
            if let Some(since) = stream.stalled_since
                && !stream.is_blocked(links)
            {
                plan.push((next_retry(since, now), Delivery::Retry { stream: number, since }));
            }
        }
    }

    /// Resumes a stream that has been stalled ever `since`, if its peers can reach each other again.
    pub(crate) fn on_retry(
        &mut self,
        links: &mut Links,
        (number, since): (u64, Instant),
        now: Instant,
        plan: &mut Plan,
    ) {
        let Some(stream) = self.streams.get_mut(&number).filter(|stream| stream.stalled_since == Some(since)) else {
            return;
        };
        let nodes = stream.nodes();
        if stream.is_blocked(links) || nodes.iter().any(|&node| !links.hosts[node].up) {
            return;
        }

        // If one end has closed meanwhile, its host answers the retransmission with a reset.
        if let Some(gone) = stream.ends.iter().position(|end| !end.open) {
            let back = links.stream_latency(nodes[gone], nodes[1 - gone]);
            plan_break(number, 1 - gone, Closed::Reset, now + back, plan);
            return;
        }

        // The frames that were in flight are older than the held ones, so they go first.
        stream.stalled_since = None;
        for side in [0, 1] {
            let undelivered = std::mem::take(&mut stream.ends[side].undelivered);
            let sender = 1 - side;
            for frame in undelivered {
                plan_arrival(links, number, stream, sender, frame, now, plan);
            }
        }
        for side in [0, 1] {
            let held = std::mem::take(&mut stream.ends[side].held);
            for frame in held {
                plan_departure(links, number, stream, side, frame, now, plan);
            }
        }
    }

    /// Closes one end, and plans when the other end finds out.
    fn close_end(
        &mut self,
        links: &mut Links,
        (number, side): (u64, usize),
        why: Closed,
        now: Instant,
        plan: &mut Plan,
    ) {
        let Some(stream) = self.streams.get_mut(&number) else {
            return;
        };
        let here = stream.ends[side].process.node;
        let there = stream.ends[1 - side].process.node;
        stream.ends[side].open = false;
        if !stream.ends[1 - side].open {
            self.streams.remove(&number);
            return;
        }

        if !stream.is_blocked(links) && links.hosts[here].up {
            let at = (now + links.stream_latency(here, there)).max(stream.ends[side].arrives_last);
            plan_break(number, 1 - side, why, at, plan);
            return;
        }

        // The close cannot reach the peer, which has to time out.
        plan_break(number, 1 - side, Closed::Timeout, now + KEEPALIVE, plan);
        if !stream.ends[1 - side].held.is_empty() {
            stall(number, stream, now, plan);
        }
    }

    /// Closes one end. Returns the session to notify, unless it was already closed.
    pub(crate) fn on_break(&mut self, number: u64, side: usize) -> Option<(Process, SessionId)> {
        let stream = self.streams.get_mut(&number)?;
        let end = &mut stream.ends[side];
        let notified = end.open.then_some((end.process, end.session));
        end.open = false;

        if stream.ends.iter().all(|end| !end.open) {
            self.streams.remove(&number);
        }
        if let Some(key) = notified {
            self.by_session.remove(&key);
        }
        notified
    }
}

fn plan_break(stream: u64, side: usize, why: Closed, at: Instant, plan: &mut Plan) {
    plan.push((at, Delivery::Break { stream, side, why }));
}

/// Plans the failure of a connection attempt.
fn fail_attempt(to: Process, session: SessionId, why: Closed, at: Instant, plan: &mut Plan) {
    let event = SessionEvent::Closed(why);
    plan.push((at, Delivery::Session { to, session, event }));
}

/// Marks a stream as stalled and starts its timeout, unless it is already stalled.
fn stall(number: u64, stream: &mut Stream, now: Instant, plan: &mut Plan) {
    if stream.stalled_since.is_none() {
        stream.stalled_since = Some(now);
        let since = now;
        plan.push((now + STREAM_TIMEOUT, Delivery::GiveUp { stream: number, since }));
    }
}

/// The first retransmission after `now`. The delay doubles from `since` on.
fn next_retry(since: Instant, now: Instant) -> Instant {
    let mut wait = RETRANSMIT;
    let mut at = since + wait;
    while at <= now {
        wait *= 2;
        at = at + wait;
    }
    at
}

/// Plans when a frame leaves the send queue of `side`, and when it arrives.
fn plan_departure(
    links: &mut Links,
    number: u64,
    stream: &mut Stream,
    side: usize,
    frame: Bytes,
    now: Instant,
    plan: &mut Plan,
) {
    let bytes = frame.len();
    let here = stream.ends[side].process.node;
    let there = stream.ends[1 - side].process.node;
    let takes = Duration::from_micros(1 + bytes as u64 / BYTES_PER_MICRO);
    let departs = links.departs(here, there, bytes, stream.ends[side].busy_until.max(now) + takes);
    stream.ends[side].busy_until = departs;

    let arrives = plan_arrival(links, number, stream, side, frame, departs, plan);
    // A reader with a rate limit applies backpressure: the frame stays in the send queue until it is read.
    let is_reader_slow = links.uplinks[there].reads.least().is_some();
    let leaves = if is_reader_slow { arrives } else { departs };
    plan.push((leaves, Delivery::Departed { stream: number, side, bytes }));
}

/// Plans a frame's arrival after all earlier frames of its sender, and returns that time.
fn plan_arrival(
    links: &mut Links,
    number: u64,
    stream: &mut Stream,
    sender: usize,
    frame: Bytes,
    departs: Instant,
    plan: &mut Plan,
) -> Instant {
    let here = stream.ends[sender].process.node;
    let there = stream.ends[1 - sender].process.node;
    let mut at = (departs + links.stream_latency(here, there)).max(stream.ends[sender].arrives_last);
    stream.ends[sender].arrives_last = at;

    // A slow reader takes the frames one after another.
    let side = 1 - sender;
    if let Some(rate) = links.uplinks[there].reads.least() {
        let takes = Duration::from_micros(frame.len() as u64 * 1_000_000 / rate.max(1));
        at = stream.ends[side].reads_until.max(at) + takes;
        stream.ends[side].reads_until = at;
        stream.ends[sender].arrives_last = at;
    }

    plan.push((at, Delivery::Arrive { stream: number, side, frame }));
    at
}

//! A driver for several engines in one process. Their disks are maps, and their network and clock are simulated.
//!
//! A node's address is its name. Every node reaches every other directly, so this driver leaves out circuits.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, DocumentId, Edit};
use knot_engine::membership::Closed;
use knot_engine::{
    Address, BatchId, Corrupt, EditOptions, EditRequest, Engine, EngineOutput, Event, Instant, LoadId, Output, Query,
    ReadError, Recovered, SessionEvent, SessionId, StorageEvent, Table, Wall, Write,
};
use serde_json::Value;

const LATENCY: Duration = Duration::from_millis(5);
/// The wall clock at the start, in Unix milliseconds.
const START_MS: i64 = 1_790_000_000_000;

#[derive(Default)]
pub(crate) struct Cluster {
    nodes: BTreeMap<Name, Node>,
    now: Instant,
    /// All packets take equally long, so they arrive in this order.
    in_flight: VecDeque<Packet>,
    /// Maps each end of an open stream to its other end.
    streams: BTreeMap<StreamEnd, StreamEnd>,
    streams_accepted: u64,
}

pub(crate) struct Node {
    pub(crate) engine: Engine<AutomergeDocument>,
    disk: BTreeMap<(Table, Bytes), Bytes>,
    events: Vec<Event>,
}

type Name = &'static str;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StreamEnd {
    node: Name,
    session: SessionId,
}

struct Packet {
    arrives_at: Instant,
    to: Name,
    payload: Payload,
}

enum Payload {
    Datagram(Bytes),
    Session(SessionId, SessionEvent),
}

impl Cluster {
    pub(crate) fn now(&self) -> Instant {
        self.now
    }

    pub(crate) fn node(&mut self, name: Name) -> &mut Node {
        self.nodes.get_mut(name).expect("the node has been started")
    }

    /// Reads what an engine needs of a node's disk to start. A new node has nothing stored.
    pub(crate) fn recover(&self, name: Name) -> Result<Recovered, Corrupt> {
        let mut recovered = Recovered::default();
        let Some(node) = self.nodes.get(name) else { return Ok(recovered) };

        for (table, start, end) in Recovered::ranges() {
            for (key, value) in node.rows(table, &start, &end) {
                recovered.push(table, key, value)?;
            }
        }
        Ok(recovered)
    }

    /// Runs `engine` under this name. An engine that has the name already crashes, and leaves its disk to the new one.
    pub(crate) fn start(&mut self, name: Name, mut engine: Engine<AutomergeDocument>) {
        let open: Vec<StreamEnd> = self.streams.keys().filter(|end| end.node == name).copied().collect();
        for end in open {
            self.close(end);
        }
        self.in_flight.retain(|packet| packet.to != name);

        // This wall clock never drifts or jumps. A real driver reports the time periodically.
        engine.set_wall(self.wall(), self.now);
        let disk = self.nodes.remove(name).map(|crashed| crashed.disk).unwrap_or_default();
        self.nodes.insert(name, Node { engine, disk, events: Vec::new() });
        self.drain(name);
    }

    pub(crate) fn edit(&mut self, name: Name, document: &DocumentId, edit: Edit, options: EditOptions) {
        let wall = self.wall();
        let now = self.now;
        self.node(name).engine.edit_with(EditRequest::new(document.clone(), edit), options, wall, now);
        self.drain(name);
    }

    pub(crate) fn read(&mut self, name: Name, document: &DocumentId) -> Result<Value, ReadError> {
        let now = self.now;
        let request = self.node(name).engine.read(document, false, now);
        self.drain(name);

        // These disks answer at once, so the read has normally ended.
        for event in self.node(name).events.drain(..) {
            if let Event::Read(id, answer) = event
                && id == request
            {
                return answer.map(|view| view.value);
            }
        }
        Err(ReadError::Busy)
    }

    /// The driver's loop. It runs until `is_done` holds for every node, and fails if that takes longer than `limit`.
    pub(crate) fn run_until(&mut self, limit: Duration, is_done: impl Fn(&Node) -> bool) -> Result<(), &'static str> {
        let names: Vec<Name> = self.nodes.keys().copied().collect();
        let end = self.now + limit;

        while !self.nodes.values().all(&is_done) {
            let next = self.next_event_at().filter(|at| *at <= end).ok_or("the nodes have not finished in time")?;
            let now = self.now.max(next);
            self.now = now;

            while let Some(packet) = self.in_flight.pop_front_if(|packet| packet.arrives_at <= now) {
                self.deliver(packet);
            }
            for &name in &names {
                self.node(name).engine.handle_timeout(now);
                self.drain(name);
            }
        }
        Ok(())
    }

    fn next_event_at(&self) -> Option<Instant> {
        let arrival = self.in_flight.front().map(|packet| packet.arrives_at);
        let deadlines = self.nodes.values().filter_map(|node| node.engine.poll_deadline());
        deadlines.map(|(at, _reason)| at).chain(arrival).min()
    }

    fn deliver(&mut self, packet: Packet) {
        let now = self.now;
        let engine = &mut self.node(packet.to).engine;
        match packet.payload {
            Payload::Datagram(bytes) => engine.handle_datagram(bytes, now),
            Payload::Session(session, event) => engine.handle_session(session, event, now),
        }
        self.drain(packet.to);
    }

    /// Empties the engine's queue. It follows every call into the engine.
    fn drain(&mut self, name: Name) {
        while let Some(output) = self.node(name).engine.poll() {
            if let EngineOutput::Perform(output) = output {
                self.perform(name, output);
            } else if let EngineOutput::Notice(notice) = output {
                eprintln!("{name}: {notice}");
            }
        }
    }

    fn perform(&mut self, node: Name, output: Output<AutomergeDocument>) {
        let now = self.now;
        match output {
            Output::SendDatagram { to, bytes } => {
                let Some(to) = self.resolve(&to) else { return };
                self.send(to, Payload::Datagram(bytes));
            }
            Output::OpenSession { session, address } => self.open(StreamEnd { node, session }, &address),
            Output::SendFrame { session, frame } => self.send_frame(StreamEnd { node, session }, frame),
            Output::CloseSession { session, .. } => self.close(StreamEnd { node, session }),
            Output::OpenCircuit { .. } | Output::Circuit { .. } => {}

            Output::Persist { batch, writes, .. } => self.node(node).persist(batch, writes, now),
            Output::Load { load, query } => self.node(node).load(load, &query, now),
            Output::Verify(job) => self.node(node).engine.handle_verdict(job.run(), now),
            Output::Event(event) => self.node(node).events.push(event),
        }
    }

    /// Connects two nodes. A real driver authenticates the peer with `knot_engine::session`.
    fn open(&mut self, dialer: StreamEnd, address: &Address) {
        let Some(node) = self.resolve(address) else {
            self.report(dialer, SessionEvent::Closed(Closed::Refused));
            return;
        };

        // The driver numbers the sessions that it accepts, with odd ids.
        let acceptor = StreamEnd { node, session: SessionId(2 * self.streams_accepted + 1) };
        self.streams_accepted += 1;

        for (near, far) in [(dialer, acceptor), (acceptor, dialer)] {
            self.streams.insert(near, far);
            let identity = self.node(far.node).engine.identity();
            self.report(near, SessionEvent::Opened(identity));
        }
    }

    fn send_frame(&mut self, near: StreamEnd, frame: Bytes) {
        let Some(&far) = self.streams.get(&near) else { return };
        self.report(far, SessionEvent::Frame(frame));
        self.report(near, SessionEvent::Writable { queued: 0 });
    }

    fn close(&mut self, near: StreamEnd) {
        // An engine hears nothing more of a session that it has closed.
        self.in_flight.retain(|packet| !packet.is_for(near));

        if let Some(far) = self.streams.remove(&near) {
            self.streams.remove(&far);
            self.report(far, SessionEvent::Closed(Closed::Eof));
        }
    }

    fn report(&mut self, to: StreamEnd, event: SessionEvent) {
        self.send(to.node, Payload::Session(to.session, event));
    }

    fn send(&mut self, to: Name, payload: Payload) {
        self.in_flight.push_back(Packet { arrives_at: self.now + LATENCY, to, payload });
    }

    fn resolve(&self, address: &Address) -> Option<Name> {
        self.nodes.get_key_value(&*address.0).map(|(name, _)| *name)
    }

    fn wall(&self) -> Wall {
        Wall(START_MS.saturating_add_unsigned(self.now.as_micros() / 1_000))
    }
}

impl Packet {
    fn is_for(&self, end: StreamEnd) -> bool {
        self.to == end.node && matches!(self.payload, Payload::Session(session, _) if session == end.session)
    }
}

impl Node {
    /// Stores a batch. A real driver writes it atomically, and syncs it before it reports.
    fn persist(&mut self, batch: BatchId, writes: Vec<Write>, now: Instant) {
        for Write { table, key, value } in writes {
            match value {
                Some(value) => self.disk.insert((table, key), value),
                None => self.disk.remove(&(table, key)),
            };
        }
        self.engine.handle_storage(StorageEvent::Persisted(batch), now);
    }

    fn load(&mut self, load: LoadId, query: &Query, now: Instant) {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut complete = true;
        for (key, value) in self.rows(query.table, &query.start, &query.end) {
            if bytes >= query.bytes_max && !entries.is_empty() {
                complete = false;
                break;
            }
            bytes += key.len() + value.len();
            entries.push((key.clone(), value.clone()));
        }

        self.engine.handle_storage(StorageEvent::Loaded { load, entries, complete }, now);
    }

    /// The rows from `start` up to `end`, or to the end of the table if `end` is empty.
    fn rows(&self, table: Table, start: &Bytes, end: &Bytes) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let from_start = self.disk.range((table, start.clone())..);
        let in_range = from_start.take_while(move |((of, key), _)| *of == table && (end.is_empty() || key < end));
        in_range.map(|((_, key), value)| (key, value))
    }
}

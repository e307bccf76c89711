//! A node that lends its context to a protocol under test.

use std::sync::Arc;

use super::context::{Context, context};
use crate::api::EditOptions;
use crate::documents::{DocumentId, Edit, ModelDocument, Scope};
use crate::membership::{self, Record};
use crate::wire::Frame;
use crate::{
    Config, EditRequest, Edited, Engine, Event, Faults, Instant, Limits, NodeId, NodeKey, Output, PeerIdentity,
    Recovered, SessionEvent, SessionId, StorageEvent, Wall,
};

pub(super) const NOW: Instant = Instant::ZERO;

/// Node 0, in zone `a`.
pub(super) struct Fixture(Engine<ModelDocument>);

impl Fixture {
    /// Creates the node with peers 1, 2, ... in the given zones.
    pub(super) fn disconnected(zones: &[&str]) -> Self {
        let config = Config {
            node_key: key(0),
            name: "n0".into(),
            zone: "a".into(),
            addresses: vec!["host:1".into()],
            version: String::new(),
            url: String::new(),
            cluster_name: "test".into(),
            cluster_keys: None,
            membership: membership::Config::default(),
            limits: Limits::default(),
        };
        let mut this = Self(Engine::new(config, Recovered::default(), [0; 32], Faults::default(), NOW));
        this.persist(NOW);
        let me = Record::clone(&this.0.me().record);
        let record = |(n, zone): (u8, &&str)| Record {
            node: node(n),
            name: format!("n{n}"),
            zone: zone.to_string(),
            ..me.clone()
        };
        let records: Vec<_> = (1..).zip(zones).map(record).map(Arc::new).collect();
        this.0.introduce(&records, NOW);
        this.persist(NOW);
        this
    }

    pub(super) fn connected(zones: &[&str]) -> Self {
        let mut this = Self::disconnected(zones);
        (1..).take(zones.len()).for_each(|n| this.connect(n, NOW));
        this
    }

    pub(super) fn connect(&mut self, n: u8, now: Instant) {
        let identity = PeerIdentity { public: key(n).public(), wire: 1, ..self.0.identity() };
        self.0.handle_session(session(n), SessionEvent::Opened(identity), now);
        self.persist(now);
    }

    pub(super) fn congest(&mut self, n: u8) {
        self.0.sessions.queue(session(n), self.0.config.limits.peer_queue_bytes + 1);
    }

    pub(super) fn write(&mut self, document: DocumentId, now: Instant) {
        self.0.edit_with(
            EditRequest::new(document, Edit::Put(serde_json::json!({ "n": 1 }))),
            EditOptions::default(),
            Wall(0),
            now,
        );
        self.persist(now);
    }

    pub(super) fn cx(&mut self) -> Context<'_, ModelDocument> {
        context!(self.0)
    }

    /// Drains the outputs and returns the frames with their peers' numbers.
    pub(super) fn frames(&mut self) -> Vec<(u8, Frame)> {
        let frame = |output| {
            let Output::SendFrame { session, frame } = output else { return None };
            Some((u8::try_from(session.0 / 2).unwrap(), Frame::decode(&frame).unwrap()?))
        };
        self.0.outputs.drain(..).filter_map(frame).collect()
    }

    /// Drains the outputs and returns the completed edits.
    pub(super) fn answers(&mut self) -> Vec<Edited> {
        let answer = |output| if let Output::Event(Event::Edited(_, edited)) = output { edited.ok() } else { None };
        self.0.outputs.drain(..).filter_map(answer).collect()
    }

    fn persist(&mut self, now: Instant) {
        while let Some(output) = self.0.poll_output() {
            if let Output::Persist { batch, .. } = output {
                self.0.handle_storage(StorageEvent::Persisted(batch), now);
            }
        }
    }
}

pub(super) fn node(n: u8) -> NodeId {
    key(n).node_id()
}

pub(super) fn session(n: u8) -> SessionId {
    SessionId(u64::from(n) * 2 + 1)
}

pub(super) fn document(scope: Scope) -> DocumentId {
    DocumentId::new(scope, "notes", "first").unwrap()
}

fn key(n: u8) -> NodeKey {
    NodeKey::from_bytes([n; 32])
}

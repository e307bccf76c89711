//! Counts the bytes of sessions by the zone of their peers.

use std::collections::BTreeMap;

use crate::api::ZoneBytes;
use crate::identity::NodeId;
use crate::membership::Membership;

/// Further zones are not counted.
const ZONES_MAX: usize = 1_024;

/// Of frames, before compression.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bytes {
    pub(super) sent: u64,
    pub(super) received: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ZoneTraffic(BTreeMap<String, Bytes>);

impl ZoneTraffic {
    /// Skips peers that are not members.
    pub(super) fn add(&mut self, membership: &Membership, sessions: impl IntoIterator<Item = (NodeId, Bytes)>) {
        for (peer, Bytes { sent, received }) in sessions {
            let has_room = |zone: &&String| self.0.len() < ZONES_MAX || self.0.contains_key(*zone);
            if let Some(zone) = membership.record(&peer).map(|record| &record.zone).filter(has_room) {
                let total = self.0.entry(zone.clone()).or_default();
                *total = Bytes { sent: total.sent + sent, received: total.received + received };
            }
        }
    }

    pub(super) fn into_list(self) -> Vec<ZoneBytes> {
        self.0.into_iter().map(|(zone, Bytes { sent, received })| ZoneBytes { zone, sent, received }).collect()
    }
}

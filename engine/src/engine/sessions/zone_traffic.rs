//! Counts the bytes of sessions by the zone of their peers.

use std::collections::BTreeMap;

use crate::api::ZoneBytes;
use crate::identity::NodeId;
use crate::membership::Membership;

/// Further zones are not counted.
const ZONES_MAX: usize = 1_024;

/// The bytes of frames in each direction, before compression.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ByteCounts {
    pub(super) sent: u64,
    pub(super) received: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ZoneTraffic(BTreeMap<String, ByteCounts>);

impl ZoneTraffic {
    /// Adds the bytes of each session to the zone of its peer. It skips peers that are not members.
    pub(super) fn add(&mut self, membership: &Membership, sessions: impl IntoIterator<Item = (NodeId, ByteCounts)>) {
        for (peer, ByteCounts { sent, received }) in sessions {
            let Some(record) = membership.record(&peer) else { continue };
            let has_room = self.0.len() < ZONES_MAX || self.0.contains_key(&record.zone);
            if has_room {
                let total = self.0.entry(record.zone.clone()).or_default();
                total.sent += sent;
                total.received += received;
            }
        }
    }

    pub(super) fn into_list(self) -> Vec<ZoneBytes> {
        self.0.into_iter().map(|(zone, ByteCounts { sent, received })| ZoneBytes { zone, sent, received }).collect()
    }
}

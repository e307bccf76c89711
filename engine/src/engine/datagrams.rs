//! Sends and receives datagrams. [`crate::seal`] encrypts them.

use bytes::Bytes;

use super::Engine;
use crate::api::Output;
use crate::documents::Document;
use crate::identity::{Address, NodeId};
use crate::membership::Record;
use crate::seal::DatagramDrop;
use crate::sometimes;
use crate::time::Instant;

impl<D: Document> Engine<D> {
    /// Encrypts `body` and sends it to a member as a datagram. It is public so that simulators can imitate a newer
    /// version.
    #[doc(hidden)]
    pub fn send_sealed(&mut self, to: NodeId, body: &[u8]) {
        let own_addresses = &self.config.addresses;
        let has_only_urls = !own_addresses.is_empty() && !own_addresses.iter().any(Address::takes_datagrams);
        if has_only_urls {
            return;
        }

        let Some(record) = self.membership.admitted(&to) else { return };
        let turn = self.membership.datagram_turn(&to);
        let Some(address) = datagram_address(record, turn).cloned() else { return };
        let boot = record.boot;

        match self.datagrams.seal(to, boot, body) {
            Some(bytes) => {
                self.stats.sent("datagram", bytes.len());
                self.outputs.push_back(Output::SendDatagram { to: address, bytes });
            }
            None => self.stats.dropped("datagram not sealed"),
        }
    }

    /// The part of [`Engine::poll`] that returns an address where a live member ignores datagrams. The driver should
    /// switch to its next resolved IP.
    pub fn poll_unanswered(&mut self) -> Option<Address> {
        while let Some(node) = self.membership.poll_unanswered() {
            let Some(record) = self.membership.record(&node) else { continue };

            // The turn selects one of the member's addresses. Membership is already at the next turn, so go back
            // by one. It counts turns in one byte, which wraps.
            let failed_turn = self.membership.datagram_turn(&node).checked_sub(1).unwrap_or(usize::from(u8::MAX));
            if let Some(address) = datagram_address(record, failed_turn) {
                return Some(address.clone());
            }
        }
        None
    }

    pub(super) fn on_datagram(&mut self, bytes: &Bytes, now: Instant) {
        let membership = &self.membership;
        let boot_of = |node: NodeId| membership.admitted(&node).map(|record| record.boot);
        match self.datagrams.open(bytes, boot_of) {
            Ok((from, body)) => self.on_packet(from, &body, now),
            Err(drop) => {
                sometimes!("datagram of another boot", drop == DatagramDrop::Forged);
                sometimes!("datagram repeated", drop == DatagramDrop::Replayed);
                sometimes!("datagram of a stranger", drop == DatagramDrop::UnknownSender);
                self.stats.dropped(drop_reason(drop));
            }
        }
    }
}

/// Rotates through a member's datagram addresses.
fn datagram_address(record: &Record, turn: usize) -> Option<&Address> {
    let mut usable = record.addresses.iter().filter(|address| address.takes_datagrams());
    let position = turn.checked_rem(usable.clone().count())?;
    usable.nth(position)
}

fn drop_reason(drop: DatagramDrop) -> &'static str {
    match drop {
        DatagramDrop::TooShort => "datagram too short",
        DatagramDrop::TooLong => "datagram too long",
        DatagramDrop::Version => "datagram of another version",
        DatagramDrop::UnknownKey => "datagram under another cluster key",
        DatagramDrop::UnknownSender => "datagram from an unknown sender",
        DatagramDrop::Forged => "datagram does not verify",
        DatagramDrop::Replayed => "datagram seen before",
        DatagramDrop::Crowded => "datagram from one peer too many",
    }
}

//! Classifies unencrypted messages.

use knot_engine::membership::Message;
use knot_engine::wire::{Frame, Packet};
use serde::Serialize;

const HEADER_BYTES: usize = 29;
const TAG_BYTES: usize = 16;
/// A datagram's header and authentication tag.
pub const DATAGRAM_OVERHEAD_BYTES: usize = HEADER_BYTES + TAG_BYTES;

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal),* $(,)?) => {
        /// A message type.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Kind {
            $($(#[$doc])* $kind),*
        }

        impl Kind {
            /// Every kind. The replication kinds come first.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// The label in reports and pages.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name),*
                }
            }
        }
    };
}

kinds! {
    /// Part of a sealed stream; counted as replication.
    Stream = "stream",
    /// New changes for the receiver.
    Push = "push",
    /// New changes, to be passed on.
    Relay = "relay",
    /// Acknowledges a push.
    Held = "held",
    /// Changes that a repair asked for.
    Window = "window",
    /// A repair asks for changes.
    Want = "want",
    /// A repair compares sums.
    Compare = "compare",
    /// The answer to a comparison.
    Differences = "differences",
    /// The digests of scopes.
    Roots = "roots",
    /// A cluster's identity for an empty server.
    Adopt = "adopt",
    /// Membership tables, by stream.
    Sync = "sync",
    /// A probe.
    Ping = "ping",
    /// The answer to a probe.
    Ack = "ack",
    /// Asks for an indirect probe.
    PingReq = "ping-req",
    /// An indirect acknowledgement.
    Vouch = "vouch",
    /// An indirect probe failed.
    Nack = "nack",
    /// News about members.
    Gossip = "gossip",
    /// A member announces that it stops.
    Leave = "leave",
    /// Tells the receiver that it is evicted.
    Evicted = "evicted",
    /// Part of a relayed stream.
    Circuit = "circuit",
    /// A datagram that is sealed, or anything else that does not decode.
    Opaque = "opaque",
}

impl Kind {
    /// Classifies a whole datagram. A sealed one is `Opaque`.
    #[must_use]
    pub fn of_datagram(bytes: &[u8]) -> Self {
        let body = bytes.get(HEADER_BYTES..bytes.len().saturating_sub(TAG_BYTES)).unwrap_or_default();
        match Packet::decode(body) {
            Ok(Some(packet)) => Self::of_message(&packet.message),
            Ok(None) | Err(_) => Self::Opaque,
        }
    }

    /// Classifies an unencrypted frame. If it does not decode, it is `Opaque`.
    #[must_use]
    pub fn of_frame(bytes: &[u8]) -> Self {
        match Frame::decode(bytes) {
            Ok(Some(Frame::Membership(message, _))) => Self::of_message(&message),
            Ok(Some(Frame::Push { .. })) => Self::Push,
            Ok(Some(Frame::Relay { .. })) => Self::Relay,
            Ok(Some(Frame::Held { .. })) => Self::Held,
            Ok(Some(Frame::Roots(_))) => Self::Roots,
            Ok(Some(Frame::Compare { .. })) => Self::Compare,
            Ok(Some(Frame::Differences { .. })) => Self::Differences,
            Ok(Some(Frame::Want { .. })) => Self::Want,
            Ok(Some(Frame::Window { .. })) => Self::Window,
            Ok(Some(Frame::Adopt { .. })) => Self::Adopt,
            Ok(Some(Frame::Evicted)) => Self::Evicted,
            Ok(Some(Frame::Circuit { .. })) => Self::Circuit,
            Ok(None) | Err(_) => Self::Opaque,
        }
    }

    fn of_message(message: &Message) -> Self {
        match message {
            Message::Ping { .. } => Self::Ping,
            Message::Ack { .. } => Self::Ack,
            Message::PingReq { .. } => Self::PingReq,
            Message::Vouch { .. } => Self::Vouch,
            Message::Nack { .. } => Self::Nack,
            Message::Gossip { .. } => Self::Gossip,
            Message::SyncDigest { .. } | Message::Sync { .. } => Self::Sync,
            Message::Leave { .. } => Self::Leave,
        }
    }

    /// False for membership and control traffic.
    #[must_use]
    pub fn is_replication(self) -> bool {
        self <= Self::Adopt
    }
}

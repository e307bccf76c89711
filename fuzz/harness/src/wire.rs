//! The datagram, frame and message decoders.
//!
//! The first byte selects one. Inner decoders are called directly, because encryption would reject mutated bytes.

use bytes::Bytes;
use knot_engine::seal::{ClusterKey, DATAGRAM_BYTES_MAX, Datagrams};
use knot_engine::session::{FRAME_BYTES_MAX, FrameDecoder, UNREAD_BYTES_MAX};
use knot_engine::wire::{Frame, Packet};
use knot_engine::{Boot, NodeId};

use crate::Target;

/// A frame decompresses to at most 1 MiB, and a list may reserve 1 MiB before its items are read.
pub const TARGET: Target = Target { name: "wire", run, memory_bytes_max: 6 << 20, memory_bytes_per_byte: 96 };

#[derive(Clone, Copy, Debug)]
pub enum Case<'a> {
    SealedDatagram(&'a [u8]),
    BareDatagram(&'a [u8]),
    /// The first byte sets the read size.
    Frames(&'a [u8]),
    Message(&'a [u8]),
}

impl<'a> Case<'a> {
    pub fn from_input(input: &'a [u8]) -> Option<Self> {
        let (choice, bytes) = input.split_first()?;
        Some(match choice % 4 {
            0 => Self::SealedDatagram(bytes),
            1 => Self::BareDatagram(bytes),
            2 => Self::Frames(bytes),
            _ => Self::Message(bytes),
        })
    }

    pub fn input(self) -> Vec<u8> {
        let (choice, bytes) = match self {
            Self::SealedDatagram(bytes) => (0, bytes),
            Self::BareDatagram(bytes) => (1, bytes),
            Self::Frames(bytes) => (2, bytes),
            Self::Message(bytes) => (3, bytes),
        };
        [&[choice], bytes].concat()
    }
}

/// Returns the number of decoded items.
fn run(input: &[u8]) -> usize {
    match Case::from_input(input) {
        Some(Case::SealedDatagram(bytes)) => open(Some(key()), bytes),
        Some(Case::BareDatagram(bytes)) => open(None, bytes),
        Some(Case::Frames(bytes)) => frames(bytes),
        Some(Case::Message(bytes)) => message(bytes),
        None => 0,
    }
}

pub fn key() -> ClusterKey {
    ClusterKey::new("0123456789abcdefghijklmnopqrstuv").expect("32 printable characters")
}

pub fn boot(me: u8) -> Boot {
    Boot([me; 16])
}

pub fn node(me: u8) -> NodeId {
    NodeId([me; 16])
}

/// Splits a stream into reads, whose size the first byte sets.
pub(crate) fn portions(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (portion_bytes, stream) = bytes.split_first().unwrap_or((&0, &[]));
    stream.chunks(usize::from(*portion_bytes) + 1)
}

fn open(key: Option<ClusterKey>, bytes: &[u8]) -> usize {
    let mut ours = Datagrams::new(key.map(Into::into), node(2), boot(2));
    let opened = ours.open(bytes, |sender| (sender == node(1)).then(|| boot(1)));
    let Ok((sender, body)) = opened else {
        return 0;
    };
    assert!(bytes.len() <= DATAGRAM_BYTES_MAX && body.len() < bytes.len());
    assert_eq!(sender, node(1));
    let again = ours.open(bytes, |_| Some(boot(1)));
    assert!(again.is_err(), "a replay was opened");
    1
}

fn frames(bytes: &[u8]) -> usize {
    let mut decoder = FrameDecoder::default();
    let mut frames = 0;
    let mut decompressed_bytes = 0;
    for portion in portions(bytes) {
        decoder.handle_bytes(Bytes::copy_from_slice(portion));
        loop {
            match decoder.poll_frame() {
                Err(_) => return frames,
                Ok(None) => break,
                Ok(Some(frame)) => {
                    assert!(frame.len() <= FRAME_BYTES_MAX);
                    frames += 1;
                    decompressed_bytes += frame.len();
                    message(&frame);
                }
            }
        }
        if decompressed_bytes > UNREAD_BYTES_MAX {
            break;
        }
    }
    frames
}

/// Decoded messages must round-trip.
fn message(bytes: &[u8]) -> usize {
    let frame = Frame::decode(bytes).ok().flatten();
    if let Some(frame) = &frame {
        assert!(!frame.kind().is_empty());
        assert_eq!(Frame::decode(&frame.encode()).as_ref().map(Option::as_ref), Ok(Some(frame)));
    }
    let packet = Packet::decode(bytes).ok().flatten();
    if let Some(packet) = &packet {
        assert_eq!(Packet::decode(&packet.encode()).as_ref().map(Option::as_ref), Ok(Some(packet)));
    }
    usize::from(frame.is_some()) + usize::from(packet.is_some())
}

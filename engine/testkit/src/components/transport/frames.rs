//! Frames at their limits round-trip, and frames beyond them are rejected.
//!
//! A generator draws each field within, at or just beyond its limit, and so knows whether the frame must decode.
//! Chances are per mille.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::membership::{Message, Record, Standing, Status, Update};
use knot_engine::wire::{BadFrame, Differences, DocumentChanges, Frame, Packet, Root, Wanted};
use knot_engine::{Address, Boot, ChangeHash, CircuitId, ClusterId, Incarnation, NodeId, Span, Step, Sum, Wall};

use crate::components::{Checked, check};
use crate::draw::Draw;

const FRAMES: usize = 60;
const BEYOND_PER_MILLE: u64 = 30;
const AT_PER_MILLE: u64 = 200;
/// The lower rate of violations for fields that occur hundreds of times in a frame.
const BEYOND_OF_MANY_PER_MILLE: u64 = 6;
const FEW: usize = 3;
const UNKNOWN_KIND: u8 = 200;

const LABEL_BYTES: usize = 256;
const ADDRESSES: usize = 4;
const UPDATES: usize = 64;
const BUCKETS: usize = 64;
const CHILDREN: usize = 256;
const PREFIX_BYTES: usize = 16;
const RANGE_CURSOR_BYTES: usize = 64;
const CURSOR_BYTES: usize = 512;
const WANTED_DOCUMENTS: usize = 1_024;
const CHANGE_BYTES_MIN: usize = 16;
const PIECE_BYTES: usize = 16 << 10;
/// The least and the most credit that one step of a circuit can return.
const ROOM_BYTES: [u32; 2] = [32 << 10, 128 << 10];

/// Generates frames and tracks whether they respect every limit.
struct Generator<'a> {
    draw: &'a mut Draw,
    fits: bool,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut kinds = BTreeMap::new();
    for _ in 0..FRAMES {
        let mut generator = Generator { draw, fits: true };
        let frame = generator.frame();
        let fits = generator.fits;
        let bytes = frame.encode();

        // Frames of one kind always start with the same byte.
        let kind = frame.kind();
        let number = bytes[0];
        let known = *kinds.entry(kind).or_insert(number);
        check!(known == number, known, number, kind)?;

        check_round_trip(&frame, &bytes, fits)?;
        check_altered(&bytes)?;
    }
    Ok(())
}

/// A frame decodes exactly if it `fits` every limit. Only membership frames are also packets.
fn check_round_trip(frame: &Frame, encoded: &[u8], fits: bool) -> Checked {
    let expected = if fits { Ok(Some(frame.clone())) } else { Err(BadFrame) };
    let read = Frame::decode(encoded);
    check!(read == expected, frame, fits, read)?;

    if let Frame::Membership(message, roots) = frame {
        let packet = Packet { message: message.clone(), roots: roots.clone() };
        let expected = if fits { Ok(Some(packet.clone())) } else { Err(BadFrame) };
        let read = Packet::decode(&packet.encode());
        check!(read == expected, frame, fits, read)?;
    } else {
        check!(Packet::decode(encoded) == Ok(None), frame)?;
    }
    Ok(())
}

/// A truncated or extended frame is rejected, and a frame of an unknown kind is skipped.
fn check_altered(bytes: &[u8]) -> Checked {
    let longer = [bytes, &[0]].concat();
    for other in [&bytes[..bytes.len() - 1], &longer] {
        let read = Frame::decode(other);
        check!(read == Err(BadFrame), other.len(), bytes.len(), read)?;
    }

    let later = [&[UNKNOWN_KIND], &bytes[1..]].concat();
    check!(Frame::decode(&later) == Ok(None))
}

impl Generator<'_> {
    /// Decides whether the next field violates its limit, and records that in `fits`.
    fn breaks_limit(&mut self, per_mille: u64) -> bool {
        let breaks = self.draw.chance(per_mille);
        self.fits &= !breaks;
        breaks
    }

    /// A length within, at or just beyond the bounds.
    fn length(&mut self, least: usize, most: usize) -> usize {
        if self.breaks_limit(BEYOND_PER_MILLE) {
            return if least > 0 && self.draw.chance(500) { least - 1 } else { most + 1 };
        }
        if self.draw.chance(AT_PER_MILLE) {
            return if self.draw.chance(500) { least } else { most };
        }
        least + self.draw.index((most - least + 1).min(FEW))
    }

    fn few<T>(&mut self, mut one: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.draw.index(FEW)).map(|_| one(self)).collect()
    }

    fn bytes(&mut self, least: usize, most: usize) -> Bytes {
        vec![7; self.length(least, most)].into()
    }

    fn any_u64(&mut self) -> u64 {
        self.draw.between(0, u64::MAX)
    }

    fn any_u32(&mut self) -> u32 {
        u32::try_from(self.draw.between(0, 1 << 32)).unwrap_or(0)
    }

    fn node(&mut self) -> NodeId {
        let [node @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = self.draw.bytes();
        NodeId(node)
    }

    fn frame(&mut self) -> Frame {
        let seq = self.any_u64();
        let request = self.any_u32();
        let ack = self.draw.chance(500);
        match self.draw.index(18) {
            0..6 => Frame::Membership(self.message(), self.few(Self::root)),
            6 => Frame::Push { seq, ack, changes: self.few(Self::changes) },
            7 => {
                let span = Span { from: self.node(), to: self.node() };
                Frame::Relay { seq, ack, span, changes: self.few(Self::changes) }
            }
            8 => Frame::Held { seq },
            9 => Frame::Roots(self.few(Self::root)),
            10 => {
                let prefix = vec![1; self.length(0, PREFIX_BYTES - 1)];
                let sums = vec![self.sum(); self.length(CHILDREN, CHILDREN)];
                Frame::Compare { request, scope: self.scope(), prefix, sums }
            }
            11 => {
                let documents = self.few(Self::heads);
                let differences = Differences { documents, deeper: vec![1, 2], whole: vec![3] };
                Frame::Differences { request, differences }
            }
            12 | 13 => Frame::Want { request, wanted: self.wanted() },
            14 => {
                let next = ack.then(|| vec![1; self.draw.index(FEW)].into());
                Frame::Window { request, changes: self.few(Self::changes), next }
            }
            15 => Frame::Adopt { cluster: ClusterId(self.node().0), secret: self.draw.bytes() },
            16 => Frame::Evicted,
            _ => {
                let circuit = CircuitId { opener: self.node(), target: self.node(), number: seq };
                Frame::Circuit { circuit, step: self.step() }
            }
        }
    }

    fn scope(&mut self) -> Scope {
        if self.draw.chance(500) { Scope::Global } else { Scope::Zone("eu".into()) }
    }

    fn sum(&mut self) -> Sum {
        Sum { count: self.any_u64(), sum: u128::from(self.any_u64()) }
    }

    fn root(&mut self) -> Root {
        Root { scope: self.scope(), sum: self.sum() }
    }

    fn document(&mut self) -> DocumentId {
        let key = format!("k{}", self.draw.index(9));
        DocumentId::new(self.scope(), "notes", &key).expect("a name")
    }

    fn heads(&mut self) -> (DocumentId, Vec<ChangeHash>) {
        let heads = (0..self.draw.index(FEW)).map(|_| ChangeHash(self.draw.bytes())).collect();
        (self.document(), heads)
    }

    fn changes(&mut self) -> DocumentChanges {
        let count = if self.breaks_limit(BEYOND_PER_MILLE) { 0 } else { 1 + self.draw.index(FEW) };
        let changes = (0..count).map(|_| self.change()).collect();
        DocumentChanges { document: self.document(), changes }
    }

    fn change(&mut self) -> Bytes {
        let is_short = self.breaks_limit(BEYOND_PER_MILLE);
        let length = if is_short { CHANGE_BYTES_MIN - 1 } else { CHANGE_BYTES_MIN + 10 * self.draw.index(FEW) };
        vec![7; length].into()
    }

    fn wanted(&mut self) -> Wanted {
        let resumes = self.draw.chance(500);
        if self.draw.chance(500) {
            let prefix = vec![1; self.length(0, PREFIX_BYTES)];
            return Wanted::Range {
                scope: self.scope(),
                prefix,
                after: resumes.then(|| self.bytes(0, RANGE_CURSOR_BYTES)),
            };
        }
        let documents = (0..self.length(0, WANTED_DOCUMENTS)).map(|_| self.heads()).collect();
        Wanted::Documents { documents, after: resumes.then(|| self.bytes(0, CURSOR_BYTES)) }
    }

    fn step(&mut self) -> Step {
        let [least, most] = ROOM_BYTES;
        match self.draw.index(5) {
            0 => Step::Open,
            1 | 2 => Step::Bytes(self.bytes(1, PIECE_BYTES)),
            3 => Step::Room(u32::try_from(self.length(least as usize, most as usize)).unwrap_or(0)),
            _ => Step::End,
        }
    }

    fn message(&mut self) -> Message {
        let seq = self.any_u32();
        let view = self.any_u64().to_le_bytes();
        match self.draw.index(10) {
            0 => Message::Ping { seq, view, updates: self.updates() },
            1 => Message::Ack { seq, view, clock: Some(Wall(i64::from(seq))), updates: self.updates() },
            2 => Message::PingReq { seq, target: self.node() },
            3 => Message::Vouch { seq },
            4 => Message::Nack { seq },
            5 => Message::Gossip { updates: self.updates() },
            6 | 7 => {
                let buckets = vec![9; self.length(BUCKETS, BUCKETS)];
                Message::SyncDigest { record: self.record(), answer: self.draw.chance(500), buckets }
            }
            8 => Message::Sync { mask: self.any_u64(), answer: self.draw.chance(500), updates: self.few(Self::update) },
            _ => Message::Leave { boot: Boot(self.node().0), incarnation: self.incarnation(), retired: true },
        }
    }

    fn updates(&mut self) -> Vec<Update> {
        (0..self.length(0, UPDATES)).map(|_| self.update()).collect()
    }

    fn update(&mut self) -> Update {
        let standing = self.standing();
        if self.draw.chance(500) {
            return Update::Full { record: self.record(), standing };
        }
        let node = self.node();
        let boot = Boot(self.node().0);
        Update::Brief { node, boot, incarnation: self.incarnation(), standing }
    }

    /// Only a member that has left can be retired.
    fn standing(&mut self) -> Standing {
        let status = *self.draw.pick(&[Status::Alive, Status::Suspect, Status::Failed, Status::Left]);
        let retired =
            if status == Status::Left { self.draw.chance(500) } else { self.breaks_limit(BEYOND_OF_MANY_PER_MILLE) };
        Standing { status, retired, refused: false, accuser: Some(self.node()), age_s: self.any_u32() }
    }

    fn incarnation(&mut self) -> Incarnation {
        let is_beyond = self.breaks_limit(BEYOND_OF_MANY_PER_MILLE);
        let starts = if is_beyond { u32::MAX } else { *self.draw.pick(&[1, 7, u32::MAX - 1]) };
        Incarnation { starts, refutations: self.any_u32() }
    }

    fn record(&mut self) -> Arc<Record> {
        let addresses = if self.draw.chance(20) { self.length(0, ADDRESSES) } else { 1 };
        Arc::new(Record {
            node: self.node(),
            boot: Boot(self.node().0),
            incarnation: self.incarnation(),
            name: self.label(),
            zone: self.label(),
            addresses: (0..addresses).map(|_| Address(self.label().into())).collect(),
            version: self.label(),
            url: self.label(),
        })
    }

    fn label(&mut self) -> String {
        let length = if self.draw.chance(10) { self.length(0, LABEL_BYTES) } else { 5 };
        "l".repeat(length)
    }
}

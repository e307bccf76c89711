//! Sealed streams: handshake, framing, compression, tampering and buffer limits.
//!
//! Two sessions, the *ends* 0 and 1, exchange random frames through pipes that deliver the bytes in random pieces.
//! Every frame must arrive once and in order.
//!
//! A *frame* is one message of the caller. A session encrypts its stream of frames in *segments*, and a frame can span
//! several of them. Chances are per mille.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use knot_engine::seal::KeyRing;
use knot_engine::session::{
    Config, FRAME_BYTES_MAX, FrameDecoder, PeerMisbehaved, Role, SESSION_VERSION, SendError, Session, SessionError,
    SessionEvent, TRANSMIT_BYTES_MAX, UNREAD_BYTES_MAX,
};
use knot_engine::{Boot, ClusterId, NodeKey, PeerIdentity};

use crate::components::{Checked, check, cluster_key, cluster_text, leaks, node_key, noise};
use crate::draw::Draw;

const STEPS: usize = 120;
/// The bytes of a frame's length and codec.
const FRAME_OVERHEAD: usize = 5;
/// The bytes of a segment's length and authentication tag.
const SEGMENT_OVERHEAD: usize = 18;
const CODEC_LZ4: u8 = 1;
const COMPRESSED_FROM_BYTES: usize = 512;
/// The most plaintext in one segment.
const SEGMENT_BYTES: usize = 65_519;
const HANDSHAKE_BYTES_MAX: u16 = 512;

struct End {
    session: Session,
    identity: PeerIdentity,
    compression: bool,
    /// Frames sent to this end and not yet delivered.
    expected: VecDeque<Bytes>,
    /// Bytes in flight to this end.
    pipe: BytesMut,
    frames_arrived: u64,
    last_unfinished: Option<UnfinishedSegment>,
}

/// A segment of which an end has received only a part.
#[derive(Clone, Copy)]
struct UnfinishedSegment {
    number: u64,
    /// How many frames had arrived by then.
    frames_arrived: u64,
}

/// Runs the checks that the seed selects.
pub(super) fn run(draw: &mut Draw, seed: u64) -> Checked {
    let case = seed % 8;
    if case == 2 {
        check_lengths(draw)?;
    }
    match case {
        3 => check_buffer_limits(draw),
        6 => check_interop(draw).map_err(|error| format!("not the Noise protocol: {error}")),
        1 | 5 => {
            let ends = exchange_frames(draw)?;
            tamper(draw, ends)
        }
        _ => {
            let ends = exchange_frames(draw)?;
            check_all_arrive(draw, ends)
        }
    }
}

/// Connects two ends, which then send, rekey and receive at random. Bytes may remain in flight.
fn exchange_frames(draw: &mut Draw) -> Result<[End; 2], String> {
    let mut ends = handshake(draw)?;
    check_equal_frames(draw, &mut ends)?;

    for _ in 0..STEPS {
        let at = draw.index(2);
        match draw.index(8) {
            0..3 => send(draw, &mut ends, at)?,
            3 if draw.chance(100) => renew_key(&mut ends[at])?,
            _ => carry(draw, &mut ends, at)?,
        }
    }
    Ok(ends)
}

/// Once the pipes are empty, no frame is missing and no segment is unfinished.
fn check_all_arrive(draw: &mut Draw, mut ends: [End; 2]) -> Checked {
    for at in [0, 1, 0, 1] {
        flush(&mut ends, at)?;
        while !ends[at].pipe.is_empty() {
            carry(draw, &mut ends, at)?;
        }
    }
    let lost = ends.iter().map(|end| end.expected.len()).sum::<usize>();
    check!(lost == 0, lost)?;
    let unfinished = ends.iter().any(|end| end.session.unfinished_segment().is_some());
    check!(!unfinished)
}

fn end(draw: &mut Draw, role: Role, keys: KeyRing, cluster: &str) -> End {
    let node_key = node_key(draw);
    let identity = PeerIdentity {
        public: node_key.public(),
        boot: Boot([u8::try_from(draw.index(200)).unwrap_or(0); 16]),
        cluster: ClusterId([3; 16]),
        empty: draw.chance(500),
        wire: 1,
    };
    let compression = draw.chance(500);
    let config = Config { keys, cluster: cluster.to_owned(), identity: identity.clone(), node_key, compression };
    let session = Session::new(role, config, draw.bytes());
    End {
        session,
        identity,
        compression,
        expected: VecDeque::new(),
        pipe: BytesMut::new(),
        frames_arrived: 0,
        last_unfinished: None,
    }
}

/// Completes a handshake, sometimes after attempts with the wrong key or cluster.
fn handshake(draw: &mut Draw) -> Result<[End; 2], String> {
    let other_key = draw.chance(200);
    let other_name = !other_key && draw.chance(200);
    let ours = cluster_key(0);
    let theirs = cluster_key(1);
    let keys: KeyRing = ours.clone().into();
    let both = KeyRing::new(theirs.clone(), [ours.clone()]);
    let first = end(draw, Role::Initiator, keys.clone(), "knot");
    let name = if other_name { "tonk" } else { "knot" };
    let mut second = end(draw, Role::Responder, if other_key { theirs.into() } else { both }, name);
    check!(second.session.poll_transmit().is_none())?;
    let early = second.session.send_frame(b"early");
    check!(early == Err(SendError::NotEstablished))?;
    let mut ends = [first, second];

    if other_key || other_name {
        flush(&mut ends, 1)?;
        let hello = std::mem::take(&mut ends[1].pipe);
        let refused = ends[1].session.handle_bytes(&hello);
        let is_expected = match refused {
            Err(SessionError::WrongKey { .. }) => other_key,
            Err(SessionError::OtherCluster) => other_name,
            _ => false,
        };
        check!(is_expected, refused)?;
        check!(ends[1].session.poll_transmit().is_none())?;
        return handshake(draw);
    }

    // The handshake messages arrive in small pieces.
    for _ in 0..3 {
        for at in [1, 0] {
            flush(&mut ends, at)?;
            while !ends[at].pipe.is_empty() {
                let length = 1 + draw.index(ends[at].pipe.len().min(40));
                let bytes = ends[at].pipe.split_to(length);
                ends[at].session.handle_bytes(&bytes).map_err(|error| error.to_string())?;
            }
        }
    }

    for at in [0, 1] {
        let identity = ends[1 - at].identity.clone();
        let event = ends[at].session.poll_event();
        check!(event == Some(SessionEvent::Established(identity.clone())), event)?;
        let session = &ends[at].session;
        check!(session.peer() == Some(&identity) && session.is_established())?;
        check!(session.key() == Some(ours.id()))?;
    }
    Ok(ends)
}

fn renew_key(end: &mut End) -> Checked {
    let before = end.session.pending_transmit_bytes();
    end.session.renew_key().map_err(|error| error.to_string())?;
    let actual = end.session.pending_transmit_bytes() - before;
    check!(actual >= SEGMENT_OVERHEAD, actual)
}

/// Equal frames produce different ciphertext.
fn check_equal_frames(draw: &mut Draw, ends: &mut [End; 2]) -> Checked {
    let frame = noise(draw, 64);
    let mut seen: Option<Bytes> = None;
    for _ in 0..3 {
        ends[0].session.send_frame(&frame).map_err(|error| error.to_string())?;
        let bytes = ends[0].session.poll_transmit().unwrap_or_default();
        let alike = |seen: &Bytes| seen.iter().zip(&bytes).filter(|(one, other)| one == other).count() > seen.len() / 2;
        check!(!seen.as_ref().is_some_and(alike))?;
        ends[1].session.handle_bytes(&bytes).map_err(|error| error.to_string())?;
        let arrived = ends[1].session.poll_event();
        check!(matches!(&arrived, Some(SessionEvent::Frame(read)) if **read == frame[..]), arrived)?;
        seen = Some(bytes);
    }
    Ok(())
}

/// Handshakes with an independent Noise implementation, to catch mistakes that both of our ends would share.
fn check_interop(draw: &mut Draw) -> Result<(), Box<dyn std::error::Error>> {
    let cluster = cluster_key(0);
    let name = "knot";
    let mut ours = end(draw, Role::Responder, cluster.clone().into(), name);
    let secret = draw.bytes();
    let mut message = [0; 512];
    let mut psk = blake3::Hasher::new_derive_key("knot 2026-11-22 session psk v2");
    psk.update(cluster_text(0).as_bytes()).update(name.as_bytes());
    let head = [&[SESSION_VERSION], &cluster.id().0[..]].concat();
    let mut theirs = snow::Builder::new("Noise_XXpsk0_25519_ChaChaPoly_BLAKE2s".parse()?)
        .local_private_key(&secret)?
        .psk(0, psk.finalize().as_bytes())?
        .prologue(&[&head, name.as_bytes()].concat())?
        .build_initiator()?;

    let written = theirs.write_message(&[], &mut message)?;
    ours.session.handle_bytes(&[&head, &message[..written]].concat())?;
    let answer = ours.session.poll_transmit().ok_or("no answer")?;
    let read = theirs.read_message(answer.get(2..).ok_or("a short answer")?, &mut message)?;
    let introduction = message[..read].to_vec();
    check!(theirs.get_remote_static() == Some(&ours.identity.public[..]))?;

    let written = theirs.write_message(&introduction, &mut message)?;
    let length = u16::try_from(written)?.to_le_bytes();
    ours.session.handle_bytes(&[&length, &message[..written]].concat())?;
    let expected = PeerIdentity { public: NodeKey::from_bytes(secret).public(), ..ours.identity };
    let met = ours.session.poll_event();
    Ok(check!(met == Some(SessionEvent::Established(expected)), met)?)
}

/// Moves the other end's output into the pipe of end `to`.
fn flush(ends: &mut [End; 2], to: usize) -> Checked {
    let from = 1 - to;
    let pending = ends[from].session.pending_transmit_bytes();
    let bytes = ends[from].session.poll_transmit().unwrap_or_default();
    check!(bytes.len().abs_diff(pending) <= SEGMENT_OVERHEAD, pending, bytes.len())?;
    check!(ends[from].session.pending_transmit_bytes() == 0)?;
    ends[to].pipe.extend_from_slice(&bytes);
    Ok(())
}

/// A frame of repeated or of random bytes. Most lengths lie at a threshold, and the three longest are rare.
fn frame(draw: &mut Draw) -> Bytes {
    let lengths = [0, 1, 20, 511, 512, 600, 5_000, SEGMENT_BYTES - FRAME_OVERHEAD, SEGMENT_BYTES, FRAME_BYTES_MAX];
    let choices = if draw.chance(60) { lengths.len() } else { lengths.len() - 3 };
    let length = lengths[draw.index(choices)];
    if draw.chance(500) { vec![b'a'; length].into() } else { noise(draw, length).into() }
}

/// Sends a random frame, and checks its size on the wire and that its plaintext does not show there.
fn send(draw: &mut Draw, ends: &mut [End; 2], from: usize) -> Checked {
    let to = 1 - from;
    flush(ends, to)?;
    let frame = frame(draw);
    let before = ends[to].pipe.len();
    let compresses =
        ends[from].compression && frame.len() >= COMPRESSED_FROM_BYTES && frame.iter().all(|byte| *byte == b'a');
    let long = ends[from].session.send_frame(&vec![0; FRAME_BYTES_MAX + 1]);
    check!(matches!(long, Err(SendError::FrameTooLong { .. })))?;
    ends[from].session.send_frame(&frame).map_err(|error| error.to_string())?;
    flush(ends, to)?;

    let bytes = ends[to].pipe.len() - before;
    let content = frame.len() + FRAME_OVERHEAD;
    let whole = content + content.div_ceil(SEGMENT_BYTES) * SEGMENT_OVERHEAD;
    let expected = if compresses { 1..=frame.len() / 4 + 200 } else { whole..=whole };
    check!(expected.contains(&bytes), frame.len(), bytes, expected)?;
    let sent = ends[to].pipe.get(before..).unwrap_or_default();
    check!(!leaks(sent, &frame))?;
    ends[to].expected.push_back(frame);
    Ok(())
}

/// Delivers a random part of the pipe to end `to`, and checks the frames that arrive.
fn carry(draw: &mut Draw, ends: &mut [End; 2], to: usize) -> Checked {
    let end = &mut ends[to];
    let length_max = if draw.chance(300) { 30 } else { 100_000 };
    let length = (1 + draw.index(length_max)).min(end.pipe.len());
    let bytes = end.pipe.split_to(length);
    end.session.handle_bytes(&bytes).map_err(|error| error.to_string())?;

    // The sender writes whole segments, so the rest of an unfinished one must be in the pipe.
    if end.session.unfinished_segment().is_some() {
        check!(!end.pipe.is_empty())?;
    }
    while let Some(event) = end.session.poll_event() {
        let expected = end.expected.pop_front().map(SessionEvent::Frame);
        check!(Some(&event) == expected.as_ref())?;
        end.frames_arrived += 1;
    }

    // A frame arrives only when a segment ends, so the next unfinished segment must have a higher number.
    let Some(number) = end.session.unfinished_segment() else { return Ok(()) };
    if let Some(last) = end.last_unfinished
        && last.frames_arrived != end.frames_arrived
    {
        check!(number > last.number, number)?;
    }
    end.last_unfinished = Some(UnfinishedSegment { number, frames_arrived: end.frames_arrived });
    Ok(())
}

/// After tampering, earlier frames stand, no later frame arrives, and the session goes silent.
fn tamper(draw: &mut Draw, mut ends: [End; 2]) -> Checked {
    for _ in 0..4 {
        send(draw, &mut ends, 0)?;
    }
    let mut bytes = ends[1].pipe.split().to_vec();
    corrupt_one_byte(draw, &mut bytes);
    // Enough to complete any claimed segment length.
    bytes.extend_from_slice(&noise(draw, 70_000));

    let handled = ends[1].session.handle_bytes(&bytes);
    let blamed = matches!(handled, Err(SessionError::PeerMisbehaved(_)));
    check!(blamed, handled)?;
    while let Some(event) = ends[1].session.poll_event() {
        let expected = ends[1].expected.pop_front().map(SessionEvent::Frame);
        check!(Some(&event) == expected.as_ref())?;
    }

    let session = &mut ends[1].session;
    let silent = session.poll_transmit().is_none() && session.pending_transmit_bytes() == 0;
    check!(silent && !session.is_established() && session.key().is_none())?;
    check!(session.handle_bytes(&[1]) == Err(SessionError::Failed))?;
    check!(session.send_frame(b"more") == Err(SendError::NotEstablished))
}

/// Changes, deletes or inserts one byte.
fn corrupt_one_byte(draw: &mut Draw, bytes: &mut Vec<u8>) {
    let at = draw.index(bytes.len());
    match draw.index(3) {
        0 => bytes[at] ^= 1 << draw.index(8),
        1 => _ = bytes.remove(at),
        _ => bytes.insert(at, 7),
    }
}

/// Excessive lengths are rejected before the payload arrives.
fn check_lengths(draw: &mut Draw) -> Checked {
    let mut caller = end(draw, Role::Initiator, cluster_key(0).into(), "knot");
    let answer = caller.session.handle_bytes(&(HANDSHAKE_BYTES_MAX + 1).to_le_bytes());
    let is_expected = matches!(answer, Err(SessionError::PeerMisbehaved(PeerMisbehaved::IdentityTooLong { .. })));
    check!(is_expected, answer)?;

    // A frame's length includes the byte of its codec.
    let length_max = u32::try_from(FRAME_BYTES_MAX + 1).unwrap_or(0);
    for (length, fits) in [(length_max, true), (length_max + 1, false), (u32::MAX, false)] {
        let mut decoder = FrameDecoder::default();
        decoder.handle_bytes(Bytes::copy_from_slice(&length.to_le_bytes()));
        let read = decoder.poll_frame();
        let is_expected =
            if fits { read == Ok(None) } else { matches!(read, Err(PeerMisbehaved::FrameTooLong { .. })) };
        check!(is_expected, length, read)?;
    }

    // This frame claims to expand beyond the limit. Its 9 bytes are: codec (1) | decompressed length (4) | data (4).
    let compressed = [9, 0, 0, 0, CODEC_LZ4];
    let decompressed = length_max + 1;
    let mut decoder = FrameDecoder::default();
    decoder.handle_bytes([&compressed[..], &decompressed.to_le_bytes(), &[0; 4]].concat().into());
    let read = decoder.poll_frame();
    let is_expected = matches!(read, Err(PeerMisbehaved::FrameTooLong { .. }));
    check!(is_expected, decompressed, read)
}

/// A full sender refuses frames, and a full receiver refuses bytes. Neither loses a frame that it has accepted.
fn check_buffer_limits(draw: &mut Draw) -> Checked {
    let mut ends = handshake(draw)?;
    let frame = noise(draw, FRAME_BYTES_MAX / 2);

    // Fill the sender.
    let mut taken = 0;
    while ends[0].session.send_frame(&frame).is_ok() {
        taken += 1;
        check!(taken < 100)?;
    }
    check!(ends[0].session.send_frame(b"") == Err(SendError::Full))?;
    let pending_bytes = ends[0].session.pending_transmit_bytes();
    let least = TRANSMIT_BYTES_MAX - 2 * FRAME_BYTES_MAX;
    check!(pending_bytes <= TRANSMIT_BYTES_MAX && pending_bytes > least, pending_bytes)?;

    // Empty the sender, and then offer it one more frame.
    let mut read = deliver_to_slow_reader(&mut ends)?;
    if ends[0].session.send_frame(&frame).is_ok() {
        taken += 1;
    }
    read += deliver_to_slow_reader(&mut ends)?;

    read += read_frames(&mut ends[1]);
    check!(read == taken, taken, read)
}

/// Delivers all output of end 0 to end 1, which reads only when it is full. Returns how many frames it has read.
fn deliver_to_slow_reader(ends: &mut [End; 2]) -> Result<usize, String> {
    let mut read = 0;
    loop {
        flush(ends, 1)?;
        deliver_until_full(&mut ends[1])?;
        if ends[1].pipe.is_empty() {
            return Ok(read);
        }
        read += read_frames(&mut ends[1]);
    }
}

/// Delivers bytes until the pipe is empty or the session refuses them, which it must do near `UNREAD_BYTES_MAX`.
fn deliver_until_full(end: &mut End) -> Checked {
    let mut unread = 0;
    while !end.pipe.is_empty() {
        let length = end.pipe.len().min(60_000);
        match end.session.handle_bytes(&end.pipe[..length]) {
            Ok(()) => end.pipe.advance(length),
            Err(SessionError::Unread) => return check!(unread >= UNREAD_BYTES_MAX - FRAME_BYTES_MAX, unread),
            Err(error) => return Err(error.to_string()),
        }
        unread += length;
        check!(unread <= UNREAD_BYTES_MAX + 2 * FRAME_BYTES_MAX)?;
    }
    Ok(())
}

/// Takes all frames that have arrived, and counts them.
fn read_frames(end: &mut End) -> usize {
    std::iter::from_fn(|| end.session.poll_event()).count()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{Draw, corrupt_one_byte};

    #[test]
    fn corruption_keeps_the_rest_of_the_stream() {
        let mut draw = Draw::new(0, "corruption");
        let mut lengths = BTreeSet::new();
        for _ in 0..100 {
            let mut bytes = vec![0; 50];
            corrupt_one_byte(&mut draw, &mut bytes);
            lengths.insert(bytes.len());
        }
        assert_eq!(lengths, BTreeSet::from([49, 50, 51]));
    }
}

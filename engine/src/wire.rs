//! Peer messages.
//!
//! A frame is `kind (1 byte) | body (postcard)`. Unknown kinds are skipped for forward compatibility. No type is
//! recursive or zero-sized, so decoded size is linear in input size.
//!
//! Repair sorts documents by a keyed hash of their id. A range is all documents whose hashes share a prefix, and each
//! next byte selects one of its 256 subranges. The sum of a range adds up the hashes of its names and heads, so equal
//! sums mean equal data.
//!
//! | Request | Answer | Purpose |
//! |---|---|---|
//! | `Push`, `Relay` | `Held`, if asked for | deliver new changes |
//! | `Roots` | | detect a difference |
//! | `Compare` | `Differences` | locate it |
//! | `Want` | `Window` | fetch the missing changes |

pub(crate) mod counts;
pub(crate) mod hint;
pub(crate) mod history;
pub(crate) mod report;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::counts::{Counts, WriteNumber};
use self::hint::Hint;
use self::history::HistoryMessage;
use self::report::ScopeReport;
use crate::circuit::{CircuitId, Step};
use crate::documents::{DocumentId, Scope, ZONE_BYTES_MAX};
use crate::identity::{ChangeHash, ClusterId, Span};
use crate::membership;
use crate::replication::Sum;

/// The newest version of these messages that this release supports. The handshake announces it.
pub const WIRE_VERSION: u16 = 3;
/// The limit of one encoded frame, before compression.
pub const FRAME_BYTES_MAX: usize = 1 << 20;
/// The length of a hashed name.
pub const PREFIX_BYTES_MAX: usize = 16;

/// Changes of one document, in causal order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentChanges {
    /// The document to which all of the changes belong.
    pub document: DocumentId,
    /// Uncompressed Automerge change chunks.
    pub changes: Vec<Bytes>,
}

/// A scope's fingerprint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// A scope that the sender holds.
    pub scope: Scope,
    /// The sum of the fingerprints of its documents.
    pub sum: Sum,
}

/// A document with the heads that the sender holds of it.
pub type DocumentHeads = (DocumentId, Vec<ChangeHash>);

/// The approximate size of a document's name and heads, encoded or in memory.
pub(crate) fn heads_bytes((id, heads): &DocumentHeads) -> usize {
    name_bytes(id) + heads.len() * size_of::<ChangeHash>()
}

pub(crate) fn count_changes(documents: &[DocumentChanges]) -> usize {
    documents.iter().map(|document| document.changes.len()).sum()
}

pub(crate) fn changes_bytes(DocumentChanges { document, changes }: &DocumentChanges) -> usize {
    name_bytes(document) + changes.iter().map(|change| size_of::<Bytes>() + change.len()).sum::<usize>()
}

/// The approximate size of a document's name. Every scope counts at least as much as the longest valid zone name.
pub(crate) fn name_bytes(id: &DocumentId) -> usize {
    let zone = match id.scope() {
        Scope::Global => 0,
        Scope::Zone(zone) => zone.len(),
    };
    zone.max(ZONE_BYTES_MAX) + id.collection().len() + id.key().len()
}

/// A repair request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wanted {
    /// All documents whose hashed names begin with `prefix`.
    Range {
        /// The scope to fetch from.
        scope: Scope,
        /// At most [`PREFIX_BYTES_MAX`] bytes.
        prefix: Vec<u8>,
        /// The previous window's `next`.
        after: Option<Bytes>,
    },
    /// The changes beyond the requester's heads.
    Documents {
        /// Each with the requester's heads; at most 1,024.
        documents: Vec<DocumentHeads>,
        /// The previous window's `next`.
        after: Option<Bytes>,
    },
}

/// The responder's view of one key range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Differences {
    /// The responder's documents in those differing subranges that are small enough to list.
    pub documents: Vec<DocumentHeads>,
    /// Subranges to compare next.
    pub deeper: Vec<u8>,
    /// Subranges that the requester lacks entirely.
    pub whole: Vec<u8>,
}

/// A message inside a session.
#[derive(Clone, Debug, PartialEq)]
pub enum Frame {
    /// Probes also carry roots.
    Membership(membership::Message, Vec<Root>),
    /// New changes, durable at the sender; `ack` asks for [`Frame::Held`].
    Push {
        /// The sender's number for this push, which [`Frame::Held`] repeats.
        seq: u64,
        /// Whether the sender waits for an acknowledgement.
        ack: bool,
        /// Grouped by document.
        changes: Vec<DocumentChanges>,
    },
    /// A push that the receiver forwards.
    Relay {
        /// The sender's number for this push, which [`Frame::Held`] repeats.
        seq: u64,
        /// Whether the sender waits for an acknowledgement.
        ack: bool,
        /// The recipients, within the receiver's zone.
        span: Span,
        /// Grouped by document.
        changes: Vec<DocumentChanges>,
    },
    /// Acknowledges that a whole push is durable.
    Held {
        /// The number of the push that is acknowledged.
        seq: u64,
    },
    /// Announces the sender's roots, so that the receiver can detect a difference.
    Roots(Vec<Root>),
    /// Requests the differences under `prefix`.
    Compare {
        /// The requester's number, which the answer repeats.
        request: u32,
        /// The scope to compare.
        scope: Scope,
        /// At most [`PREFIX_BYTES_MAX`] bytes.
        prefix: Vec<u8>,
        /// One for each of the 256 subranges.
        sums: Vec<Sum>,
    },
    /// Answers [`Frame::Compare`].
    Differences {
        /// The number from the [`Frame::Compare`].
        request: u32,
        /// What differs under its prefix.
        differences: Differences,
    },
    /// Requests changes, one window at a time.
    Want {
        /// The requester's number, which the answer repeats.
        request: u32,
        /// Which changes to send.
        wanted: Wanted,
    },
    /// Answers [`Frame::Want`].
    Window {
        /// The number from the [`Frame::Want`].
        request: u32,
        /// Grouped by document.
        changes: Vec<DocumentChanges>,
        /// The cursor, if more follows.
        next: Option<Bytes>,
    },
    /// Hands a cluster's identity to an empty server.
    Adopt {
        /// The id that the receiver adopts.
        cluster: ClusterId,
        /// The key for hashed names and sums.
        secret: [u8; 32],
    },
    /// The receiver is evicted.
    Evicted,
    /// One step of a session that passes through a relay.
    Circuit {
        /// Identifies the circuit on this session.
        circuit: CircuitId,
        /// What happens on it.
        step: Step,
    },
}

/// Any frame that this release knows. Only [`Frame`] is public, and it cannot gain variants.
#[derive(Debug)]
pub(crate) enum Incoming {
    /// A push or relay may come with the number of its first change.
    Frame(Frame, Option<WriteNumber>),
    History(Scope, HistoryMessage),
    Hint(Scope, Hint),
    Report(Scope, ScopeReport),
    Counts(Counts),
}

impl Incoming {
    /// Returns none for an unknown kind.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Option<Self>, BadFrame> {
        let incoming = if let Some(decoded) = HistoryMessage::decode(bytes) {
            decoded.map(|(scope, message)| Self::History(scope, message))?
        } else if let Some(decoded) = Hint::decode(bytes) {
            decoded.map(|(scope, hint)| Self::Hint(scope, hint))?
        } else if let Some(decoded) = ScopeReport::decode(bytes) {
            decoded.map(|(scope, report)| Self::Report(scope, report))?
        } else if let Some(decoded) = Counts::decode(bytes) {
            Self::Counts(decoded?)
        } else {
            return Ok(Frame::decode_with_number(bytes)?.map(|(frame, first)| Self::Frame(frame, first)));
        };
        Ok(Some(incoming))
    }

    /// The metrics label.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Frame(frame, _) => frame.kind(),
            Self::History(..) | Self::Report(..) => HistoryMessage::NAME,
            Self::Hint(..) => Hint::NAME,
            Self::Counts(_) => Counts::NAME,
        }
    }
}

/// A message of a known kind is malformed or exceeds a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("frame does not decode")]
pub struct BadFrame;

const MEMBERSHIP: u8 = 1;
const PUSH: u8 = 2;
const HELD: u8 = 3;
const ROOTS: u8 = 4;
const COMPARE: u8 = 5;
const DIFFERENCES: u8 = 6;
const WANT: u8 = 7;
const WINDOW: u8 = 8;
const ADOPT: u8 = 9;
const RELAY: u8 = 10;
const EVICTED: u8 = 11;
const CIRCUIT: u8 = 12;

impl Frame {
    /// The metrics label.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Membership(..) => "membership",
            Self::Push { .. } => "push",
            Self::Relay { .. } => "relay",
            Self::Held { .. } => "held",
            Self::Roots(_) => "roots",
            Self::Compare { .. } => "compare",
            Self::Differences { .. } => "differences",
            Self::Want { .. } => "want",
            Self::Window { .. } => "window",
            Self::Adopt { .. } => "adopt",
            Self::Evicted => "evicted",
            Self::Circuit { .. } => "circuit",
        }
    }

    /// Whether an encoded frame is a push that asks for no acknowledgement, which includes such a [`Frame::Relay`]. A
    /// driver may delay these.
    #[must_use]
    pub fn is_push_without_ack(bytes: &[u8]) -> bool {
        matches!(postcard::take_from_bytes::<(u8, u64, bool)>(bytes), Ok(((PUSH | RELAY, _, false), _)))
    }

    /// The inverse of [`Frame::decode`]. It does not enforce [`FRAME_BYTES_MAX`].
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Membership(message, roots) => encode_frame(MEMBERSHIP, &(message, roots)),
            Self::Push { seq, ack, changes } => encode_frame(PUSH, &(seq, ack, changes)),
            Self::Relay { seq, ack, span, changes } => encode_frame(RELAY, &(seq, ack, span, changes)),
            Self::Held { seq } => encode_frame(HELD, seq),
            Self::Roots(roots) => encode_frame(ROOTS, roots),
            Self::Compare { request, scope, prefix, sums } => encode_frame(COMPARE, &(request, scope, prefix, sums)),
            Self::Differences { request, differences } => encode_frame(DIFFERENCES, &(request, differences)),
            Self::Want { request, wanted } => encode_frame(WANT, &(request, wanted)),
            Self::Window { request, changes, next } => encode_frame(WINDOW, &(request, changes, next)),
            Self::Adopt { cluster, secret } => encode_frame(ADOPT, &(cluster, secret)),
            Self::Evicted => encode_frame(EVICTED, &()),
            Self::Circuit { circuit, step } => encode_frame(CIRCUIT, &(circuit, step)),
        }
    }

    /// Appends the number of its first change to an encoded push or relay, as wire version 3 allows.
    pub(crate) fn with_number(encoded: &[u8], first: WriteNumber) -> Bytes {
        let mut bytes = Vec::with_capacity(encoded.len() + size_of::<WriteNumber>());
        bytes.extend_from_slice(encoded);
        append_encoded(bytes, &first).into()
    }

    /// Returns none for an unknown kind.
    ///
    /// # Errors
    /// If the body is malformed or exceeds a limit.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, BadFrame> {
        Ok(Self::decode_with_number(bytes)?.map(|(frame, _)| frame))
    }

    /// Like [`Frame::decode`]. A push or relay may come with the number of its first change.
    fn decode_with_number(bytes: &[u8]) -> Result<Option<(Self, Option<WriteNumber>)>, BadFrame> {
        let (&kind, rest) = bytes.split_first().ok_or(BadFrame)?;
        let mut first = None;
        let frame = match kind {
            MEMBERSHIP => {
                let (message, roots) = decode_body(rest)?;
                Self::Membership(message, roots)
            }
            PUSH => {
                let (seq, ack, changes) = decode_push(rest, &mut first)?;
                Self::Push { seq, ack, changes }
            }
            RELAY => {
                let (seq, ack, span, changes) = decode_push(rest, &mut first)?;
                Self::Relay { seq, ack, span, changes }
            }
            HELD => Self::Held { seq: decode_body(rest)? },
            ROOTS => Self::Roots(decode_body(rest)?),
            COMPARE => {
                let (request, scope, prefix, sums) = decode_body(rest)?;
                Self::Compare { request, scope, prefix, sums }
            }
            DIFFERENCES => {
                let (request, differences) = decode_body(rest)?;
                Self::Differences { request, differences }
            }
            WANT => {
                let (request, wanted) = decode_body(rest)?;
                Self::Want { request, wanted }
            }
            WINDOW => {
                let (request, changes, next) = decode_body(rest)?;
                Self::Window { request, changes, next }
            }
            ADOPT => {
                let (cluster, secret) = decode_body(rest)?;
                Self::Adopt { cluster, secret }
            }
            EVICTED => {
                let () = decode_body(rest)?;
                Self::Evicted
            }
            CIRCUIT => {
                let (circuit, step) = decode_body(rest)?;
                Self::Circuit { circuit, step }
            }
            _ => return Ok(None),
        };

        let is_valid = frame.is_valid() && first.is_none_or(|first| first.is_valid());
        if is_valid { Ok(Some((frame, first))) } else { Err(BadFrame) }
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Membership(message, _) => message.is_valid(),
            Self::Compare { prefix, sums, .. } => {
                prefix.len() < PREFIX_BYTES_MAX && sums.len() == crate::replication::FANOUT
            }
            Self::Want { wanted: Wanted::Range { prefix, after, .. }, .. } => {
                prefix.len() <= PREFIX_BYTES_MAX
                    && after.as_ref().is_none_or(|after| after.len() <= RANGE_CURSOR_BYTES_MAX)
            }
            Self::Want { wanted: Wanted::Documents { documents, after }, .. } => {
                documents.len() <= WANTED_DOCUMENTS_MAX
                    && after.as_ref().is_none_or(|after| after.len() <= DOCUMENT_CURSOR_BYTES_MAX)
            }
            Self::Push { changes, .. } | Self::Relay { changes, .. } | Self::Window { changes, .. } => {
                changes.iter().all(DocumentChanges::is_valid)
            }
            Self::Circuit { step, .. } => step.is_valid(),
            Self::Held { .. } | Self::Roots(_) | Self::Differences { .. } | Self::Adopt { .. } | Self::Evicted => true,
        }
    }
}

/// The limit of one [`Wanted::Documents`]. This version requests at most half as many.
const WANTED_DOCUMENTS_MAX: usize = 1_024;
/// No valid change is shorter than this.
pub(crate) const CHANGE_BYTES_MIN: usize = 16;

impl DocumentChanges {
    fn is_valid(&self) -> bool {
        !self.changes.is_empty() && self.changes.iter().all(|chunk| chunk.len() >= CHANGE_BYTES_MIN)
    }
}

/// The limit of the cursor in [`Wanted::Range`].
const RANGE_CURSOR_BYTES_MAX: usize = 64;

/// The limit of the cursor in [`Wanted::Documents`].
const DOCUMENT_CURSOR_BYTES_MAX: usize = 512;

/// A datagram's content.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Packet {
    /// Datagrams carry only membership messages.
    pub message: membership::Message,
    /// Only with probes and their replies.
    pub roots: Vec<Root>,
}

impl Packet {
    /// The plaintext to seal, which [`Packet::decode`] reads.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_frame(MEMBERSHIP, self)
    }

    /// Returns none for an unknown kind.
    ///
    /// # Errors
    /// If the body is malformed or exceeds a limit.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, BadFrame> {
        let (&kind, rest) = bytes.split_first().ok_or(BadFrame)?;
        if kind != MEMBERSHIP {
            return Ok(None);
        }
        let packet: Self = decode_body(rest)?;
        if packet.message.is_valid() { Ok(Some(packet)) } else { Err(BadFrame) }
    }
}

const INITIAL_CAPACITY_BYTES: usize = 128;

fn encode_frame<T: Serialize>(kind: u8, content: &T) -> Bytes {
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY_BYTES);
    bytes.push(kind);
    append_encoded(bytes, content).into()
}

/// Appends a value in postcard.
pub(crate) fn append_encoded(mut bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, &mut bytes).expect("the types have no maps of unknown length");
    bytes
}

/// Decodes a body, and rejects trailing bytes.
fn decode_body<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, BadFrame> {
    match postcard::take_from_bytes(bytes) {
        Ok((content, [])) => Ok(content),
        Ok(_) | Err(_) => Err(BadFrame),
    }
}

/// Decodes a body of wire version 3, and ignores the fields that a later version has appended.
fn decode_growing_body<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, BadFrame> {
    postcard::from_bytes(bytes).map_err(|_| BadFrame)
}

/// Decodes the body of a push or relay, and the number that may follow it.
fn decode_push<'a, T: Deserialize<'a>>(bytes: &'a [u8], first: &mut Option<WriteNumber>) -> Result<T, BadFrame> {
    let (body, rest) = postcard::take_from_bytes(bytes).map_err(|_| BadFrame)?;
    if !rest.is_empty() {
        *first = Some(decode_body(rest)?);
    }
    Ok(body)
}

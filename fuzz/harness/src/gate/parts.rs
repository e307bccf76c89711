//! Decodes and re-encodes a change without validating it.
//!
//! Layout: `magic 4 | checksum 4 | 1 | length | deps | actor | seq | start_op | time | message | other actors | columns
//! | extra`. See <https://automerge.org/automerge-binary-format-spec/>.

use bytes::Bytes;
use sha2::{Digest, Sha256};

const MAGIC: [u8; 4] = [0x85, 0x6f, 0x4a, 0x83];
const CHUNK_CHANGE: u8 = 1;
pub const HASH_BYTES: usize = 32;
const HEAD_BYTES: usize = 9;

/// The fields of a change, and two options for encoding it wrongly.
#[derive(Clone, Debug)]
pub struct Parts {
    pub deps: Vec<[u8; HASH_BYTES]>,
    pub actor: Vec<u8>,
    pub seq: u64,
    pub start_op: u64,
    pub time: i64,
    pub message: Vec<u8>,
    pub actors: Vec<Vec<u8>>,
    /// The id and the data of each column.
    pub columns: Vec<(u64, Vec<u8>)>,
    pub extra: Vec<u8>,
    /// Whether to sort and deduplicate `deps`.
    pub ordered: bool,
    /// XORed into the checksum.
    pub checksum_flip: u8,
}

impl Parts {
    pub fn read(change: &[u8]) -> Option<Self> {
        let mut reader = Reader(change.get(HEAD_BYTES..)?);
        let _body_length = reader.unsigned()?;

        let count = reader.count()?;
        let deps = (0..count).map(|_| reader.take(HASH_BYTES)?.first_chunk().copied()).collect::<Option<_>>()?;
        let actor = reader.prefixed()?;
        let seq = reader.unsigned()?;
        let start_op = reader.unsigned()?;
        let time = reader.signed()?;
        let message = reader.prefixed()?;
        let count = reader.count()?;
        let actors = (0..count).map(|_| reader.prefixed()).collect::<Option<_>>()?;
        let columns = reader.columns()?;
        let extra = reader.0.to_vec();

        Some(Self {
            deps,
            actor,
            seq,
            start_op,
            time,
            message,
            actors,
            columns,
            extra,
            ordered: true,
            checksum_flip: 0,
        })
    }

    /// Encodes the change with a fresh length and checksum.
    pub fn chunk(mut self) -> Bytes {
        if self.ordered {
            self.deps.sort_unstable();
            self.deps.dedup();
        }
        let body = self.encode_body();

        let mut chunk = [&MAGIC[..], &[0; 4], &[CHUNK_CHANGE]].concat();
        unsigned(&mut chunk, body.len() as u64);
        chunk.extend(body);
        let [a, b, c, d, ..] = hash(&chunk);
        chunk[4..8].copy_from_slice(&[a ^ self.checksum_flip, b, c, d]);
        chunk.into()
    }

    /// Encodes everything that follows the length.
    fn encode_body(&self) -> Vec<u8> {
        let mut body = Vec::new();
        unsigned(&mut body, self.deps.len() as u64);
        body.extend(self.deps.as_flattened());
        prefixed(&mut body, &self.actor);
        unsigned(&mut body, self.seq);
        unsigned(&mut body, self.start_op);
        signed(&mut body, self.time);
        prefixed(&mut body, &self.message);
        unsigned(&mut body, self.actors.len() as u64);
        for actor in &self.actors {
            prefixed(&mut body, actor);
        }

        unsigned(&mut body, self.columns.len() as u64);
        for (column, data) in &self.columns {
            unsigned(&mut body, *column);
            unsigned(&mut body, data.len() as u64);
        }
        for (_, data) in &self.columns {
            body.extend(data);
        }
        body.extend(&self.extra);
        body
    }
}

/// The change hash. Its first four bytes are the checksum.
pub fn hash(chunk: &[u8]) -> [u8; HASH_BYTES] {
    Sha256::digest(&chunk[8..]).into()
}

fn prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    unsigned(out, bytes.len() as u64);
    out.extend(bytes);
}

/// Writes an unsigned LEB128.
pub fn unsigned(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

/// Writes a signed LEB128.
pub fn signed(out: &mut Vec<u8>, mut value: i64) {
    loop {
        let byte = value.to_le_bytes()[0] & 0x7f;
        value >>= 7;
        if (value == 0 && byte & 0x40 == 0) || (value == -1 && byte & 0x40 != 0) {
            out.push(byte);
            return;
        }
        out.push(byte | 0x80);
    }
}

/// The bytes that remain to be decoded.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn unsigned(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.take(1)?[0];
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn signed(&mut self) -> Option<i64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.take(1)?[0];
            value |= i64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                let negative = byte & 0x40 != 0 && shift < 57;
                return Some(if negative { value | (-1 << (shift + 7)) } else { value });
            }
        }
        None
    }

    /// Reads the id and length of every column, and then the data of each.
    fn columns(&mut self) -> Option<Vec<(u64, Vec<u8>)>> {
        let mut lengths = Vec::new();
        for _ in 0..self.count()? {
            lengths.push((self.unsigned()?, self.count()?));
        }

        let mut columns = Vec::new();
        for (column, len) in lengths {
            columns.push((column, self.take(len)?.to_vec()));
        }
        Some(columns)
    }

    fn count(&mut self) -> Option<usize> {
        usize::try_from(self.unsigned()?).ok()
    }

    fn prefixed(&mut self) -> Option<Vec<u8>> {
        let len = self.count()?;
        self.take(len).map(<[u8]>::to_vec)
    }
}

//! etcd's own protocol: the calls `Put`, `Range` and `Txn` of its gRPC service `KV`.
//!
//! The messages need so few fields that this module encodes them itself, which spares the build a Protobuf compiler.
//! The field numbers are those of etcd's `rpc.proto` and `kv.proto`.

use std::io::{self, BufRead, Write};
use std::net::SocketAddr;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, Request};
use tokio::net::TcpStream;

use crate::documents::{Collection, Document, Tally};
use crate::etcd::batches;
use crate::http::{BUFFER_BYTES_MAX, TIMEOUT};

/// Large enough that flow control never delays a response.
const WINDOW_BYTES: u32 = 16 << 20;
/// The prefix of each message holds a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
const UNCOMPRESSED: u8 = 0;
const VARINT_BYTES_MAX: usize = 10;
/// The status of a member that is starting, or has no leader.
const UNAVAILABLE: &str = "14";

// Protobuf's wire types.
const VARINT: u8 = 0;
const LENGTH_DELIMITED: u8 = 2;

// The fields of `PutRequest`, `RangeRequest`, `RangeResponse`, `KeyValue`, `TxnRequest` and `RequestOp`.
const KEY: u8 = 1;
const PUT_VALUE: u8 = 2;
const RANGE_END: u8 = 2;
const RANGE_SERIALIZABLE: u8 = 7;
const RANGE_PAIRS: u8 = 2;
const PAIR_VALUE: u8 = 5;
const PAIR_MOD_REVISION: u8 = 3;
const TXN_COMPARE: u8 = 1;
const TXN_SUCCESS: u8 = 2;
const TXN_FAILURE: u8 = 3;
const OPERATION_RANGE: u8 = 1;
const OPERATION_PUT: u8 = 2;

// The fields of `Compare`, `TxnResponse` and `ResponseOp`.
const COMPARE_TARGET: u8 = 2;
const COMPARE_KEY: u8 = 3;
const COMPARE_MOD_REVISION: u8 = 6;
const TXN_SUCCEEDED: u8 = 2;
const TXN_RESPONSES: u8 = 3;
const RESPONSE_RANGE: u8 = 1;
/// The value of [`COMPARE_TARGET`] that selects the revision of a key's last write.
const TARGET_MOD: u64 = 2;

/// One HTTP/2 connection. It closes when it is dropped.
#[derive(Debug)]
pub(crate) struct Channel {
    address: SocketAddr,
    sender: SendRequest<Bytes>,
}

/// A value, and the revision that wrote it.
#[derive(Debug)]
pub(crate) struct Versioned {
    pub(crate) value: Bytes,
    pub(crate) revision: u64,
}

/// The outcome of a compare-and-swap.
#[derive(Debug)]
pub(crate) enum Swap {
    Done,
    /// Nothing was written, because the key has this newer value.
    Outdated(Versioned),
}

/// The content of a Protobuf field.
enum Field<'a> {
    Integer(u64),
    Delimited(&'a [u8]),
}

impl Channel {
    pub(crate) async fn open(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;

        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (sender, connection) = builder.handshake(stream).await.map_err(broken)?;
        // If the connection fails, so does the next call.
        tokio::spawn(connection);
        Ok(Self { address, sender })
    }

    pub(crate) async fn put(&mut self, key: &str, value: &str) -> io::Result<()> {
        self.call("Put", &put_request(key, value)).await.map(drop)
    }

    pub(crate) async fn get(&mut self, key: &str) -> io::Result<Vec<u8>> {
        let response = self.call("Range", &range_request(key, "")).await?;
        let pair = single_field(&response, RANGE_PAIRS)?;
        Ok(single_field(pair, PAIR_VALUE)?.to_vec())
    }

    pub(crate) async fn get_versioned(&mut self, key: &str) -> io::Result<Versioned> {
        Versioned::from_range(&self.call("Range", &range_request(key, "")).await?)
    }

    /// Writes `value` if `revision` was the last to write `key`. Otherwise the same transaction reads the key.
    pub(crate) async fn compare_and_swap(&mut self, key: &str, revision: u64, value: &[u8]) -> io::Result<Swap> {
        let response = self.call("Txn", &swap_request(key, revision, value)).await?;
        if integer_field(&response, TXN_SUCCEEDED)? != 0 {
            return Ok(Swap::Done);
        }

        let range = single_field(single_field(&response, TXN_RESPONSES)?, RESPONSE_RANGE)?;
        Versioned::from_range(&response.slice_ref(range)).map(Swap::Outdated)
    }

    /// Writes the documents with these `numbers` in one transaction.
    pub(crate) async fn put_all(&mut self, documents: &[Document]) -> io::Result<()> {
        let mut request = Vec::new();
        for document in documents {
            let mut operation = Vec::new();
            push_field(&mut operation, OPERATION_PUT, &put_request(&document.name(), document.json()));
            push_field(&mut request, TXN_SUCCESS, &operation);
        }
        self.call("Txn", &request).await.map(drop)
    }

    /// Reads the same ranges as [`crate::etcd::ranges`], and writes each response after its length.
    pub(crate) async fn ranges(
        &mut self,
        collection: Collection,
        documents: u64,
        out: &mut impl Write,
    ) -> io::Result<()> {
        for batch in batches(documents) {
            let first = collection.document(batch.start).name();
            let end = collection.document(batch.end).name();
            let response = self.call("Range", &range_request(&first, &end)).await?;
            out.write_all(&response.len().to_ne_bytes())?;
            out.write_all(&response)?;
        }
        Ok(())
    }

    /// Sends one message to `method`, and returns the message of the response.
    async fn call(&mut self, method: &str, message: &[u8]) -> io::Result<Bytes> {
        let request = Request::post(format!("http://{}/etcdserverpb.KV/{method}", self.address));
        let request = request.header("content-type", "application/grpc").header("te", "trailers");
        let request = request.body(()).map_err(io::Error::other)?;

        let length = u32::try_from(message.len()).map_err(io::Error::other)?;
        let body = [&[UNCOMPRESSED][..], &length.to_be_bytes(), message].concat();
        tokio::time::timeout(TIMEOUT, self.exchange(request, body)).await?
    }

    async fn exchange(&mut self, request: Request<()>, body: Vec<u8>) -> io::Result<Bytes> {
        std::future::poll_fn(|context| self.sender.poll_ready(context)).await.map_err(broken)?;
        let (response, mut outgoing) = self.sender.send_request(request, false).map_err(broken)?;
        outgoing.send_data(body.into(), true).map_err(broken)?;

        let (head, mut incoming) = response.await.map_err(broken)?.into_parts();
        let mut received = Vec::new();
        while let Some(chunk) = incoming.data().await.transpose().map_err(broken)? {
            incoming.flow_control().release_capacity(chunk.len()).map_err(broken)?;
            received.extend_from_slice(&chunk);
            if received.len() > BUFFER_BYTES_MAX {
                return Err(io::Error::other("oversized gRPC response"));
            }
        }

        // A call that fails at once has its status in the head.
        let trailers = incoming.trailers().await.map_err(broken)?;
        check_status(&trailers.unwrap_or(head.headers))?;
        if received.len() < PREFIX_BYTES {
            return Err(invalid());
        }
        Ok(Bytes::from(received).slice(PREFIX_BYTES..))
    }
}

impl Versioned {
    /// Decodes a `RangeResponse` with exactly one key.
    fn from_range(response: &Bytes) -> io::Result<Self> {
        let pair = single_field(response, RANGE_PAIRS)?;
        let value = response.slice_ref(single_field(pair, PAIR_VALUE)?);
        Ok(Self { value, revision: integer_field(pair, PAIR_MOD_REVISION)? })
    }
}

/// Checks what [`Channel::ranges`] has written.
pub(crate) fn check_ranges(mut input: impl BufRead, tally: &mut Tally) -> io::Result<()> {
    while !input.fill_buf()?.is_empty() {
        let mut length = [0; size_of::<usize>()];
        input.read_exact(&mut length)?;
        let mut response = vec![0; usize::from_ne_bytes(length)];
        input.read_exact(&mut response)?;

        for pair in fields(&response, RANGE_PAIRS)? {
            let name = String::from_utf8_lossy(single_field(pair, KEY)?);
            let (_collection, key) = name.split_once('/').unwrap_or_default();
            tally.add(key, &serde_json::from_slice(single_field(pair, PAIR_VALUE)?)?)?;
        }
    }
    Ok(())
}

fn swap_request(key: &str, revision: u64, value: &[u8]) -> Vec<u8> {
    // A comparison tests for equality by default.
    let mut compare = Vec::new();
    push_integer(&mut compare, COMPARE_TARGET, TARGET_MOD);
    push_field(&mut compare, COMPARE_KEY, key.as_bytes());
    push_integer(&mut compare, COMPARE_MOD_REVISION, revision);

    let mut put = Vec::new();
    push_field(&mut put, OPERATION_PUT, &put_request(key, value));
    let mut read = Vec::new();
    push_field(&mut read, OPERATION_RANGE, &range_request(key, ""));

    let mut request = Vec::new();
    push_field(&mut request, TXN_COMPARE, &compare);
    push_field(&mut request, TXN_SUCCESS, &put);
    push_field(&mut request, TXN_FAILURE, &read);
    request
}

fn put_request(key: &str, value: impl AsRef<[u8]>) -> Vec<u8> {
    let mut request = Vec::new();
    push_field(&mut request, KEY, key.as_bytes());
    push_field(&mut request, PUT_VALUE, value.as_ref());
    request
}

/// With an empty `end`, the range is the one key.
fn range_request(key: &str, end: &str) -> Vec<u8> {
    let mut request = vec![RANGE_SERIALIZABLE << 3 | VARINT, 1];
    push_field(&mut request, KEY, key.as_bytes());
    if !end.is_empty() {
        push_field(&mut request, RANGE_END, end.as_bytes());
    }
    request
}

/// Appends a length-delimited field. `number` must be below 16, so that the tag is one byte.
fn push_field(message: &mut Vec<u8>, number: u8, content: &[u8]) {
    message.push(number << 3 | LENGTH_DELIMITED);
    push_varint(message, content.len() as u64);
    message.extend_from_slice(content);
}

/// Appends an integer field. `number` must be below 16.
fn push_integer(message: &mut Vec<u8>, number: u8, value: u64) {
    message.push(number << 3 | VARINT);
    push_varint(message, value);
}

/// A varint has seven bits to a byte, lowest first. The high bit says that another byte follows.
fn push_varint(message: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        message.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    message.push(value.to_le_bytes()[0]);
}

/// The contents of all length-delimited fields with this `number`.
fn fields(message: &[u8], number: u8) -> io::Result<Vec<&[u8]>> {
    let content = |field| match field {
        Field::Delimited(content) => Ok(content),
        Field::Integer(_) => Err(invalid()),
    };
    find_fields(message, number)?.into_iter().map(content).collect()
}

/// The value of the integer field with this `number`. Protobuf omits a zero.
fn integer_field(message: &[u8], number: u8) -> io::Result<u64> {
    match find_fields(message, number)?.as_slice() {
        [] => Ok(0),
        [Field::Integer(value)] => Ok(*value),
        _ => Err(invalid()),
    }
}

fn find_fields(mut message: &[u8], number: u8) -> io::Result<Vec<Field<'_>>> {
    let mut found = Vec::new();
    while !message.is_empty() {
        let tag = take_varint(&mut message)?;
        let wire_type = tag.to_le_bytes()[0] & 7;
        let field_number = tag >> 3;

        // In both wire types a varint follows: the value itself, or the length of the content.
        let value = take_varint(&mut message)?;
        let field = match wire_type {
            VARINT => Field::Integer(value),
            LENGTH_DELIMITED => {
                let content = usize::try_from(value).ok().and_then(|length| message.split_off(..length));
                Field::Delimited(content.ok_or_else(invalid)?)
            }
            _ => return Err(invalid()),
        };
        if field_number == u64::from(number) {
            found.push(field);
        }
    }
    Ok(found)
}

/// The content of the field with this `number`, which must occur exactly once.
fn single_field(message: &[u8], number: u8) -> io::Result<&[u8]> {
    match fields(message, number)?.as_slice() {
        [content] => Ok(content),
        found => Err(io::Error::other(format!("a gRPC response has {} values in place of one", found.len()))),
    }
}

fn take_varint(message: &mut &[u8]) -> io::Result<u64> {
    let last = message.iter().take(VARINT_BYTES_MAX).position(|byte| *byte < 0x80);
    let bytes = last.and_then(|last| message.split_off(..=last)).ok_or_else(invalid)?;
    Ok(bytes.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}

fn check_status(headers: &HeaderMap) -> io::Result<()> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("none");
    let kind = match text("grpc-status") {
        "0" => return Ok(()),
        UNAVAILABLE => io::ErrorKind::ResourceBusy,
        _ => io::ErrorKind::Other,
    };
    Err(io::Error::new(kind, format!("gRPC status {}: {}", text("grpc-status"), text("grpc-message"))))
}

fn broken(error: h2::Error) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, error)
}

fn invalid() -> io::Error {
    io::Error::other("invalid gRPC response")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_encoded_as_protobuf() {
        assert_eq!(put_request("k", "{}"), b"\x0a\x01k\x12\x02{}");
        assert_eq!(range_request("a", "b"), b"\x38\x01\x0a\x01a\x12\x01b");
        assert_eq!(put_request("k", "x".repeat(300))[3..6], [0x12, 0xac, 0x02]);
    }

    #[test]
    fn a_field_is_found_among_others_but_not_in_a_truncated_message() {
        let pair = b"\x0a\x01k\x10\xac\x02\x2a\x02{}";
        assert_eq!(single_field(pair, PAIR_VALUE).unwrap(), b"{}");
        assert_eq!([2, 3].map(|number| integer_field(pair, number).unwrap()), [300, 0]);
        for length in 0..pair.len() {
            assert!(single_field(&pair[..length], PAIR_VALUE).is_err(), "{length}");
        }
    }

    #[test]
    fn a_call_without_a_status_has_failed() {
        assert!(check_status(&HeaderMap::new()).is_err());
    }
}

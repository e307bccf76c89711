//! How to start etcd, and its JSON gateway.
//!
//! A document is the value of the key `collection/key`. The gateway wants keys and values in base64. Every read is
//! serializable, which means that the member answers from its own copy, as knot does.

use std::io::{self, Write};
use std::ops::Range;
use std::process::Command;

use data_encoding::BASE64;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::documents::{Collection, DOCUMENTS_MAX, Document, Tally};
use crate::http::{Connection, Stream};
use crate::system::{Client, Member, Program, Startup, System};

/// Keys in one transaction or range.
const BATCH_DOCUMENTS: u64 = 1_000;
/// The default of 2 GiB would stop a large import. This reserves only address space.
const QUOTA_BYTES: u64 = 64 << 30;

#[derive(Deserialize)]
struct RangeResponse {
    #[serde(default)]
    kvs: Vec<Pair>,
}

#[derive(Deserialize)]
struct Pair {
    key: String,
    value: String,
}

/// The command that starts `member` in the cluster of `members`.
pub(crate) fn prepare(program: &Program, member: &Member, members: &[Member], startup: Startup) -> Command {
    let cluster: Vec<String> = members.iter().map(|peer| format!("{}=http://{}", peer.name, peer.advertised)).collect();
    let mut command = program.command(&member.folder);
    command.arg("--data-dir").arg(member.data_dir()).args([
        format!("--name={}", member.name),
        format!("--listen-client-urls=http://{}", member.http),
        format!("--advertise-client-urls=http://{}", member.http),
        format!("--listen-peer-urls=http://{}", member.bind),
        format!("--initial-advertise-peer-urls=http://{}", member.advertised),
        format!("--initial-cluster={}", cluster.join(",")),
        format!("--initial-cluster-state={}", if startup == Startup::Join { "existing" } else { "new" }),
        format!("--max-txn-ops={BATCH_DOCUMENTS}"),
        format!("--quota-backend-bytes={QUOTA_BYTES}"),
    ]);
    command.args(["--logger=zap", "--log-level=error"]);
    command
}

/// Announces `member`, which may then start.
pub(crate) async fn add_member(connection: &mut Connection, member: &Member) -> io::Result<()> {
    let request = json!({"peerURLs": [format!("http://{}", member.advertised)]}).to_string();
    connection.json("POST", "/v3/cluster/member/add", &request).await.map(drop)
}

pub(crate) async fn is_leader(connection: &mut Connection) -> io::Result<bool> {
    let status = status(connection).await?;
    Ok(status["leader"].is_string() && status["leader"] == status["header"]["member_id"])
}

/// The revision that the member has applied, once it has a leader.
pub(crate) async fn revision(connection: &mut Connection) -> io::Result<Option<String>> {
    let status = status(connection).await?;
    if !status["leader"].is_string() {
        return Ok(None);
    }
    Ok(status["header"]["revision"].as_str().map(str::to_owned))
}

pub(crate) async fn put(connection: &mut Connection, key: &str, value: &str) -> io::Result<()> {
    connection.ask("POST", "/v3/kv/put", &pair(key, value)).await?.expect_status(200).map(drop)
}

pub(crate) async fn get(connection: &mut Connection, key: &str) -> io::Result<Vec<u8>> {
    let request = format!(r#"{{"key":"{}","serializable":true}}"#, BASE64.encode(key.as_bytes()));
    let response = connection.ask("POST", "/v3/kv/range", &request).await?.expect_status(200)?;
    match serde_json::from_slice::<RangeResponse>(response)?.kvs.as_slice() {
        [pair] => decode(&pair.value),
        pairs => Err(io::Error::other(format!("{key} has {} values", pairs.len()))),
    }
}

pub(crate) async fn count(connection: &mut Connection, collection: Collection) -> io::Result<u64> {
    let request = format!(r#"{{{},"serializable":true,"count_only":true}}"#, span(collection, 0..DOCUMENTS_MAX));
    let response = connection.json("POST", "/v3/kv/range", &request).await?;
    // The gateway omits a zero.
    response["count"].as_str().map_or(Ok(0), str::parse).map_err(io::Error::other)
}

pub(crate) async fn watch(connection: Connection, next: Document) -> io::Result<Stream> {
    let request = format!(r#"{{"create_request":{{{}}}}}"#, span(next.collection, next.number..DOCUMENTS_MAX));
    let mut stream = connection.stream("POST", "/v3/watch", &request).await?;
    stream.copy_through(r#""created":true"#, &mut io::sink()).await?;
    Ok(stream)
}

/// Writes transactions over two connections, so that etcd never waits for the client to encode one.
pub(crate) async fn import(system: System, member: &Member, documents: &[Document]) -> io::Result<()> {
    let batch_len = usize::try_from(BATCH_DOCUMENTS).map_err(io::Error::other)?;
    let every_second_batch = async |first| {
        let mut client = Client::open(system, member).await?;
        for batch in documents.chunks(batch_len).skip(first).step_by(2) {
            if let Client::EtcdGrpc { channel, .. } = &mut client {
                channel.put_all(batch).await?;
            } else {
                put_all(client.http()?, batch).await?;
            }
        }
        io::Result::Ok(())
    };
    tokio::try_join!(every_second_batch(0), every_second_batch(1)).map(drop)
}

/// Writes each range as a line. The ranges have known ends, because with `limit` etcd would count all remaining keys
/// for every page.
pub(crate) async fn ranges(
    connection: &mut Connection,
    collection: Collection,
    documents: u64,
    out: &mut impl Write,
) -> io::Result<()> {
    for batch in batches(documents) {
        let request = format!(r#"{{{},"serializable":true}}"#, span(collection, batch));
        let response = connection.ask("POST", "/v3/kv/range", &request).await?.expect_status(200)?;
        out.write_all(response.trim_ascii_end())?;
        out.write_all(b"\n")?;
    }
    Ok(())
}

/// Checks one line that [`ranges`] has written.
pub(crate) fn check_range_line(line: &str, tally: &mut Tally) -> io::Result<()> {
    for pair in serde_json::from_str::<RangeResponse>(line)?.kvs {
        let key = String::from_utf8(decode(&pair.key)?).map_err(io::Error::other)?;
        let (_collection, key) = key.split_once('/').unwrap_or_default();
        tally.add(key, &serde_json::from_slice(&decode(&pair.value)?)?)?;
    }
    Ok(())
}

/// The key of `document`, in base64.
pub(crate) fn key(document: Document) -> String {
    BASE64.encode(document.name().as_bytes())
}

/// Writes the documents with these `numbers` in one transaction.
async fn put_all(connection: &mut Connection, documents: &[Document]) -> io::Result<()> {
    let puts =
        documents.iter().map(|document| format!(r#"{{"requestPut":{}}}"#, pair(&document.name(), &document.json())));
    let request = format!(r#"{{"success":[{}]}}"#, puts.collect::<Vec<_>>().join(","));
    connection.ask("POST", "/v3/kv/txn", &request).await?.expect_status(200).map(drop)
}

async fn status(connection: &mut Connection) -> io::Result<Value> {
    connection.json("POST", "/v3/maintenance/status", "{}").await
}

fn pair(key: &str, value: &str) -> String {
    format!(r#"{{"key":"{}","value":"{}"}}"#, BASE64.encode(key.as_bytes()), BASE64.encode(value.as_bytes()))
}

/// The JSON fields that select the documents with these `numbers`.
fn span(collection: Collection, numbers: Range<u64>) -> String {
    let first = key(collection.document(numbers.start));
    let end = key(collection.document(numbers.end));
    format!(r#""key":"{first}","range_end":"{end}""#)
}

/// Divides `0..documents` into ranges of up to [`BATCH_DOCUMENTS`].
pub(crate) fn batches(documents: u64) -> impl Iterator<Item = Range<u64>> {
    let firsts = (0..documents.div_ceil(BATCH_DOCUMENTS)).map(|batch| batch * BATCH_DOCUMENTS);
    firsts.map(move |first| first..documents.min(first + BATCH_DOCUMENTS))
}

fn decode(text: &str) -> io::Result<Vec<u8>> {
    BASE64.decode(text.as_bytes()).map_err(|error| io::Error::other(format!("invalid base64: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tests::{response, scripted};

    #[test]
    fn batches_cover_all_documents() {
        assert_eq!(batches(2_001).collect::<Vec<_>>(), [0..1_000, 1_000..2_000, 2_000..2_001]);
        assert_eq!(batches(2_000).count(), 2);
    }

    #[tokio::test]
    async fn a_read_counts_only_with_the_right_value() {
        let [right, wrong] =
            [1, 2].map(|number| format!(r#"{{"kvs":[{}]}}"#, pair("k", &Collection::Large.document(number).json())));
        for (body, counts) in [(right.as_str(), true), (&wrong, false), (r#"{"header":{}}"#, false)] {
            let mut client = Client::EtcdGateway(scripted(response(200, body)).await);
            assert_eq!(client.get(Collection::Large.document(1)).await.is_ok(), counts, "{body}");
        }
    }
}

//! How to start knot, and its HTTP API and CLI.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Command;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::documents::{Collection, Document, Record, Tally};
use crate::http::{Connection, Stream};
use crate::process::Process;
use crate::system::{Member, Program};

/// The `admin.token` of every server.
pub(crate) const TOKEN: &str = "a-token-that-all-servers-of-a-benchmark-share";
const CLUSTER_KEY: &str = "0123456789abcdefghijklmnopqrstuv";
/// The largest page of a list.
const PAGE_DOCUMENTS: u64 = 1_000;
/// The largest `timeout` of a write.
const REPLICAS_TIMEOUT_MS: u64 = 60_000;
const SNAPSHOT_END: &str = "event: snapshot-end";

/// The body of a PATCH.
#[derive(Debug)]
pub(crate) enum Patch {
    Merge(String),
    Json(String),
    Increment(String),
}

/// The response to a write.
#[derive(Debug, Deserialize)]
struct Outcome {
    changed: bool,
    held_by: u64,
}

/// A document in an export, a list or the feed.
#[derive(Deserialize)]
struct Entry {
    key: String,
    value: Record,
}

/// Writes the configuration of a server, and returns the command that starts it.
pub(crate) fn prepare(program: &Program, member: &Member, members: &[Member]) -> io::Result<Command> {
    let Member { name, folder, http, bind, advertised } = member;
    let peers = members.iter().filter(|peer| peer.name != *name).map(|peer| peer.advertised.to_string());
    let peers = Value::from_iter(peers);
    let data_dir = json!(member.data_dir().to_string_lossy());
    let config = format!(
        "[server]\nlisten = '{http}'\nname = '{name}'\nzone = '{name}'\ndata_dir = {data_dir}\n\
         [server.spaces]\nruntime = 'none'\n\
         [server.cluster]\nkey = '{CLUSTER_KEY}'\nbind_addr = '{bind}'\nadvertise_addr = '{advertised}'\npeers = {peers}\n"
    );
    fs::write(folder.join("knot.toml"), config)?;

    fs::create_dir(member.data_dir())?;
    let mut token =
        File::options().write(true).create_new(true).mode(0o600).open(member.data_dir().join("admin.token"))?;
    token.write_all(TOKEN.as_bytes())?;

    let mut command = program.command(folder);
    command.args(["server", "--config"]).arg(folder.join("knot.toml"));
    Ok(command)
}

/// Writes `document`. Fails unless that changes it, and `replicas` other servers hold it.
pub(crate) async fn put(connection: &mut Connection, document: Document, replicas: u64) -> io::Result<()> {
    let mut path = path(&document.name());
    if replicas > 0 {
        path += &format!("?w={replicas}&timeout={REPLICAS_TIMEOUT_MS}");
    }
    let response = connection.ask("PUT", &path, &document.json()).await?;

    let status = if document.edited { 200 } else { 201 };
    let outcome: Outcome = serde_json::from_slice(response.expect_status(status)?)?;
    if !outcome.changed || outcome.held_by < replicas {
        return Err(io::Error::other(format!("PUT {path} returned {outcome:?}")));
    }
    Ok(())
}

pub(crate) async fn create(connection: &mut Connection, name: &str, json: &str) -> io::Result<()> {
    connection.ask("PUT", &path(name), json).await?.expect_status(201).map(drop)
}

/// Sends `patch`, or else the whole `json`. Fails unless that changes the document.
pub(crate) async fn update(
    connection: &mut Connection,
    name: &str,
    json: &str,
    patch: Option<&Patch>,
) -> io::Result<()> {
    let (method, header, body) = match patch {
        None => ("PUT", "", json),
        Some(Patch::Merge(body)) => ("PATCH", "content-type: application/merge-patch+json\r\n", body.as_str()),
        Some(Patch::Json(body)) => ("PATCH", "content-type: application/json-patch+json\r\n", body.as_str()),
        Some(Patch::Increment(body)) => {
            ("PATCH", "content-type: application/vnd.knot.increment+json\r\n", body.as_str())
        }
    };

    let response = connection.ask_with(method, &path(name), header, body).await?;
    match serde_json::from_slice(response.expect_status(200)?)? {
        Outcome { changed: true, .. } => Ok(()),
        outcome => Err(io::Error::other(format!("{method} of {name} returned {outcome:?}"))),
    }
}

pub(crate) async fn get(connection: &mut Connection, name: &str) -> io::Result<Vec<u8>> {
    connection.ask("GET", &path(name), "").await?.expect_status(200).map(<[u8]>::to_vec)
}

/// Fails unless the document has conflicts at exactly these `pointers`.
pub(crate) async fn check_conflicts(connection: &mut Connection, name: &str, pointers: &[&str]) -> io::Result<()> {
    let response = connection.json("GET", &format!("{}?conflicts=true", path(name)), "").await?;
    let conflicts = &response["conflicts"];
    if !conflicts.as_array().is_some_and(|found| found.iter().map(|conflict| &conflict["pointer"]).eq(pointers)) {
        return Err(io::Error::other(format!("{name} should have conflicts at {pointers:?}, but has {conflicts}")));
    }
    Ok(())
}

/// How many compactions the server's store has finished. `None` if its release does not count them.
pub(crate) async fn compactions(connection: &mut Connection) -> io::Result<Option<u64>> {
    let response = connection.ask("GET", "/metrics", "").await?;
    let metrics = String::from_utf8_lossy(response.expect_status(200)?);
    Ok(metrics.lines().find_map(|line| line.strip_prefix("knot_store_compactions_total ")?.parse().ok()))
}

pub(crate) async fn count(connection: &mut Connection, collection: Collection) -> io::Result<u64> {
    let collections = connection.json("GET", "/api/collections?sizes=false", "").await?;
    let found = collections["data"].as_array().into_iter().flatten().find(|row| row["name"] == collection.name());
    Ok(found.and_then(|row| row["documents"].as_u64()).unwrap_or(0))
}

/// The digest of the global scope, once the server sees `size` live members.
pub(crate) async fn root(connection: &mut Connection, size: usize) -> io::Result<Option<String>> {
    let status = connection.json("GET", "/api/cluster/status", "").await?;
    let global = status["scopes"].as_array().into_iter().flatten().find(|scope| scope["scope"] == "global");
    let root = global.and_then(|scope| scope["root"].as_str());
    let root = root.ok_or_else(|| io::Error::other(format!("the status has no global root: {status}")))?;
    if status["members"]["alive"] == size { Ok(Some(root.to_owned())) } else { Ok(None) }
}

pub(crate) async fn watch(connection: Connection, next: Document) -> io::Result<Stream> {
    let path = format!("/api/changes?collection={}&values=true", next.collection.name());
    let mut stream = connection.stream("GET", &path, "").await?;
    stream.copy_through(SNAPSHOT_END, &mut io::sink()).await?;
    Ok(stream)
}

pub(crate) async fn set_schema(connection: &mut Connection, collection: Collection, schema: &str) -> io::Result<()> {
    connection.json("PUT", &format!("/api/collections/{}/schema", collection.name()), schema).await.map(drop)
}

/// Writes the file that [`import`] reads.
pub(crate) fn write_input(documents: &[Document], out: &mut impl Write) -> io::Result<()> {
    for document in documents {
        writeln!(out, r#"{{"key":"{}","value":{}}}"#, document.key(), document.json())?;
    }
    Ok(())
}

/// Runs `knot doc import`.
pub(crate) async fn import(program: &Program, member: &Member, collection: Collection, input: &Path) -> io::Result<()> {
    let mut command = program.command(&member.folder);
    run_cli(command.args(["doc", "import", "--collection", collection.name()]).arg(input), member).await
}

/// Runs `knot doc export`.
pub(crate) async fn export(program: &Program, member: &Member, collection: Collection, out: File) -> io::Result<()> {
    let mut command = program.command(&member.folder);
    run_cli(command.args(["doc", "export", collection.name()]).stdout(out), member).await
}

pub(crate) fn check_export_line(line: &str, tally: &mut Tally) -> io::Result<()> {
    let entry: Entry = serde_json::from_str(line)?;
    tally.add(&entry.key, &entry.value)
}

/// Writes each page as a line.
pub(crate) async fn list(connection: &mut Connection, collection: Collection, out: &mut impl Write) -> io::Result<()> {
    let mut after = String::new();
    loop {
        let path = format!("/api/documents/{}?limit={PAGE_DOCUMENTS}{after}", collection.name());
        let page = connection.ask("GET", &path, "").await?.expect_status(200)?;
        out.write_all(page.trim_ascii_end())?;
        out.write_all(b"\n")?;

        match next_key(page)?.map(|key| format!("&after={key}")) {
            None => return Ok(()),
            Some(next) if next > after => after = next,
            Some(next) => return Err(io::Error::other(format!("the list does not advance: {path} leads to {next}"))),
        }
    }
}

pub(crate) fn check_list_line(line: &str, tally: &mut Tally) -> io::Result<()> {
    #[derive(Deserialize)]
    struct ListPage {
        data: Vec<Entry>,
    }

    for entry in serde_json::from_str::<ListPage>(line)?.data {
        tally.add(&entry.key, &entry.value)?;
    }
    Ok(())
}

/// Writes the events of the feed's snapshot.
pub(crate) async fn snapshot(connection: Connection, collection: Collection, out: &mut impl Write) -> io::Result<()> {
    let path = format!("/api/changes?collection={}&values=true", collection.name());
    connection.stream("GET", &path, "").await?.copy_through(SNAPSHOT_END, out).await
}

pub(crate) fn check_snapshot_line(line: &str, tally: &mut Tally) -> io::Result<()> {
    #[derive(Deserialize)]
    struct EventData {
        key: Option<String>,
        value: Option<Record>,
    }
    match line.strip_prefix("data:").map(serde_json::from_str).transpose()? {
        Some(EventData { key: Some(key), value: Some(value) }) => tally.add(&key, &value),
        Some(EventData { key: Some(key), value: None }) => Err(io::Error::other(format!("{key} came without a value"))),
        // A heartbeat, or another line of an event.
        Some(EventData { key: None, .. }) | None => Ok(()),
    }
}

fn path(name: &str) -> String {
    format!("/api/documents/{name}")
}

/// The field `next` of a page. The page is parsed later, when the clock has stopped.
fn next_key(page: &[u8]) -> io::Result<Option<String>> {
    const FIELD: &[u8] = br#""next":"#;
    let at = memchr::memmem::rfind(page, FIELD).ok_or_else(|| io::Error::other("a page has no field `next`"))?;
    Ok(Option::deserialize(&mut serde_json::Deserializer::from_slice(&page[at + FIELD.len()..]))?)
}

async fn run_cli(command: &mut Command, member: &Member) -> io::Result<()> {
    command.env("KNOT_SERVER", format!("http://{}", member.http)).env("KNOT_TOKEN", TOKEN);
    command.env("KNOT_CONFIG", member.folder.join("knot.toml"));
    match Process::spawn(command, member.folder.join("cli.log"))?.wait().await? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("the CLI ended with {status}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tests::{response, scripted};

    #[tokio::test]
    async fn a_write_counts_only_if_it_created_its_document_on_enough_servers() {
        for (status, changed, held_by, counts) in [
            (201, true, 1, true),
            (202, true, 0, false),
            (201, true, 0, false),
            (200, true, 1, false),
            (201, false, 1, false),
        ] {
            let outcome = json!({"changed": changed, "held_by": held_by}).to_string();
            let mut connection = scripted(response(status, &outcome)).await;
            assert_eq!(
                put(&mut connection, Collection::Writes.document(0), 1).await.is_ok(),
                counts,
                "{status} {outcome}"
            );
        }
    }

    #[tokio::test]
    async fn a_list_follows_its_pages_but_not_in_a_circle() {
        let (first, last) = (r#"{"data":[],"next":"k1"}"#, r#"{"next": null,"data":[]}"#);
        let mut out = Vec::new();
        let mut connection = scripted(response(200, first) + &response(200, last)).await;
        list(&mut connection, Collection::Large, &mut out).await.unwrap();
        assert_eq!(out, format!("{first}\n{last}\n").as_bytes());

        let mut connection = scripted(response(200, first).repeat(2)).await;
        let error = list(&mut connection, Collection::Large, &mut out).await.unwrap_err();
        assert!(error.to_string().contains("does not advance"));
    }

    #[test]
    fn a_snapshot_may_have_heartbeats_but_must_have_values() {
        let mut tally = Tally::new(Collection::Small, 1, false);
        let change = format!(r#"data: {{"key":"k00000000","value":{}}}"#, Collection::Small.document(0).json());
        for line in ["event: heartbeat", r#"data: {"sequence":1}"#, "", &change] {
            check_snapshot_line(line, &mut tally).unwrap();
        }
        assert!(check_snapshot_line(r#"data: {"key":"k00000000"}"#, &mut tally).is_err());
        tally.finish().unwrap();
    }
}

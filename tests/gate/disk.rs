//! Full and failing disks.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use knot_server::storage::{self, RedbStorage, Storage, StorageError, Table, for_each_row};
use serde_json::json;
use support::{Server, Setup, skip, wait_for};

const ROOM_TIMEOUT: Duration = Duration::from_secs(15);
const DISK_BYTES: usize = 16 << 20;
/// Enough to exhaust preallocated space.
const WRITES_MAX: usize = 2_000;

/// A tmpfs, unmounted on drop.
struct Disk(PathBuf);

impl Disk {
    fn mount(path: &Path) -> Result<Self, String> {
        let size = format!("size={DISK_BYTES},mode=0700");
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(path).output();
        let output = mount.map_err(|error| format!("mount: {error}"))?;
        if output.status.success() {
            Ok(Self(path.to_owned()))
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }

    fn fill(&self) -> PathBuf {
        let ballast = self.0.join("ballast");
        let mut file = File::create(&ballast).unwrap();
        for size in [1 << 16, 1 << 10, 1] {
            while file.write_all(&vec![0; size]).is_ok() {}
        }
        ballast
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazily, since the server may still run.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
fn a_member_with_a_full_disk_is_stalled_for_the_others() {
    let mut servers: Vec<Server> = Setup::cluster(&["au", "au"]).into_iter().map(Server::prepare).collect();
    let disk = match Disk::mount(&servers[1].data_dir()) {
        Ok(disk) => disk,
        Err(why) => return skip("the full disk of a member", &["tmpfs"], &why),
    };
    servers.iter_mut().for_each(Server::restart);
    support::cluster::wait_until_alive(&servers);
    let ballast = disk.fill();
    let (client, timeout) = (servers[0].client(), Duration::from_secs(60));
    let run = |command: &str| {
        Command::new(support::knot()).args([command, "--config"]).arg(servers[0].config()).output().unwrap()
    };
    let mut keys = 0..;
    wait_for("the full disk is reported", timeout, || {
        let text: String = (0..2_000_u64).map(|at| at.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string()).collect();
        client.put(&format!("/api/documents/notes/{}", keys.next().unwrap()), &json!({"text": text})).expect(201);
        (client.get("/api/cluster").json()["stalled"][0]["reason"] == "disk_full").then_some(())
    });
    for output in ["status", "netcheck"].map(run) {
        let names_it = String::from_utf8_lossy(&output.stdout).contains("its disk is full");
        assert!(names_it && output.status.code() == Some(1), "{output:?}");
    }
    let incomplete = || servers[1].client().get("/api/documents/notes?limit=1").json()["incomplete"].as_bool();
    assert_eq!(incomplete(), Some(true));

    fs::remove_file(ballast).unwrap();
    wait_for("the stall ends", timeout, || client.get("/api/cluster").json()["stalled"].is_null().then_some(()));
    wait_for("it is complete", timeout, || incomplete().is_none().then_some(()));
    servers[1].kill();
}

/// Starts a server on a small tmpfs. Reports the test `what` as skipped if the mount fails.
fn on_small_disk(what: &str) -> Option<(Server, Disk)> {
    let mut server = Server::prepare(Setup::new("n1", "au"));
    let disk = Disk::mount(&server.data_dir()).inspect_err(|why| skip(what, &["tmpfs"], why)).ok()?;
    server.restart();
    Some((server, disk))
}

#[test]
fn a_start_returns_the_space_of_a_killed_compaction_or_conversion() {
    let Some((mut server, disk)) = on_small_disk("the leftovers on a full disk") else { return };
    let (client, data) = (server.client(), server.data_dir());
    client.put("/api/documents/notes/a", &json!({})).expect(201);
    assert!(server.stop().success());
    // The start then needs space for a checkpoint.
    fs::remove_file(data.join("segments/0000000001-0000.keys")).unwrap();
    fs::rename(disk.fill(), data.join("segments/0000000001-0001.data")).unwrap();
    server.restart();
    client.put("/api/documents/notes/b", &json!({})).expect(201);

    assert!(server.stop().success());
    let downgrade =
        Command::new(support::knot()).args(["downgrade", "--format", "3", "--config"]).arg(server.config()).output();
    assert!(downgrade.as_ref().unwrap().status.success(), "{downgrade:?}");
    fs::create_dir(data.join("segments.new")).unwrap();
    fs::rename(disk.fill(), data.join("segments.new/0000000001-0000.data")).unwrap();
    server.restart();
    wait_for("the conversion", ROOM_TIMEOUT, || data.join("segments").exists().then_some(()));
    client.get("/api/documents/notes/b").expect(200);
}

#[test]
fn stored_values_leave_the_last_space_to_writes() {
    let Some((mut server, _disk)) = on_small_disk("stored values on a small disk") else { return };
    let (client, path) = (server.client(), "/api/documents/notes/large");
    // A small edit of a large document brings no value along.
    for n in 0..2 {
        assert!(client.put(path, &json!({"n": n, "text": "x".repeat(50_000)})).status < 300);
    }
    server.kill();
    server.restart();
    (0..300).for_each(|_| drop(client.get(path).expect(200)));
    assert!(client.get("/metrics").text().contains("knot_stored_reads_total 0\n"));
}

#[test]
fn a_full_disk_refuses_writes_and_recovers_by_itself() {
    let mut server = Server::prepare(Setup::new("n1", "au"));
    let disk = match Disk::mount(&server.data_dir()) {
        Ok(disk) => disk,
        Err(why) => return skip("the full disk", &["tmpfs"], &why),
    };
    server.restart();
    let client = server.client();
    let put =
        |n: usize| client.put(&format!("/api/documents/notes/{n:05}"), &json!({"n": n, "text": "x".repeat(2_000)}));
    let mut acknowledged: Vec<usize> = (0..20).collect();
    acknowledged.iter().for_each(|n| drop(put(*n).expect(201)));

    let ballast = disk.fill();
    let refused = (20..WRITES_MAX).find_map(|n| {
        let reply = put(n);
        if reply.status == 201 {
            acknowledged.push(n);
            return None;
        }
        Some(reply)
    });
    refused.expect("the disk fills up").expect_error(507, "disk");
    for n in &acknowledged {
        client.get(&format!("/api/documents/notes/{n:05}")).expect(200);
    }
    client.get("/readyz").expect(200);
    assert_eq!(client.get("/api/cluster/status").json()["disk_full"], json!(true));
    put(WRITES_MAX).expect_error(507, "disk");

    server.kill();
    server.restart();
    for n in &acknowledged {
        client.get(&format!("/api/documents/notes/{n:05}")).expect(200);
    }
    put(WRITES_MAX).expect_error(507, "disk");

    fs::remove_file(ballast).unwrap();
    let mut n = WRITES_MAX;
    wait_for("writes are taken again", ROOM_TIMEOUT, || {
        n += 1;
        (put(n).status == 201).then(|| acknowledged.push(n))
    });
    assert_eq!(client.get("/api/cluster/status").json()["disk_full"], json!(false));
    server.kill();
    server.restart();
    for n in &acknowledged {
        server.client().get(&format!("/api/documents/notes/{n:05}")).expect(200);
    }
}

#[test]
fn a_disk_that_documents_have_filled_takes_deletes_and_then_writes() {
    let Some((mut server, _disk)) = on_small_disk("deletes on a full disk") else { return };
    assert!(server.stop().success());
    server.configure(|setup| setup.variables.push(("KNOT_HISTORY", "1s".to_owned())));
    server.restart();
    let (client, path) = (server.client(), |n: u64| format!("/api/documents/notes/{n}"));
    let put = |n: u64| {
        let text: String =
            (0..4_000).map(|at| (n << 16 | at).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string()).collect();
        client.put(&path(n), &json!({"text": text})).status
    };
    let refused = (0..WRITES_MAX as u64).find(|n| put(*n) != 201).expect("the disk fills up");
    assert!(refused > 50, "{refused}");
    for is_killed in [false, true, true, true, false] {
        if is_killed {
            server.kill()
        } else {
            assert!(server.stop().success())
        }
        server.restart();
        client.get(&path(0)).expect(200);
    }
    // The engine pauses all writes for a moment after a refusal.
    wait_for("a delete is taken", ROOM_TIMEOUT, || (client.delete(&path(0)).status < 300).then_some(()));
    for n in 1..refused / 2 {
        wait_for("each delete is taken", ROOM_TIMEOUT, || (client.delete(&path(n)).status < 300).then_some(()));
    }
    let mut next = refused;
    wait_for("the space returns", 4 * ROOM_TIMEOUT, || {
        next += u64::from(put(next) == 201);
        (next > refused + refused / 4).then_some(())
    });
    assert_eq!(client.get("/api/store").expect(200).json()["failed_compactions"], 0);
    client.get(&path(refused - 1)).expect(200);
    server.kill();
}

#[test]
fn a_deleted_document_stays_readable_while_a_full_disk_cannot_purge_it() {
    let mut server = Server::prepare(Setup::new("n1", "au"));
    let disk = match Disk::mount(&server.data_dir()) {
        Ok(disk) => disk,
        Err(why) => return skip("the purge on a full disk", &["tmpfs"], &why),
    };
    server.restart();
    let (client, path) = (server.client(), "/api/documents/notes/a");
    client.put(path, &json!({})).expect(201);
    assert!(client.delete(path).status < 300);
    assert!(server.stop().success());
    let ballast = disk.fill();
    server.configure(|setup| setup.variables.push(("KNOT_HISTORY", "1s".to_owned())));
    server.restart();
    for _ in 0..80 {
        client.get(path).expect(410);
        std::thread::sleep(Duration::from_millis(100));
    }
    fs::remove_file(ballast).unwrap();
    wait_for("the purge", ROOM_TIMEOUT, || (client.get(path).status == 404).then_some(()));
    server.kill();
}

/// Uses `strace` to fail every sync.
struct SyncFault(Child);

impl SyncFault {
    fn attach(pid: u32) -> Result<Self, String> {
        let injection = "inject=fsync,fdatasync:error=EIO";
        let mut child = Command::new("strace")
            .args(["-f", "-p", &pid.to_string(), "-e", "trace=fsync,fdatasync", "-e", injection])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("strace: {error}"))?;
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        let first = lines.next().unwrap_or_default();
        let fault = Self(child);
        if !first.contains("attached") {
            return Err(first);
        }
        // A full pipe would block strace and the server.
        std::thread::spawn(move || lines.for_each(drop));
        Ok(fault)
    }
}

impl Drop for SyncFault {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_first_failed_sync_ends_the_server_and_nothing_acknowledged_is_lost() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    for n in 0..20 {
        client.put(&format!("/api/documents/notes/{n:05}"), &json!({"n": n})).expect(201);
    }
    let fault = match SyncFault::attach(server.pid()) {
        Ok(fault) => fault,
        Err(why) => return skip("the failed sync", &["strace"], &why),
    };
    let refused = client.try_request("PUT", "/api/documents/notes/refused", &[], Some(b"{}"));
    assert!(!refused.as_ref().is_ok_and(|reply| reply.status < 300), "{refused:?}");
    assert!(!server.wait_for_exit().success(), "{}", server.log());
    assert!(server.log().contains("storage failed"), "it says why: {}", server.log());
    drop(fault);
    server.restart();
    for n in 0..20 {
        let read = server.client().get(&format!("/api/documents/notes/{n:05}")).expect(200);
        assert_eq!(read.json(), json!({"n": n}));
    }
    server.client().put("/api/documents/notes/after", &json!({"n": 1})).expect(201);
}

#[test]
fn a_store_of_format_3_recovers_from_a_full_disk_unaided() {
    let folder = tempfile::tempdir().unwrap();
    let _disk = match Disk::mount(folder.path()) {
        Ok(disk) => disk,
        Err(why) => return skip("storage on a full disk", &["tmpfs"], &why),
    };
    let data_dir = folder.path().join("data");
    let store = RedbStorage::open(&data_dir).unwrap();
    put_row(&store, Table::Meta, "kept", "1").unwrap();
    let ballast = folder.path().join("ballast");
    fs::write(&ballast, vec![1; DISK_BYTES - (6 << 20)]).unwrap();

    let value = "x".repeat(100_000);
    let mut written = 0;
    let error = loop {
        match put_row(&store, Table::Changes, &format!("{written:04}"), &value) {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
        assert!(written < 200, "the disk never filled up");
    };
    assert!(matches!(error, StorageError::Full), "{error}");
    let again = put_row(&store, Table::Changes, "again", &value).unwrap_err();
    assert!(matches!(again, StorageError::Full), "{again}");
    assert_eq!(rows(&store, Table::Meta), ["kept=1"]);

    fs::remove_file(&ballast).unwrap();
    put_row(&store, Table::Meta, "later", "1").unwrap();
    drop(store);
    let store = RedbStorage::open(&data_dir).unwrap();
    assert_eq!(rows(&store, Table::Meta), ["kept=1", "later=1"]);
    assert_eq!(rows(&store, Table::Changes).len(), written);
}

fn put_row(store: &RedbStorage, table: Table, key: &str, value: &str) -> Result<(), StorageError> {
    store.commit(&[&[storage::Write { table, key: key.to_owned().into(), value: Some(value.to_owned().into()) }]])
}

/// Each row as `key=value`.
fn rows(store: &RedbStorage, table: Table) -> Vec<String> {
    let mut found = Vec::new();
    for_each_row::<StorageError>(store, (table, "".into(), "".into()), |key, value| {
        found.push(format!("{}={}", key.escape_ascii(), value.escape_ascii()));
        Ok(())
    })
    .unwrap();
    found
}

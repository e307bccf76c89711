//! `knot space forward` and `ssh-config`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use serde_json::json;
use steps::leaves::fixture::TIMEOUT;
use support::accounts::PASSWORD;
use support::{skip, wait_until};

use super::fixture::{ABROAD, Person, Running, Space, World, noise, spawn, template};

/// Forwards a free port to an echo service, once that listens.
pub(super) fn forward(by: &Person, space: &str, port: u16) -> (Running, SocketAddr) {
    let running = by.knot(&["forward", space, &format!("0:{port}")]);
    running.wait_for(&format!(" to port {port} of {space}\n"));
    let address = running.text().split(' ').nth(1).unwrap().parse().unwrap();
    wait_until("the service listens", || {
        let mut connection = connect(address);
        connection.write_all(b"?").is_ok() && connection.read_exact(&mut [0]).is_ok()
    });
    (running, address)
}

pub(super) fn connect(address: SocketAddr) -> TcpStream {
    let connection = TcpStream::connect(address).unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    connection
}

pub(super) fn echo(connection: &mut TcpStream, data: &[u8]) {
    connection.write_all(data).unwrap();
    let mut echoed = vec![0; data.len()];
    connection.read_exact(&mut echoed).unwrap();
    assert_eq!(echoed, data);
}

pub(super) fn a_port_on_loopback_is_forwarded(World { ann, .. }: &mut World) {
    let (_forward, address) = forward(ann, "web", 7);
    let (mut idle, mut busy, data) = (connect(address), connect(address), noise(4 << 20));
    let mut echoed = Vec::new();
    std::thread::scope(|scope| {
        let (mut writer, data) = (busy.try_clone().unwrap(), &data);
        scope.spawn(move || {
            writer.write_all(data).unwrap();
            writer.shutdown(Shutdown::Write).unwrap();
        });
        // The service closes only after it has seen the end of its input.
        busy.read_to_end(&mut echoed).unwrap();
    });
    assert!(echoed == data);
    echo(&mut idle, b"still here");
    ann.knot(&["forward", "web", &format!("{}:7", address.port())]).expect_error(1, "cannot listen on port");
    ann.knot(&["forward", "web", "80:http"]).expect_error(2, "write LOCAL:PORT");
}

pub(super) fn a_service_reads_on_after_the_end_of_its_output(World { ann, .. }: &mut World) {
    let service = ann.knot(&["exec", "web", "--", "sh", "-c", "echo hello | nc -l -p 9 | wc -c"]);
    let forward = ann.knot(&["forward", "web", "0:9"]);
    forward.wait_for(" to port 9 of web\n");
    let address = forward.text().split(' ').nth(1).unwrap().parse().unwrap();
    let mut connection = support::wait_for("the whole output of the service", TIMEOUT, || {
        Some(connect(address)).filter(|it| std::io::read_to_string(it).is_ok_and(|text| text == "hello\n"))
    });
    connection.write_all(&noise(5_000_000)).unwrap();
    drop(connection);
    assert_eq!(service.expect(0), "5000000\n");
}

pub(super) fn ssh_and_rsync_use_the_stored_key(World { ann, has_ssh, .. }: &mut World) {
    if !*has_ssh {
        return skip("SSH into a space", &["containers"], "apt-get install openssh-client dropbear-bin rsync");
    }
    let store = |file: &str| {
        let mut command = spawn(ann.command(support::knot()).args(["user", "update", "ann", "--ssh-key", file]));
        // A refused file ends the command before it asks.
        let _ = writeln!(command.stdin(), "{PASSWORD}");
        command
    };
    let store_key = |name: &str| {
        spawn(ann.command("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", name])).expect(0);
        store(name).expect_error(2, "is not a public key");
        store(&format!("{name}.pub")).expect(0);
    };
    fs::create_dir_all(ann.home.join(".ssh")).unwrap();
    fs::write(ann.home.join(".ssh/config"), "Host *\n  User ann").unwrap();
    for _ in 0..2 {
        ann.knot(&["ssh-config", "--install"]).expect(0);
        assert_eq!(
            fs::read_to_string(ann.home.join(".ssh/config")).unwrap(),
            "Include ~/.ssh/knot.config\nHost *\n  User ann"
        );
    }
    let config = ann.knot(&["ssh-config"]).expect(0);
    assert!(config.contains(" web.knot *.knot\n") && !config.contains(ann.token()), "{config}");
    fs::write(ann.home.join("config"), config + "    BatchMode yes\n    IdentitiesOnly yes\n").unwrap();
    let ssh = |key: &str, host: &str| spawn(ann.command("ssh").args(["-F", "config", "-i", key, host, "echo $USER"]));
    // The key reaches the hosting server a moment after the write.
    let log_in = |key: &str| wait_until("a login", || ssh(key, "web.knot").finish().stdout == b"root\n");
    store_key("first");
    log_in("first");
    let variables = spawn(ann.command("ssh").args(["-F", "config", "-i", "first", "web.knot", "env"])).expect(0);
    assert!(variables.contains("KNOT_STREAM="), "its processes would outlive the right: {variables}");

    fs::create_dir_all(ann.home.join("site/deep")).unwrap();
    fs::write(ann.home.join("site/deep/data"), noise(1 << 20)).unwrap();
    for (from, to) in [("site/", "web.knot:/home/site"), ("web.knot:/home/site/", "back")] {
        spawn(ann.command("rsync").args(["-a", "-e", "ssh -F config -i first", from, to])).expect(0);
    }
    assert!(fs::read(ann.home.join("back/deep/data")).unwrap() == noise(1 << 20));

    // An idle stop waits for a command, but not for the job that it leaves behind.
    let has_command = || !ann.sh("web", include_str!("../../../server/spaces/src/inside/ssh_command.sh")).is_empty();
    let script = "sleep 600 >/dev/null 2>&1 & echo begun; cat";
    let waiting = spawn(ann.command("ssh").args(["-F", "config", "-i", "first", "web.knot", script]));
    waiting.wait_for("begun");
    assert!(has_command());
    waiting.expect(0);
    wait_until("the end of the command", || !has_command());

    store_key("second");
    log_in("second");
    ssh("first", "web.knot").expect_error(255, "Permission denied");
    ssh("second", "nobody@web.knot").expect_error(255, "the space has no account nobody; log in as root");
}

pub(super) fn ssh_is_warned_of_an_auto_stop(World { ann, has_ssh, servers, job, .. }: &mut World) {
    if *has_ssh {
        let limit = json!({"max_uptime": 14, "max_uptime_unit": "minute"});
        let timed = Space::create(ann, "timed", &template(&servers[0].client(), "timed", job, &limit), &json!({}));
        timed.start(ann, Some("n1"));
        ann.knot(&["ssh-proxy", "timed.knot"]).wait_for("minutes because of its template's maximum uptime");
    }
}

/// Half of the streams enter at each of two servers, so only the hosting server can count them all.
pub(super) fn the_streams_of_a_user_are_limited(World { ann, servers, web, .. }: &mut World) {
    let (people, open) = ([ann.clone(), ann.at(&servers[ABROAD], web)], json!({"type": "logs", "follow": true}));
    let mut sockets = Vec::new();
    // The streams of earlier parts may still be closing.
    wait_until("64 streams", || {
        let (socket, event) = people[sockets.len() % 2].open(web, &open);
        sockets.extend((event["type"] == "ready").then_some(socket));
        // Any message keeps a stream open on a slow machine.
        sockets.iter_mut().for_each(|socket| socket.send(&json!({"type": "eof"})));
        sockets.len() == 64
    });
    let (_, refusal) = ann.open(web, &open);
    assert_eq!(refusal["reason"], "too_many", "{refusal}");
    let admin = Person::new(&servers[0], servers[0].client().token().unwrap().to_owned(), &ann.home);
    assert_eq!(admin.open(web, &open).1["type"], "ready");
    drop(sockets);
    let mut again = Vec::new();
    wait_until("room for more", || {
        again.extend(Some(ann.open(web, &open)).filter(|(_, event)| event["type"] == "ready"));
        again.len() == 8
    });
}

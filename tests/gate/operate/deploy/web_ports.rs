//! A web application in a space, behind each shipped proxy file.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread;

use serde_json::{Value, json};
use steps::operate::Shell;
use support::podman::{BUSYBOX, IMAGE, Podman};
use support::{Server, Setup, TOKEN};

use super::{Proxy, WILDCARD_DOMAIN, sign};

/// Ten cookies of the size that browsers allow.
const COOKIES: usize = 10;
const COOKIE_BYTES: usize = 4_000;
const UPLOAD_BYTES: usize = 3_000_000;

#[test]
fn each_proxy_serves_web_ports() {
    let shell = Shell::new();
    if !shell.has("curl") {
        return;
    }
    let Some(podman) = Podman::start() else { return };

    let mut setup = Setup { tls: Some(sign(&shell).toml()), ..Setup::alone() };
    setup.variables.push(("KNOT_SPACES_RUNTIME", podman.socket().display().to_string()));
    setup.variables.push(("KNOT_WILDCARD_DOMAIN", WILDCARD_DOMAIN.to_owned()));
    let mut server = Server::prepare(setup);
    server.spawn();
    let name = start_space(&shell, &server, start_application());

    shell.run(&format!("head -c {UPLOAD_BYTES} /dev/zero > large"));
    for proxy in [Proxy::nginx(), Proxy::caddy(), Proxy::haproxy()] {
        if shell.has(proxy.program) {
            let (_proxy, port) = proxy.start(&shell, std::slice::from_ref(&server));
            check(&shell, &name, port);
        }
    }
}

fn check(shell: &Shell, name: &str, port: u16) {
    shell.run(&format!("KNOT_SERVER=https://localhost:{port} KNOT_CACERT=ca.pem timeout 60 knot wait"));
    let host = format!("{name}:{port}");
    let curl = format!("curl -sSi -m 60 --cacert ca.pem --resolve {host}:127.0.0.1 --oauth2-bearer {TOKEN}");

    let cookie = "x".repeat(COOKIES * COOKIE_BYTES);
    for version in ["--http1.1", "--http2"] {
        let line = format!("{curl} {version} -H cookie:a={cookie} --data-binary @large https://{host}/metrics");
        let response = shell.run(&line);
        let seen = format!("POST /metrics at {host} with {} and {UPLOAD_BYTES} bytes", cookie.len() + 2);
        assert!(response.ends_with(&seen), "{version}: {response:.300}");
        assert_eq!(response.to_lowercase().matches("set-cookie").count(), COOKIES);
    }

    let upgrade = "-H connection:upgrade -H upgrade:websocket -H sec-websocket-version:13 \
        -H sec-websocket-key:dGhlIHNhbXBsZSBub25jZQ==";
    shell.run(&format!("grep -q 'HTTP/1.1 101' < <({curl} -v --http1.1 {upgrade} https://{host}/ 2>&1)"));

    // The application never ends this response, so its first line arrives only if the proxy does not buffer it.
    shell.run(&format!("grep -q first < <({curl} -N https://{host}/events 2> /dev/null)"));

    let other = format!("www{}:{port}", &WILDCARD_DOMAIN[1..]);
    let metrics = format!("curl -si --cacert ca.pem --resolve {other}:127.0.0.1 https://{other}/metrics");
    shell.expect(&metrics, 0, "HTTP/2 404");
}

/// Starts a space that has this machine's network, and returns the host name of its web port.
fn start_space(shell: &Shell, server: &Server, port: u16) -> String {
    let url = format!("https://localhost:{}", server.setup.port);
    let knot = format!("KNOT_SERVER={url} KNOT_CACERT=ca.pem KNOT_TOKEN={TOKEN} timeout 120 knot");
    shell.run(&format!("{knot} wait"));
    let create = |kind: &str, body: Value| {
        let curl = format!("curl -sS --cacert ca.pem --oauth2-bearer {TOKEN} --json '{body}' {url}/api/{kind}s");
        let created: Value = shell.run(&curl).parse().unwrap();
        created[format!("{kind}_id")].as_str().unwrap_or_else(|| panic!("{created}")).to_owned()
    };

    let job = format!("image: {IMAGE}\nnetwork: host\nstop_signal: SIGKILL\ncommand: [{BUSYBOX}, sleep, 1h]");
    let template =
        create("template", json!({"name": "app", "job": job, "ports": [{"port": port, "protocol": "http"}]}));
    let role = create("role", json!({"name": "spaces", "permissions": [7]}));
    let user = create("user", json!({"username": "ann", "password": support::accounts::PASSWORD, "roles": [role]}));
    let space = create("space", json!({"name": "app", "template_id": template, "user_id": user}));
    shell.run(&format!("{knot} space start {space} --wait"));
    format!("{port}-{space}{}", &WILDCARD_DOMAIN[1..])
}

fn start_application() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for connection in listener.incoming().flatten() {
            thread::spawn(move || respond(&connection));
        }
    });
    port
}

/// Describes the request, and sets large cookies.
fn respond(mut connection: &TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(connection);
    let head: Vec<String> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let request = head.first().map_or("", |line| line.trim_end_matches(" HTTP/1.1"));

    if header("upgrade: ") == "websocket" {
        let accept = "sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";
        return write!(connection, "HTTP/1.1 101 Yes\r\nconnection: upgrade\r\nupgrade: websocket\r\n{accept}\r\n\r\n");
    }
    if request == "GET /events" {
        write!(connection, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n6\r\nfirst\n\r\n")?;
        return reader.read(&mut [0]).map(drop);
    }

    let uploaded = io::copy(&mut reader.take(header("content-length: ").parse().unwrap_or(0)), &mut io::sink())?;
    let body = format!("{request} at {} with {} and {uploaded} bytes", header("host: "), header("cookie: ").len());
    let cookies = format!("set-cookie: a={}\r\n", "x".repeat(COOKIE_BYTES)).repeat(COOKIES);
    write!(connection, "HTTP/1.1 200 OK\r\nconnection: close\r\n{cookies}content-length: {}\r\n\r\n{body}", body.len())
}

//! Web ports, through the server that does not host the space.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use data_encoding::BASE64;
use serde_json::json;
use support::client::read_reply;
use support::releases::{self, Commit};
use support::{Reply, Server, Setup, cluster};

use super::team::{SPACE_CONNECTIONS, Team, show};
use crate::inside::fixture::{ENTRY, HOST, Person, log_in};
use crate::inside::ports::{connect, echo, forward};

/// Port 80 of Ann's space, at the server of a person.
struct Port<'a> {
    at: &'a Person,
    origin: String,
}

impl<'a> Port<'a> {
    fn at(at: &'a Person) -> Self {
        Self {
            at,
            origin: show(at, "ann/web")["web_ports"][0]["url"].as_str().unwrap().trim_end_matches('/').to_owned(),
        }
    }

    fn sibling(&self, port: u16) -> Self {
        Self { at: self.at, origin: self.origin.replace("//80-", &format!("//{port}-")) }
    }

    /// Logs a browser with this session in, and returns the header with the cookie that it sends to siblings.
    fn log_in(&self, session: &str) -> String {
        let begun = self.ask("GET /", &["accept: text/html"]).expect(303);
        let login_page = begun.header("location").unwrap().strip_prefix(&self.at.url).unwrap();
        let page = self.at.client.with_token(Some(session)).get(login_page).expect(200).text().replace("&#38;", "&");
        let finish = format!("GET {}", page.split(&self.origin).nth(1).unwrap().split('"').next().unwrap());

        let head = self.send(&finish, &[&cookie(&begun)]).lines().map(Result::unwrap);
        let mut head = head.take_while(|line| !line.is_empty());
        let for_domain = head.find(|line| line.contains("Domain=knot.localhost")).unwrap();
        for_domain.trim_start_matches("set-").split(';').next().unwrap().to_owned()
    }

    fn send(&self, request: &str, headers: &[&str]) -> BufReader<TcpStream> {
        let first = format!("{request} HTTP/1.1\r\nhost: {}", self.origin.trim_start_matches("http://"));
        let mut connection = self.at.client.connect().unwrap();
        connection.write_all([&[&first[..]], headers, &["\r\n"]].concat().join("\r\n").as_bytes()).unwrap();
        BufReader::new(connection)
    }

    fn ask(&self, request: &str, headers: &[&str]) -> Reply {
        read_reply(&mut self.send(request, headers), "GET").unwrap()
    }

    fn websocket(&self, credential: &str) -> TcpStream {
        let mut reader = self.send("GET /", &[credential, "connection: upgrade", "upgrade: websocket"]);
        let head: Vec<String> = (&mut reader).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        assert!(head[0].contains(" 101 "), "{head:?}");
        echo(reader.get_mut(), b"both ways");
        reader.into_inner()
    }
}

fn cookie(reply: &Reply) -> String {
    format!("cookie: {}", reply.header("set-cookie").unwrap().split(';').next().unwrap())
}

pub(super) fn a_port_has_a_login_of_its_own(Team { ann, bob, servers, web, .. }: &mut Team) {
    let (port, browser) = (Port::at(ann), ann.client.with_token(Some(&log_in(&servers[ENTRY], "ann"))));
    let session = format!("__Host-knot={}", browser.token().unwrap());
    port.ask("GET /api/users/whoami", &[&format!("cookie: {session}")]).expect(401);
    let begun = port.ask("GET /page?a=1", &["accept: text/html"]).expect(303);
    let login_page = begun.header("location").unwrap().strip_prefix(&ann.url).unwrap();
    bob.client.get(login_page).expect(403);
    let page = browser.get(login_page).expect(200).text().replace("&#38;", "&");
    let finish = format!("GET {}", page.split(&port.origin).nth(1).unwrap().split('"').next().unwrap());
    port.ask(&finish, &[&cookie(&port.ask("GET /", &["accept: text/html"]))]).expect(403);
    let finished = port.ask(&finish, &[&cookie(&begun)]).expect(303);
    assert_eq!(finished.header("location").unwrap(), format!("{}/page?a=1", port.origin));

    let pass = cookie(&finished);
    let seen =
        port.ask("GET /api/users", &[&format!("{pass}; own=1; {session}"), "authorization: Basic b3du"]).expect(200);
    for line in ["GET /api/users HTTP/1.1", "cookie: own=1", "authorization: Basic b3du", "x-forwarded-proto: http"] {
        assert!(seen.text().split('\r').any(|found| found == line), "{line}: {:?}", seen.text());
    }
    assert_eq!(seen.header("set-cookie"), Some("a=b"));
    assert_eq!(seen.header("cross-origin-resource-policy"), Some("same-origin"));
    port.ask("GET /", &["cookie: knot-web=stale", &pass]).expect(200);
    let preflight = port.ask("OPTIONS /api/users", &[&pass, &format!("origin: {}", port.origin)]).expect(200);
    assert!(preflight.text().starts_with("OPTIONS"), "the application answers");
    let neighbour = format!("origin: {}", port.origin.replace(&web.id, &"0".repeat(32)));
    port.ask("POST /", &[&pass, &neighbour]).expect(403);
    port.ask("GET /", &[&pass, "sec-fetch-site: same-site", "sec-fetch-dest: script"]).expect(403);
    ann.client.with_token(pass.split('=').nth(1)).get("/api/spaces").expect(401);
    let at_host = ann.at(&servers[HOST], web);
    let other = Port::at(&at_host);
    support::wait_until("another server takes the pass", || other.ask("GET /", &[&pass]).status == 200);

    let mut socket = port.websocket(&pass);
    browser.post("/api/auth/logout", &json!({})).expect(200);
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    port.ask("GET /", &[&pass]).expect(401);
}

/// The limit is that of the hosting server, which cannot tell that a connection of the entry server is idle.
pub(super) fn a_space_at_its_limit_blocks_only_its_own_web_ports(Team { ann, servers, .. }: &mut Team) {
    let port = Port::at(ann);
    let as_ann = format!("authorization: Bearer {}", ann.token());
    let as_admin = format!("authorization: Bearer {}", servers[ENTRY].client().token().unwrap());

    // The last WebSocket fits only in place of the idle connection that the admin's request leaves.
    let mut sockets: Vec<TcpStream> = (1..SPACE_CONNECTIONS).map(|_| port.websocket(&as_ann)).collect();
    port.ask("GET /", &[&as_admin]).expect(200);
    sockets.push(port.websocket(&as_ann));
    let refusal = port.ask("GET /", &[&as_admin]).expect(429).text();
    assert!(refusal.contains("limit of 32 connections (`space_connections`)"), "{refusal}");

    assert_eq!(ann.sh("web", "echo ran"), "ran\n");
    let (_forward, address) = forward(ann, "web", 7);
    echo(&mut connect(address), b"forwarded");
    echo(&mut sockets[0], b"still open");

    drop(sockets);
    support::wait_until("room for a request", || port.ask("GET /", &[&as_admin]).status == 200);
}

pub(super) fn the_owner_chooses_who_opens_a_port(Team { ann, bob, .. }: &mut Team) {
    let (port, [as_ann, as_bob]) =
        (Port::at(ann), [&*ann, &*bob].map(|it| format!("authorization: Bearer {}", it.token())));
    let statuses = || [&as_bob, "accept: */*"].map(|header| port.ask("GET /", &[header]).status);
    let choose = |audience| {
        ann.knot(&["web", "web", "80", "--audience", audience]).expect(0);
        statuses()
    };
    assert_eq!(
        [statuses(), choose("shared"), choose("users"), choose("public")],
        [[403, 401], [403, 401], [200, 401], [200, 200]]
    );
    assert!(!port.ask("GET /", &[&as_ann]).expect(200).text().contains(ann.token()));
    let mut socket = port.websocket("accept: */*");
    ann.knot(&["share", "web", "bob"]).expect(0);
    assert_eq!([choose("shared"), choose("private")], [[200, 401], [403, 401]]);
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    bob.knot(&["web", "ann/web", "80", "--audience", "public"]).expect(4);
    ann.knot(&["web", "web", "7", "--audience", "public"]).expect_error(1, "can only be private");

    let process = || port.ask("GET /", &[&as_ann]).expect(200).header("process").unwrap().to_owned();
    support::wait_until("two requests share a connection", || {
        [process(), process()].windows(2).all(|it| it[0] == it[1])
    });
}

pub(super) fn a_page_calls_the_ports_of_its_space(Team { ann, web, .. }: &mut Team) {
    // The page is at an own port, and calls port 80.
    assert!(ann.knot(&["web", "web", "5174"]).expect(0).contains("5174-"));
    let api = Port::at(ann);
    let front = api.sibling(5174);
    let pass = front.log_in(ann.token());
    let from_front = format!("origin: {}", front.origin);

    let seen = api.ask("POST /", &[&pass, &from_front, "content-length: 0"]).expect(200).text();
    assert!(!seen.contains("knot-web"), "{seen}");
    api.ask("GET /", &[&pass, &format!("referer: {}/", front.origin), "sec-fetch-site: same-site"]).expect(200);
    api.ask("GET /", &[&pass]).expect(401);
    api.ask("GET /", &[&pass, &from_front.replace(&web.id, &"0".repeat(32))]).expect(401);
    api.ask("GET /", &[&format!("cookie: knot-web={}", pass.split_once('=').unwrap().1)]).expect(401);

    ann.knot(&["web", "web", "80", "--audience", "users"]).expect(0);
    front.ask("GET /", &[&api.log_in(ann.token()), &format!("origin: {}", api.origin)]).expect(401);
    ann.knot(&["web", "web", "80", "--audience", "private"]).expect(0);

    ann.knot(&["web", "web", "5174", "--close"]).expect(0);
    api.ask("GET /", &[&pass, &from_front]).expect(401);
}

pub(super) fn no_token_of_knot_reaches_an_application(Team { ann, servers, .. }: &mut Team) {
    ann.knot(&["web", "web", "80", "--audience", "public"]).expect(0);
    let port = Port::at(ann);
    let arrives = |value: &str| {
        port.ask("GET /", &[&format!("authorization: {value}")]).expect(200).text().contains("authorization")
    };
    let basic = |password: &str| format!("Basic {}", BASE64.encode(format!("git:{password}").as_bytes()));
    let bearer = |server: &Server| format!("Bearer {}", server.client().token().unwrap());

    // It has the form of an earlier release's admin token.
    let of_application = format!("Bearer {}", "A".repeat(43));
    assert!(arrives(&of_application) && arrives(&basic("own")));
    assert!(!arrives(&basic(ann.token())) && !arrives(&format!("Token {}", support::TOKEN)));
    let twice = ["authorization: own", &format!("authorization: Bearer {}", ann.token())];
    assert!(!port.ask("GET /", &twice).expect(200).text().contains(ann.token()));
    assert!(!arrives(&bearer(&Server::start(Setup::new("stranger", "au")))));

    // This server has no record of the token, as during a partition.
    let token = ann.client.post("/api/tokens", &serde_json::json!({"name": "new"})).expect(201).json()["token"].take();
    assert!(!arrives(&format!("Bearer {}{}=", &token.as_str().unwrap()[..8], "A".repeat(35))));

    let join = |name: &str, token: Option<&str>, binary| {
        let mut setup = Setup::cluster(&["gb"]).remove(0);
        setup.cluster.as_mut().unwrap().peers.clone_from(&servers[ENTRY].setup.cluster.as_ref().unwrap().peers);
        let member = Server::start(Setup { name: name.to_owned(), token: token.map(str::to_owned), binary, ..setup });
        cluster::wait_for_status(&servers[ENTRY], name, "alive", cluster::JOIN_TIMEOUT);
        member
    };
    let member = join("member", Some("chosen-by-an-operator"), None);
    support::wait_until("the member's digest has arrived", || !arrives(&bearer(&member)));
    assert!(arrives(&of_application));

    releases::with_each(Commit::Cef1e0830..Commit::C279d96f0, "an admin token without a digest", |release| {
        assert!(!arrives(&bearer(&join("earlier", None, Some(release.binary.clone())))));
        assert!(arrives("Bearer own"));
    });
    ann.knot(&["web", "web", "80", "--audience", "private"]).expect(0);
}

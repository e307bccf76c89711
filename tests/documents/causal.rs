//! Causal tokens: a client that moves between servers never sees an earlier state than it wrote.

use std::io::{BufReader, Write};
use std::thread;

use knot_measure::sampled;
use serde_json::{Value, json};
use steps::operate::Shell;
use support::accounts::{ADMINISTRATOR, PASSWORD};
use support::client::read_reply;
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_equal};
use support::{Client, Reply, START_TIMEOUT, Server, Setup, wait_for, wait_until};

const HEADER: &str = "knot-causal";
const FORM: [(&str, &str); 2] =
    [("content-type", "application/x-www-form-urlencoded"), ("sec-fetch-site", "same-origin")];
const OTHER_KEY: &str = "vutsrqponmlkjihgfedcba9876543210";
const DOC: &str = "/api/documents/c/k";

fn start<const N: usize>(zones: [&str; N], history: &str) -> [Server; N] {
    let mut setups = Setup::cluster(&zones);
    for setup in &mut setups {
        setup.variables.push(("KNOT_HISTORY", history.to_owned()));
    }
    cluster::start(setups).try_into().unwrap()
}

/// Runs `write` while `behind` is down, then leaves only `behind` running.
fn missed_by<T>(behind: &mut Server, ahead: &mut Server, write: impl FnOnce(&Server) -> T) -> T {
    wait_until_equal([&*behind, &*ahead], SPREAD_TIMEOUT);
    behind.kill();
    let written = write(ahead);
    ahead.kill();
    behind.restart();
    written
}

fn token(reply: &Reply) -> String {
    let token = reply.header(HEADER).unwrap_or_else(|| panic!("no token: {reply:?}"));
    assert!(token.len() <= 1_000, "{} bytes", token.len());
    token.to_owned()
}

fn get(client: &Client, path: &str, token: &str) -> Reply {
    client.request("GET", path, &[(HEADER, token)], None)
}

fn send(client: &Client, method: &str, path: &str, token: &str, body: &Value) -> Reply {
    client.request(method, path, &[(HEADER, token)], Some(body.to_string().as_bytes()))
}

/// Returns the response to the login.
fn create_and_log_in(admin: &Client) -> Reply {
    let ann = json!({"username": "ann", "password": PASSWORD, "roles": [ADMINISTRATOR]});
    send(admin, "POST", "/api/users", "", &ann).expect(201);
    send(&admin.with_token(None), "POST", "/api/auth", "", &json!({"email": "ann", "password": PASSWORD})).expect(200)
}

/// Retries as `Retry-After` asks.
fn get_when_held(client: &Client, path: &str, token: &str) -> Reply {
    wait_for("the writes arrive", START_TIMEOUT, || Some(get(client, path, token)).filter(|reply| reply.status != 503))
}

/// In parallel, because each request waits five seconds.
fn assert_behind(server: &Server, tokens: &[(&str, String)]) {
    let client = &server.client();
    thread::scope(|scope| {
        for (what, token) in tokens {
            scope.spawn(move || {
                let reply = get(client, "/api/documents/c", token);
                assert_eq!((reply.status, reply.header("retry-after")), (503, Some("1")), "{what}: {}", reply.text());
                assert_eq!(reply.json()["causal"], "behind", "{what}");
            });
        }
    });
}

#[test]
fn every_kind_of_write_is_awaited() {
    let [mut a, mut b] = start(["au"; 2], "1h");
    let (admin, empty) = (a.client(), json!({}));
    admin.put("/api/documents/c/old", &empty).expect(201);
    let (session, tokens) = missed_by(&mut b, &mut a, |_| {
        let login = create_and_log_in(&admin);
        let session = login.json()["token"].as_str().unwrap().to_owned();
        let ann = admin.with_token(Some(&session));
        let post = |path: &str, body: Value| send(&ann, "POST", path, "", &body);
        let template = post("/api/templates", json!({"name": "php", "job": "image: php:8"})).expect(201);
        let space = json!({"name": "web", "template_id": template.json()["template_id"]});
        let restore = json!({"documents": [{"collection": "c", "key": "restored", "value": {}}]});
        let bulk = post("/api/documents/c?key=id", (0..300).map(|id| json!({"id": id})).collect()).expect(200);
        let summary: Value = serde_json::from_str(bulk.text().lines().last().unwrap()).unwrap();
        let tokens = vec![
            ("login", token(&login)),
            ("put", token(&admin.put(DOC, &empty).expect(201))),
            ("unchanged", token(&admin.put(DOC, &empty).expect(200))),
            ("delete", token(&admin.delete("/api/documents/c/old").expect(200))),
            ("refused delete", token(&admin.delete("/api/documents/c/old").expect(410))),
            ("bulk", token(&bulk)),
            ("bulk summary", summary["causal"].as_str().unwrap().to_owned()),
            ("template", token(&template)),
            ("space", token(&post("/api/spaces", space).expect(201))),
            ("API token", token(&post("/api/tokens", json!({"name": "app"})).expect(201))),
            ("restore", token(&post("/api/restore", restore).expect(200))),
            ("form", token(&ann.request("POST", "/groups", &FORM, Some(b"name=ours")).expect(303))),
        ];
        (session, tokens)
    });
    assert_behind(&b, &tokens);
    b.client().get(DOC).expect(404);

    a.restart();
    get_when_held(&b.client().with_token(Some(&session)), "/api/users/whoami", &tokens[0].1).expect(200);
    for (_, token) in &tokens {
        get_when_held(&b.client(), "/api/documents/c", token).expect(200);
    }
    b.client().get("/api/documents/c/old").expect(410);
}

#[test]
fn a_refused_write_has_no_effect_and_its_retry_follows_the_first() {
    let [mut a, mut b] = start(["au"; 2], "1h");
    let (on, off) = (json!({"on": true}), json!({"on": false}));
    a.client().put(DOC, &off).expect(201);
    let first = missed_by(&mut b, &mut a, |a| token(&a.client().put(DOC, &on)));
    let refused = send(&b.client(), "PUT", DOC, &first, &json!({"refused": true})).expect(503);
    assert_eq!((token(&refused), b.client().get(DOC).json()), (first.clone(), off.clone()));

    a.restart();
    get_when_held(&b.client(), DOC, &first).expect(200);
    let second = send(&b.client(), "PUT", DOC, &first, &off).expect(200);
    let read = get_when_held(&a.client(), &format!("{DOC}?conflicts=true"), &token(&second)).json();
    assert_eq!((&read["value"], &read["conflicts"]), (&off, &json!([])));
}

#[test]
fn a_token_keeps_sixteen_documents_and_those_of_other_zones() {
    let [mut a, mut b, mut gb] = start(["au", "au", "gb"], "1h");
    let write_many = |server: &Server, mut causal: String, count: usize| {
        for number in 0..count {
            let path = format!("/api/zones/{}/documents/c/{number:0512}", server.setup.zone);
            causal = token(&send(&server.client(), "PUT", &path, &causal, &json!({})));
        }
        causal
    };
    b.kill();
    let older = write_many(&gb, String::new(), 40);
    let missed = token(&send(&a.client(), "PUT", "/api/zones/au/documents/c/k", &older, &json!({})).expect(201));
    a.kill();
    let latest = write_many(&gb, missed.clone(), 15);
    gb.kill();
    b.restart();
    get(&b.client(), "/api/documents/c", &older).expect(200);
    assert_behind(&b, &[("sixteenth", latest), ("second of two", format!("{older}, {missed}"))]);
}

#[test]
fn a_login_outlasts_later_documents() {
    let [mut a, mut b] = start(["au", "gb"], "1h");
    let latest = missed_by(&mut b, &mut a, |a| {
        let write = |causal: String, number| {
            token(&send(&a.client(), "PUT", &format!("/api/zones/au/documents/c/{number}"), &causal, &json!({})))
        };
        (0..50).fold(token(&create_and_log_in(&a.client())), write)
    });
    assert_behind(&b, &[("login", latest)]);
}

#[test]
fn trimmed_and_purged_writes_count_as_held() {
    let [a, mut b] = start(["au"; 2], "1s");
    let (client, gone) = (a.client(), "/api/documents/c/gone");
    let trimmed = token(&client.put(DOC, &json!({"n": 0})));
    for n in 1..200 {
        client.put(DOC, &json!({"n": n})).expect(200);
    }
    let created = token(&client.put(gone, &json!({})));
    let purged = format!("{created},{}", token(&client.delete(gone)));
    wait_until_equal([&a, &b], SPREAD_TIMEOUT);
    wait_until("the history is dropped", || {
        let start = b.client().get(&format!("{DOC}/history?limit=1")).json()["start"].as_u64();
        start > Some(0) && [&a, &b].iter().all(|server| server.client().get(gone).status == 404)
    });
    // Empties the cache.
    assert!(b.stop().success());
    b.restart();
    assert_eq!(get(&b.client(), DOC, &trimmed).expect(200).json()["n"], 199);
    get(&b.client(), gone, &purged).expect(404);
    send(&b.client(), "PUT", gone, &purged, &json!({})).expect(201);
    get(&b.client(), gone, &purged).expect(200);
}

#[test]
fn only_the_issuing_cluster_accepts_a_token() {
    let origin = steps::leaves::fixture::Cluster::start(1, "1h");
    let (server, leaf) = (origin.admin(), origin.leaf(&origin.user("ann")));
    let mut setup = Setup::cluster(&["au"]).remove(0);
    setup.cluster.as_mut().unwrap().keys = vec![OTHER_KEY.to_owned()];
    let (other, alone) = (Server::start(setup), Server::start(Setup::new("alone", "au")));
    let clients = [server.clone(), leaf.client(), other.client(), alone.client()];
    for (issuer, client) in clients.iter().enumerate() {
        let path = format!("/api/documents/notes/{issuer}");
        let token = token(&client.put(&path, &json!({})).expect(201));
        get(client, &path, &token).expect(200);
        for (_, client) in clients.iter().enumerate().filter(|(at, _)| *at != issuer) {
            assert_eq!(get(client, &path, &token).expect_error(400, "another cluster").json()["causal"], "invalid");
        }
    }

    let good = token(&server.put(DOC, &json!({})));
    let altered = format!("{}{}{}", &good[..20], if &good[20..21] == "A" { "B" } else { "A" }, &good[21..]);
    for bad in ["x", "not a token", "é", &good[..good.len() - 4], &altered, &"A".repeat(2_000)] {
        get(&server.with_token(None), DOC, bad).expect_error(400, "malformed");
        server.request("GET", "/documents", &[("cookie", &format!("knot-causal={bad}"))], None).expect(200);
    }
    get(&server, DOC, &[good.as_str(); 9].join(",")).expect_error(400, "at most 8");
    get(&server.with_token(None), DOC, &good).expect(401);
}

#[test]
fn tokens_survive_a_key_rotation() {
    let [mut server] = start(["au"], "1h");
    let token = token(&server.client().put(DOC, &json!({})));
    for keys in [&[OTHER_KEY, support::KEY][..], &[OTHER_KEY]] {
        server.kill();
        server.configure(|setup| setup.cluster.as_mut().unwrap().keys = keys.iter().map(ToString::to_string).collect());
        server.restart();
        get(&server.client(), DOC, &token).expect(200);
    }
}

#[test]
fn waiting_requests_are_limited() {
    let [mut a, mut b] = start(["au"; 2], "1h");
    let token = missed_by(&mut b, &mut a, |a| token(&a.client().put(DOC, &json!({}))));
    let anonymous = b.client().with_token(None);
    let ask = |_| {
        let mut stream = anonymous.connect().unwrap();
        stream.write_all((anonymous.head("GET", DOC, &[(HEADER, &token)]) + "\r\n").as_bytes()).unwrap();
        BufReader::new(stream)
    };
    let mut streams: Vec<_> = (0..300).map(ask).collect();
    b.client().get(DOC).expect(404);
    let replies = streams.iter_mut().map(|stream| read_reply(stream, "GET").unwrap().expect(503).json());
    assert_eq!(replies.filter(|reply| reply["causal"] == "behind").count(), 256);
}

#[test]
fn openapi_describes_the_headers() {
    let server = Server::start(Setup::new("n1", "au"));
    let openapi = server.client().get("/api/openapi.json").json();
    let document = &openapi["paths"]["/api/documents/{collection}/{key}"];
    let takes = |method: &str, name: &str| {
        document[method]["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .any(|one| one["name"] == name && one["in"] == "header")
    };
    assert!(takes("get", "Knot-Causal") && takes("put", "Knot-Causal"));
    assert!(document["put"]["responses"]["200"]["headers"]["Knot-Causal"].is_object());
}

#[test]
fn no_read_is_stale_behind_a_round_robin_balancer() {
    let servers = start(["au"; 3], "1h");
    let login = create_and_log_in(&servers[0].client());
    let session = login.json()["token"].as_str().unwrap().to_owned();
    let mut balancer = servers.iter().map(|server| server.client().with_token(Some(&session))).cycle().skip(1);
    let created = send(&balancer.next().unwrap(), "POST", "/api/tokens", &token(&login), &json!({"name": "app"}));
    let (mut causal, api_token) = (token(&created), created.json()["token"].as_str().unwrap().to_owned());
    let mut next = || balancer.next().unwrap().with_token(Some(&api_token));
    for round in 0..sampled(300) {
        let (path, value) = (format!("/api/documents/c/{}", round % sampled(40)), json!({"round": round}));
        causal = token(&send(&next(), "PUT", &path, &causal, &value));
        assert_eq!(get(&next(), &path, &causal).expect(200).json(), value);
    }
}

#[test]
fn pages_keep_the_token_in_a_cookie_until_they_wait_in_vain() {
    let [mut a, mut b] = start(["au"; 2], "1h");
    let saved = missed_by(&mut b, &mut a, |a| a.client().request("POST", "/groups", &FORM, Some(b"name=ours")));
    let cookie = saved.header("set-cookie").unwrap().split(';').next().unwrap();
    let open =
        |more: &[(&str, &str)]| b.client().request("GET", "/groups", &[more, &[("cookie", cookie)]].concat(), None);
    assert_eq!(open(&[("hx-request", "true")]).expect(503).header("set-cookie"), None);
    let page = open(&[]).expect(503);
    assert!(page.text().contains("Reload to continue"), "{}", page.text());
    assert!(page.header("set-cookie").unwrap().starts_with("knot-causal=;"), "{:?}", page.headers);

    a.restart();
    let page = wait_for("the write arrives", START_TIMEOUT, || Some(open(&[])).filter(|page| page.status != 503));
    assert!(page.text().contains("ours"), "{}", page.text());
}

#[test]
fn the_cli_keeps_its_token_between_commands() {
    let [mut a, mut b] = start(["au"; 2], "1h");
    let (shell, admin) = (Shell::new(), a.setup.token.clone().unwrap());
    let knot = format!("KNOT_TOKEN={admin} KNOT_SERVER={},{} knot", b.setup.url(), a.setup.url());
    missed_by(&mut b, &mut a, |_| shell.run(&format!("{knot} doc put c/k {{}}")));
    shell.expect(&format!("{knot} doc get c/k"), 1, "run the command again");
    shell.expect(&format!("{knot} doc list c"), 0, "");

    // A server that the user names on its own is waited for too, and then used with a warning.
    let at = |server: &Server| format!("KNOT_TOKEN={admin} KNOT_SERVER={} knot", server.setup.url());
    let at_b = at(&b);
    a.restart();
    missed_by(&mut a, &mut b, |_| shell.run(&format!("{at_b} doc put c/alone {{}}")));
    shell.expect(&format!("{} doc list c", at(&a)), 0, "lacks your latest writes");
    b.restart();

    for home in ["HOME=", "HOME=/dev/null"] {
        shell.run(&format!("{home} {knot} doc put c/homeless {{}}"));
    }

    // Another installation takes over the URL.
    shell.run(&format!("{knot} doc put c/before {{}}"));
    b.kill();
    let _other = Server::start(Setup { cluster: None, ..b.setup.clone() });
    shell.expect(&format!("{knot} doc put c/before {{}}"), 0, "created");
}

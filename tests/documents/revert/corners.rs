//! Changes that cannot be told apart, deadlines, partitions and races.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::{Value, json};
use steps::revert::{documents, now, path, revert, run, user};
use support::accounts::standalone;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Client, Setup};

use super::{MERGE, column};

fn add(client: &Client, key: &str, by: i64) {
    client.patch(&path(key), "application/vnd.knot.increment+json", &json!({"pointer": "/n", "by": by})).expect(200);
}

#[test]
fn what_another_user_has_built_on_stays_and_is_named() {
    let server = standalone();
    let (ann, bob) = (user(&server, "ann"), user(&server, "bob"));
    for key in ["counter", "own", "repaired", "replaced", "recreated"] {
        bob.put(&path(key), &json!({"n": 10, "list": ["x", "y"], "text": "old"})).expect(201);
    }
    let time = now();
    add(&ann, "counter", 100);
    ann.patch(&path("counter"), MERGE, &json!({"text": "bad"})).expect(200);
    add(&bob, "counter", 1);
    add(&bob, "own", 1);
    add(&ann, "own", 100);
    ann.patch(&path("repaired"), MERGE, &json!({"list": ["y"]})).expect(200);
    bob.patch(&path("repaired"), MERGE, &json!({"list": ["y", "x"]})).expect(200);
    ann.patch(&path("replaced"), MERGE, &json!({"text": "bad"})).expect(200);
    bob.patch(&path("replaced"), MERGE, &json!({"text": "new"})).expect(200);
    ann.delete(&path("recreated")).expect(200);
    bob.put(&path("recreated"), &json!({"b": 1})).expect(201);
    ann.put(&path("created"), &json!({"a": 1})).expect(201);
    bob.patch(&path("created"), MERGE, &json!({"b": 1})).expect(200);

    for actions in [json!({"counter": "changed", "own": "changed"}), json!({})] {
        let report = revert(&server, &format!("c --to {time} --by ANN"), 1);
        let entangled: Value =
            ["counter", "created", "recreated", "repaired"].map(|key| (key, "entangled")).into_iter().collect();
        assert_eq!((column(&report, "action"), column(&report, "reason")), (actions, entangled));
        assert_eq!(column(&report, "kept")["replaced"], json!(["/text"]));
        let expected = json!({
            "counter": {"n": 111, "list": ["x", "y"], "text": "old"},
            "own": {"n": 11, "list": ["x", "y"], "text": "old"},
            "repaired": {"n": 10, "list": ["y", "x"], "text": "old"},
            "replaced": {"n": 10, "list": ["x", "y"], "text": "new"},
            "recreated": {"b": 1},
            "created": {"a": 1, "b": 1},
        });
        assert_eq!(documents(&server), expected);
    }
    add(&bob, "own", 1);
    assert_eq!(bob.get(&path("own")).json()["n"], 12);
}

#[test]
fn any_value_returns_exactly_and_its_text_stays_text() {
    let server = standalone();
    let admin = server.client();
    let values = [
        json!({"a/b~\u{1b}[2J": null, "n": 1.0, "o": {}, "big": u64::MAX, "l": [null, {"x": null}]}),
        json!({"n": 1, "o": 7, "l": {"x": {"y": 1}}}),
        json!({"n": {"m": {}}, "o": {"p": [1]}, "l": {"x": {}}}),
        json!({}),
    ];
    let write = |value| {
        assert!(admin.put(&path("a"), value).status <= 201);
        (now(), value)
    };
    let versions: Vec<(String, &Value)> = values.iter().map(write).collect();
    for at in [0, 1, 2, 1, 0, 2, 0, 3] {
        let (time, value) = &versions[at];
        let printed = run(&server.setup.url(), &admin, &format!("c --to {time}"));
        assert!(printed.code == 0 && !printed.out.contains('\u{1b}'), "{}{}", printed.out, printed.err);
        assert_eq!(admin.get(&path("a")).json(), **value);
    }
}

#[test]
fn deadlines_stay_and_expired_documents_return_only_on_request() {
    let server = standalone();
    let (admin, ann) = (server.client(), user(&server, "ann"));
    admin.put(&path("lease?ttl=1h"), &json!({"n": 0})).expect(201);
    admin.put(&path("short"), &json!({"n": 0})).expect(201);
    let time = now();
    ann.patch(&path("lease"), MERGE, &json!({"n": 1})).expect(200);
    ann.put(&path("short?ttl=1s"), &json!({"n": 1})).expect(200);
    cluster::wait_until_answers([&server], &path("short"), 410);

    let actions = |flags: &str| column(&revert(&server, &format!("c --to {time}{flags}"), 0), "action");
    assert_eq!(actions(""), json!({"lease": "changed", "short": "expired"}));
    assert_eq!(actions(" --by ann"), json!({"short": "expired"}));
    assert_eq!(documents(&server), json!({"lease": {"n": 0}}));
    assert_eq!(actions(" --by ann --include-expired"), json!({"short": "restored"}));
    assert_eq!(documents(&server), json!({"lease": {"n": 0}, "short": {"n": 0}}));
    let has_deadline = |key| admin.get(&path(key)).header("knot-expires-in").is_some();
    assert_eq!(["lease", "short"].map(has_deadline), [true, false]);
}

#[test]
fn concurrent_changes_stay_and_the_revert_reaches_every_server() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    let (ann, bob) = (user(&servers[0], "ann"), user(&servers[0], "bob"));
    let [ann_there, bob_there] = [&ann, &bob].map(|user| servers[1].client().with_token(user.token()));
    // Winners are arbitrary, so several documents take each part.
    let [fought, mixed] = ["fought", "mixed"].map(|name| Vec::from_iter((0..6).map(|at| format!("{name}{at}"))));
    let write = |client: &Client, keys: &[String], patch: Value| {
        keys.iter().for_each(|key| assert!(client.patch(&path(key), MERGE, &patch).status <= 201));
    };
    let late = ["late".to_owned()];
    write(&bob, &[&fought[..], &mixed, &late].concat(), json!({"a": "old"}));
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    servers[0].kill();
    write(&bob_there, &late, json!({"b": "early"}));
    let time = now();
    write(&bob_there, &fought, json!({"a": "bob"}));
    write(&ann_there, &mixed, json!({"a": "bad there"}));
    write(&bob_there, &mixed, json!({"a": "bob"}));
    servers[1].kill();
    servers[0].restart();
    write(&ann, &[&fought[..], &mixed, &late].concat(), json!({"a": "bad"}));
    servers[1].restart();
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    servers.iter_mut().for_each(support::Server::wait_until_ready);

    // The last change of `late` to arrive is from before the time.
    let report = revert(&servers[0], &format!("c --to {time} --prefix late"), 0);
    let names: Vec<&Value> = report["clocks"].as_array().unwrap().iter().map(|clock| &clock["name"]).collect();
    assert_eq!(names, ["n0", "n1"]);
    cluster::wait_until_reads(&servers, &path("late"), &json!({"a": "old", "b": "early"}));

    let printed = run(&servers[0].setup.url(), &servers[0].client(), &format!("c --to {time} --by ann"));
    for key in fought.iter().chain(&mixed) {
        let read = bob.get(&path(&format!("{key}?conflicts=true"))).json();
        let is_named = printed.out.contains(&format!("{key}: the conflict at /a")) && mixed.contains(key);
        let is_kept =
            if is_named { read["conflicts"][0]["values"][1]["value"] == "bob" } else { read["value"]["a"] == "bob" };
        assert!(is_kept, "{key}: {read}\n{}", printed.out);
    }
}

/// Forwards connections to `to`, and shows `before` each part of a request first.
fn relay(to: SocketAddr, before: impl FnMut(&str) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, before) = (format!("http://{}", listener.local_addr().unwrap()), Arc::new(Mutex::new(before)));
    thread::spawn(move || {
        for mut near in listener.incoming().flatten() {
            let (mut far, before) = (TcpStream::connect(to).unwrap(), Arc::clone(&before));
            let (mut from, mut back) = (far.try_clone().unwrap(), near.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut back));
            thread::spawn(move || {
                let mut bytes = [0; 8_192];
                while let Ok(length @ 1..) = near.read(&mut bytes) {
                    before.lock().unwrap()(&String::from_utf8_lossy(&bytes[..length]));
                    far.write_all(&bytes[..length]).unwrap();
                }
            });
        }
    });
    url
}

#[test]
fn a_write_during_the_revert_stays_and_is_named() {
    let server = standalone();
    let admin = server.client();
    for key in ["changed", "deleted", "unread", "quiet"] {
        admin.put(&path(key), &json!({"by": "old"})).expect(201);
    }
    let time = now();
    for key in ["changed", "created", "unread", "quiet"] {
        assert!(admin.put(&path(key), &json!({"by": "bad"})).status <= 201);
    }
    admin.delete(&path("deleted")).expect(200);
    let races = [("PATCH", "changed"), ("DELETE", "created"), ("PUT", "deleted"), ("GET", "unread")];
    let racer = admin.clone();
    let url = relay(server.address(), move |request| {
        for (_, key) in races.iter().filter(|(method, key)| request.starts_with(&format!("{method} {}", path(key)))) {
            racer.put(&path(key), &json!({"by": "racer"}));
        }
    });
    let printed = run(&url, &admin, &format!("c --to {time}"));
    assert_eq!((printed.code, printed.out.matches("written during the revert").count()), (1, 4), "{}", printed.out);
    let raced = json!({"by": "racer"});
    let expected =
        json!({"changed": raced, "created": raced, "deleted": raced, "unread": raced, "quiet": {"by": "old"}});
    assert_eq!(documents(&server), expected);
}

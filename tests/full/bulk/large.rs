//! Documents that exceed one change come back through imports, restores and `state set`.

use std::io::Write;
use std::net::TcpStream;

use serde_json::{Value, json};
use steps::bulk::knot;
use steps::bulk::large::{BIG, INCREMENT, TIMEOUT, assert_holds, import, text};
use support::accounts::standalone;
use support::output::assert_has;
use support::{Server, Setup, cluster, wait_for};

#[test]
fn a_grown_document_comes_back_in_every_way() {
    let server = standalone();
    let client = server.client();
    client.put(BIG, &json!({"a/~b": [[]], "none": null})).expect(201);
    for part in [text("\u{1}", 170_000), text("\"", 500_000), text("é", 450_000), json!({"none": null})] {
        let patch = json!([{"op": "add", "path": "/a~1~0b/0/-", "value": part}]);
        client.patch(BIG, "application/json-patch+json", &patch).expect(200);
    }
    let saved = client.get(BIG).json();
    knot(&server, "backup create b", 0);
    knot(&server, "state get --out s", 0);
    std::fs::write(server.config().with_file_name("e"), knot(&server, "doc export d", 0).0).unwrap();
    for way in [
        "backup restore b --document d/big",
        "backup restore b --collection d",
        "backup restore b --all",
        "doc import e",
        "state set --file s",
    ] {
        client.delete(BIG).expect(200);
        knot(&server, way, 0);
        assert_holds(&server, &saved);
        client.put(BIG, &json!({"a/~b": [1, [2]], "other": true})).expect(200);
        knot(&server, way, 0);
        assert_holds(&server, &saved);
        let etag = client.get(BIG).etag();
        assert_has(&knot(&server, way, 0).0, " 0 changed");
        let preview = knot(&server, &format!("{way} --dry-run"), 0).0;
        assert!(!preview.contains("d/big"), "{way}: {preview}");
        assert_eq!(client.get(BIG).etag(), etag, "{way}");
    }
    client.put(BIG, &saved).expect_error(413, "1048576 bytes");
}

#[test]
fn any_shape_replaces_any_other() {
    let server = standalone();
    let row = |id: usize, letter| json!({"id": id, "text": text(letter, 600_000)});
    let deep = (0..30).fold(json!([text("a", 700_000), null, text("b", 700_000)]), |inner, _| json!({"": inner}));
    // With the array, exactly the 99,000 fields and elements that a document may have.
    let numbers = |name: &str, count| json!({name: (0..count).map(|n| format!("{name}{n:010}")).collect::<Vec<_>>()});
    let shapes = [
        numbers("a", 98_999),
        numbers("b", 5_000),
        json!({"b": [row(1, "a"), row(2, "a"), 7, row(3, "a")]}),
        json!({"b": [row(1, "b"), row(4, "b"), row(3, "b")]}),
        json!({"b": deep}),
        json!({"b": text("c", 1_040_000), "c": {"d": text("d", 1_040_000), "e": 1.5}}),
    ];
    for (index, shape) in shapes.iter().enumerate() {
        let outcome = if index == 0 { " 1 created" } else { " 1 changed" };
        assert_has(&import(&server, shape, "--dry-run", 0), outcome);
        assert_has(&import(&server, shape, "", 0), outcome);
        assert_holds(&server, shape);
    }
    assert_has(&import(&server, &shapes[5], "--dry-run", 0), " 1 unchanged");
    let (x, y) = (text("x", 600_000), text("y", 600_000));
    assert_has(&import(&server, &json!({"b": null, "c": {"d": x}, "y": y}), "--mode merge", 0), " 1 changed");
    assert_holds(&server, &json!({"c": {"d": x, "e": 1.5}, "y": y}));
}

#[test]
fn a_full_document_is_replaced_and_a_larger_one_changes_nothing() {
    let server = standalone();
    let filled = |name: &str, parts: usize| json!({name: vec![text(name, 1_000_000); parts]});
    import(&server, &filled("z", 16), "", 0);
    import(&server, &filled("a", 16), "", 0);
    assert_holds(&server, &filled("a", 16));
    let etag = server.client().get(BIG).etag();
    for (value, words) in [
        (filled("b", 17), "beyond 16 MiB"),
        (json!({"a": text("a", 600_000), "b": text("b", 1 << 20)}), "a change of more than"),
        (json!({"a": vec![0; 1_100_000]}), "more than 99000 fields"),
    ] {
        assert_has(&import(&server, &value, "", 1), words);
        let body = json!({"documents": [{"collection": "d", "key": "big", "value": value}]}).to_string();
        assert_has(&server.client().request("POST", "/api/restore", &[], Some(body.as_bytes())).text(), words);
    }
    assert_eq!(server.client().get(BIG).etag(), etag);
}

/// Kills and restarts the server while it creates the document. Returns the part that it has written.
fn interrupt(server: &mut Server, value: &Value) -> Value {
    let line = json!({"key": "big", "value": value}).to_string();
    let head = format!(
        "POST /api/documents/d HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\ncontent-length: {}\r\n\r\n",
        std::fs::read_to_string(server.data_dir().join("admin.token")).unwrap().trim(),
        line.len()
    );
    // The kill races with the last step.
    wait_for("an interrupted write", TIMEOUT * 5, || {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream.write_all((head.clone() + &line).as_bytes()).unwrap();
        let exists = || server.client().get("/api/documents/d").text().contains("big").then_some(());
        wait_for("the first step", TIMEOUT, exists);
        server.kill();
        server.restart();
        let part = server.client().get(BIG).json();
        if part == *value {
            server.client().delete(BIG).expect(200);
        }
        (part != *value).then_some(part)
    })
}

#[test]
fn an_interrupted_creation_can_be_repeated() {
    let mut server = standalone();
    let rows: Vec<Value> = (0..8).map(|_| json!({"x": text("x", 600_000), "y/~": text("y", 600_000)})).collect();
    let value = json!({"a": 1, "rows": rows});
    for mode in ["create", "merge", "create", "replace"] {
        assert_eq!(interrupt(&mut server, &value)["a"], 1);
        assert_has(&import(&server, &value, &format!("--mode {mode} --dry-run"), 0), " 1 changed");
        assert_has(&import(&server, &value, &format!("--mode {mode}"), 0), " 1 changed");
        assert_holds(&server, &value);
        server.client().delete(BIG).expect(200);
    }
}

#[test]
fn a_creation_that_another_user_repeats_on_another_server_reads_as_one() {
    let mut servers = cluster::start(Setup::cluster(&["au"; 2]));
    let (admin, password) = (servers[1].client(), "correct horse battery");
    let post = |route: &str, body: Value| admin.post(route, &body).json();
    let role = post("/api/roles", json!({"name": "editor", "permissions": [1001, 1002]}))["role_id"].take();
    post("/api/users", json!({"username": "ann", "email": "ann@example.org", "password": password, "roles": [role]}));
    let session = post("/api/auth", json!({"email": "ann", "password": password}))["token"].take();
    cluster::wait_until_equal(&servers, TIMEOUT);
    let list =
        |letters: &str| json!({"list": letters.chars().map(|one| text(&one.to_string(), 600_000)).collect::<Vec<_>>()});
    servers[1].kill();
    import(&servers[0], &list("abc"), "", 0);
    servers[0].kill();
    servers[1].restart();
    let line = json!({"key": "big", "value": list("abcd")}).to_string();
    let ann = servers[1].client().with_token(session.as_str());
    assert_has(&ann.request("POST", "/api/documents/d", &[], Some(line.as_bytes())).text(), "201");
    servers[0].restart();
    cluster::wait_until_equal(&servers, TIMEOUT);
    servers.iter().for_each(|server| assert_holds(server, &list("abcd")));
}

#[test]
fn an_import_on_two_servers_inserts_each_element_once() {
    let mut servers = cluster::start(Setup::cluster(&["au"; 2]));
    servers[0].client().put(BIG, &json!({"list": []})).expect(201);
    let list =
        |letters: &str| json!({"list": letters.chars().map(|one| text(&one.to_string(), 600_000)).collect::<Vec<_>>()});
    let import_on_both = |servers: &mut Vec<Server>| {
        cluster::wait_until_equal(servers.iter(), TIMEOUT);
        // A server that is killed in its first sync stays unready without a peer. A write makes the end of it durable.
        servers[1].wait_until_ready();
        assert!(
            servers[1].client().patch("/api/documents/d/rounds", INCREMENT, &json!({"pointer": "/n", "by": 1})).status
                < 300
        );
        cluster::wait_until_equal(servers.iter(), TIMEOUT);
        // The first server gets as far as an interrupted import of the whole list would.
        servers[1].kill();
        import(&servers[0], &list("ab"), "", 0);
        servers[0].kill();
        servers[1].restart();
        import(&servers[1], &list("abcd"), "", 0);
        servers[0].restart();
        cluster::wait_until_equal(servers.iter(), TIMEOUT);
        servers.iter().for_each(|server| assert_holds(server, &list("abcd")));
    };
    import_on_both(&mut servers);
    // The document remembers the keys of those steps.
    servers[1].client().put(BIG, &json!({"list": []})).expect(200);
    import_on_both(&mut servers);
}

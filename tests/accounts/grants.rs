//! The laws of `docs/develop/grants.md`, on real servers.
//!
//! Every document that a test's user must not see has [`SECRET`] in its key and in its value.

mod feed;
mod leaves;
mod pages;
mod quotas;
pub(crate) mod shares;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use steps::grants::{SECRET, USE_TOKENS, User, fill, grants, keys};
use steps::leaves::fixture::{create, knot, path};
use support::accounts::{PASSWORD, standalone};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Client, Server, Setup, wait_for};

const MERGE: &str = "application/merge-patch+json";

#[test]
fn no_route_shows_or_changes_a_document_outside_the_grants() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[USE_TOKENS], &["write todos {user_id}:", "read k*"]);
    let root = User::new(&admin, "root", &[0, 4, 5, 7, 9, 12, 1000, 1001, 1002, USE_TOKENS], &[]);
    let (token, _) = root.token(&[], &["write todos own:", "read k*"]);
    let hidden = [format!("todos/{SECRET}"), format!("{SECRET}/{SECRET}")];
    fill(&admin, &hidden);
    let zoned = format!("/api/zones/au/documents/todos/{SECRET}");
    admin.put(&zoned, &json!({"name": SECRET})).expect(201);
    let etags = || [path(&hidden[0]), path(&hidden[1]), zoned.clone()].map(|path| admin.get(&path).expect(200).etag());
    let (before, description) = (etags(), admin.get("/api/openapi.json").json());
    let mut sent = 0;
    for (route, methods) in description["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            // Feeds have no end, and the logout would end the session.
            if ["/api/changes", "/api/feeds", "/api/auth/logout"].contains(&route.as_str()) {
                continue;
            }
            for collection in ["todos", SECRET, "knot.users"] {
                let value = |part: &'_ str| match part {
                    "{collection}" => collection.to_owned(),
                    "{key}" => SECRET.to_owned(),
                    "{zone}" => "au".to_owned(),
                    _ if part.starts_with('{') => "1".to_owned(),
                    _ => part.to_owned(),
                };
                let url = route.split('/').map(value).collect::<Vec<_>>().join("/");
                let (method, body) = (method.to_uppercase(), json!({"key": SECRET, "value": {}}).to_string());
                let is_filtered =
                    route == "/api/collections" || url.ends_with("/documents/todos") || url.ends_with("/batch/todos");
                let reads_own_settings = method == "GET" && url == "/api/collections/todos";
                for (client, is_token) in [(&ann.client, false), (&token, true)] {
                    let body = (method != "GET").then_some(body.as_bytes());
                    let reply = client.request(&method, &url, &[("content-type", MERGE)], body);
                    let what = format!("{method} {url}: {} {}", reply.status, reply.text());
                    // A bulk write repeats the keys that it was sent.
                    assert!(method == "POST" && is_filtered || !reply.text().contains(SECRET), "{what}");
                    let is_document = ["/documents/", "/automerge/", "/batch/"].iter().any(|part| route.contains(part));
                    let is_closed = is_document || is_token && operation["security"] != json!([]);
                    assert!(reply.status == 403 || is_filtered || reads_own_settings || !is_closed, "{what}");
                    sent += 1;
                }
                if !route.contains("{collection}") {
                    break;
                }
            }
        }
    }
    assert!(sent > 200, "{sent}");
    assert_eq!(etags(), before);
}

#[test]
fn a_grant_gives_single_documents_with_their_history_and_versions() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[], &["write todos {user_id}:", "read app.* public/"]);
    let bob = User::new(&admin, "bob", &[], &["write todos {user_id}:"]);
    for scope in ["/api", "/api/zones/au"] {
        let own = format!("{scope}/documents/todos/{}:1", ann.id);
        ann.client.get(&own).expect(404);
        ann.client.put(&own, &json!({"a": 1})).expect(201);
        ann.client.patch(&own, MERGE, &json!({"a": 2})).expect(200);
        let history = ann.client.get(&format!("{own}/history")).expect(200).json();
        let version = format!("{own}?at={}", history["data"][0]["hash"].as_str().unwrap());
        assert_eq!(ann.client.get(&version).expect(200).json(), json!({"a": 1}));
        // The answer does not depend on whether the document exists.
        for read in [own.clone(), format!("{own}/history"), version, format!("{own}?conflicts=true"), format!("{own}0")]
        {
            bob.client.get(&read).expect_error(403, "grants");
        }
        bob.client.request("HEAD", &own, &[], None).expect(403);
        bob.client.delete(&own).expect(403);
        ann.client.delete(&own).expect(200);
    }
    fill(
        &admin,
        &[
            "app.a/public/1",
            "app.a/public",
            "app/public/1",
            "todos/{user_id}:1".replace('{', "%7B").replace('}', "%7D").as_str(),
        ],
    );
    for (name, status) in [
        ("app.a/public/1", 200),
        ("app.a/public%2F1", 200),
        ("app.a/public", 403),
        ("app.a/public/history", 403),
        ("app/public/1", 403),
        ("todos/%7Buser_id%7D:1", 403),
    ] {
        ann.client.get(&path(name)).expect(status);
    }
    ann.client.put(&path("app.a/public/1"), &json!({})).expect(403);
    let whoami = ann.client.get("/api/users/whoami").json();
    assert_eq!(whoami["grants"], grants(&["read app.* public/", "write todos {user_id}:"]));
}

#[test]
fn lists_counts_and_queries_equal_those_of_a_collection_with_only_the_granted_documents() {
    let server = standalone();
    let admin = server.client();
    let granted = ["read all b:", "write al* d", "read all d:1", "read all none", "read * f:", "read all zz"];
    let ann = User::new(&admin, "ann", &[], &granted);
    let mut visible = 0;
    for (number, key) in
        ('a'..='g').flat_map(|letter| [":1", ":2", "x"].map(|end| format!("{letter}{end}"))).enumerate()
    {
        let value = json!({"n": number * 8 % 21, "odd": number % 2 == 1});
        admin.put(&path(&format!("all/{key}")), &value).expect(201);
        if ["b:1", "b:2", "d:1", "d:2", "dx", "f:1", "f:2"].contains(&key.as_str()) {
            admin.put(&path(&format!("part/{key}")), &value).expect(201);
            visible += 1;
        }
    }
    for range in ["", "&prefix=d", "&prefix=d:", "&prefix=b", "&prefix=c", "&key=a:1&key=b:1&key=f:2", "&key=c:1"] {
        for query in ["", "&where=odd.eq.true", "&order=n.desc", "&order=odd,n&where=n.gt.3&fields=n", "&values=false"]
        {
            for limit in [1, 2, 100] {
                let query = format!("?limit={limit}&count=true{range}{query}");
                let (ours, theirs) = (format!("all{query}"), format!("part{query}"));
                assert_eq!(keys(&ann.client, &ours), keys(&admin, &theirs), "{query}");
                let (ours, theirs) = (ann.client.get(&path(&ours)).json(), admin.get(&path(&theirs)).json());
                assert_eq!((&ours["count"], &ours["next"]), (&theirs["count"], &theirs["next"]), "{query}");
            }
        }
    }
    fill(&admin, &[format!("{SECRET}/a")]);
    let collections = ann.client.get("/api/collections").expect(200).json();
    let shown: Vec<_> = collections["data"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| json!([row["name"], row["documents"], row["bytes"]]))
        .collect();
    assert_eq!(shown, [json!(["all", visible, null]), json!(["part", 2, null])]);
}

#[test]
fn a_bulk_write_refuses_each_record_outside_the_grants() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[], &["write todos own:", "read todos"]);
    fill(&admin, &["todos/other:1"]);
    // This value needs several changes.
    let large = json!({"parts": vec!["x".repeat(1_000); 1_300]});
    let records = [
        json!({"key": "other:1", "deleted": true}),
        json!({"key": "own:1", "value": {"a": 1}}),
        json!({"key": "other:2", "value": large}),
        json!({"key": "other:1", "value": {"a": 1}}),
        json!({"key": "own:2", "value": large}),
    ];
    let body: String = records.iter().map(|record| format!("{record}\n")).collect();
    for (query, stored) in [("?dry_run=true", &["other:1"][..]), ("", &["other:1", "own:1", "own:2"])] {
        let reply = ann.client.request("POST", &path(&format!("todos{query}")), &[], Some(body.as_bytes())).expect(200);
        let lines: Vec<Value> = reply.text().lines().map(|line| line.parse().unwrap()).collect();
        let statuses: Vec<_> = lines.iter().filter_map(|line| line["status"].as_u64()).collect();
        assert_eq!((statuses, &lines[5]["failed"]), (vec![403, 201, 403, 403, 201], &json!(3)), "{query}");
        assert_eq!(keys(&admin, "todos?values=false"), stored);
    }
    assert_eq!(admin.get(&path("todos/other:1")).json()["name"], "todos/other:1");
    ann.client.request("POST", &path("notes"), &[], Some(b"{\"key\": \"own:1\"}")).expect(403);
}

#[test]
fn a_token_gets_what_its_user_its_scopes_and_its_grants_all_allow() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[USE_TOKENS], &["write a x", "read b"]);
    let names = ["a/x1", "a/xy1", "a/y1", "b/x1", "b/y1", "c/x1"];
    fill(&admin, &names);
    // One letter for each document: `w` if writable, `r` if only readable.
    let rights = |client: &Client| -> String {
        let right = |name| match (client.get(&path(name)).status, client.patch(&path(name), MERGE, &json!({})).status) {
            (200, 200) => 'w',
            (200, 403) => 'r',
            (403, 403) => '-',
            other => panic!("{name}: {other:?}"),
        };
        names.map(right).iter().collect()
    };
    let scoped = |scopes: &[&str]| {
        admin.with_token(Some(&create(&ann.client, "tokens", "token", &json!({"name": "t", "scopes": scopes}))))
    };
    let (all, all_path) = ann.token(&[], &["write *"]);
    for (client, expected) in [
        (&ann.client, "ww-rr-"),
        (&scoped(&[]), "ww-rr-"),
        (&scoped(&["read"]), "rr-rr-"),
        (&scoped(&["documents:a"]), "ww----"),
        (&scoped(&["leaf"]), "------"),
        (&all, "ww-rr-"),
        (&ann.token(&[], &[]).0, "------"),
        (&ann.token(&[], &["write a xy", "read a", "write b y"]).0, "rw--r-"),
        (&ann.token(&["read"], &["write a"]).0, "rr----"),
        (&ann.token(&["documents:b"], &["write * x"]).0, "---r--"),
        (&ann.token(&["leaf"], &["write *"]).0, "------"),
    ] {
        assert_eq!(rights(client), expected);
    }
    ann.set_grants(&admin, &["write c", "read a y"]);
    assert_eq!(rights(&all), "--r--w");
    ann.client.put(&all_path, &json!({"scopes": [], "grants": grants(&["read c"])})).expect(200);
    ann.client.put(&all_path, &json!({"name": "renamed"})).expect(200);
    assert_eq!(rights(&all), "-----r");
    all.post("/api/tokens", &json!({"name": "wider"})).expect(403);

    let plain = ann.client.post("/api/tokens", &json!({"name": "zz"})).json();
    let listed = || ann.client.get("/api/tokens").json().as_array().unwrap().last().unwrap()["grants"].clone();
    assert_eq!(listed(), Value::Null);
    ann.client.put(&format!("/api/tokens/{}", plain["token_id"].as_str().unwrap()), &json!({"grants": []})).expect(200);
    assert_eq!((listed(), rights(&admin.with_token(plain["token"].as_str())).as_str()), (json!([]), "------"));
}

#[test]
fn nobody_gives_or_takes_a_grant_without_holding_its_documents() {
    let server = standalone();
    let admin = server.client();
    let manager = User::new(&admin, "manager", &[0, 5], &["write team.* t:", "read wiki", "write todos {user_id}:"]);
    let by = &manager.client;
    for (number, (grant, status)) in [
        ("write team.a t:{user_id}", 201),
        ("read team.a* t:1", 201),
        ("read wiki {user_id}", 201),
        ("write wiki", 403),
        ("read wiki*", 403),
        ("read team* t:", 403),
        ("read team.a t", 403),
        // The same text gives other documents to other users.
        ("read todos {user_id}:", 403),
    ]
    .into_iter()
    .enumerate()
    {
        by.post("/api/roles", &json!({"name": format!("r{number}"), "grants": grants(&[grant])})).expect(status);
    }
    by.post("/api/roles", &json!({"name": "all", "permissions": [1001]})).expect(403);

    let bob = User::new(&admin, "bob", &[], &["write todos {user_id}:"]);
    let eve = User::new(&admin, "eve", &[], &["read payroll"]);
    let (role, user) = (format!("/api/roles/{}", eve.role), format!("/api/users/{}", bob.id));
    by.put(&role, &json!({"grants": []})).expect_error(403, "read:payroll");
    by.delete(&role).expect(403);
    by.put(&user, &json!({"password": "now it is mine"})).expect(403);
    by.delete(&user).expect(403);
    by.put(&format!("/api/users/{}", manager.id), &json!({"roles": [manager.role, eve.role]})).expect(403);
    by.post("/api/users", &json!({"username": "new", "password": PASSWORD, "roles": [eve.role]})).expect(403);
    bob.client.put(&user, &json!({"timezone": "Europe/Rome"})).expect(200);
    let reader = User::new(&admin, "reader", &[], &["read wiki"]);
    by.put(&format!("/api/users/{}", reader.id), &json!({"active": false})).expect(200);
}

#[test]
fn invalid_grants_are_refused_with_the_reason() {
    let server = standalone();
    let many: Vec<String> = (0..65).map(|number| format!("read c{number}")).collect();
    for (granted, words) in [
        (grants(&["read knot.users"]), "system collections"),
        (grants(&["read a*b"]), "a collection is a name"),
        (grants(&["own a"]), "`read` or `write`"),
        (grants(&["read a {userid}"]), "braces"),
        (grants(&["read a ann:*"]), "not a pattern"),
        (grants(&[&format!("read a {}", "p".repeat(257))]), "256 bytes"),
        (grants(&many.iter().map(String::as_str).collect::<Vec<_>>()), "at most 64"),
        (json!([{"collection": "a", "prefx": "p", "access": "read"}]), "prefx"),
        (json!([{"collection": "a"}]), "access"),
    ] {
        server.client().post("/api/roles", &json!({"name": "r", "grants": granted})).expect_error(400, words);
    }
}

#[test]
fn concurrent_edits_of_a_role_merge_into_grants_that_were_written() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb"]));
    let admin = servers[0].client();
    let users = [User::new(&admin, "ann", &[], &["read a x", "write gone"]), User::new(&admin, "bob", &[], &[])];
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    // Merging these field by field would give `write a`.
    let edits = [&["write a x"][..], &["read a", "write gone"]];
    servers[1].stop();
    users.iter().for_each(|user| user.set_grants(&admin, edits[0]));
    servers[0].stop();
    servers[1].restart();
    users.iter().for_each(|user| user.set_grants(&servers[1].client(), edits[1]));
    servers[0].restart();
    // Ann's role had a grant for `a x`. Its removal beats the concurrent change of its access.
    let merged = [&["read a"][..], &["read a", "write a x", "write gone"]];
    for server in &servers {
        for (user, merged) in users.iter().zip(merged) {
            wait_for("both edits are merged", SPREAD_TIMEOUT, || {
                let role = server.client().get(&format!("/api/roles/{}", user.role)).json();
                (role["grants"] == grants(merged)).then_some(())
            });
        }
    }
}

#[test]
fn the_command_line_edits_and_shows_grants() {
    let server = standalone();
    knot(&server, "role create Todo --grant write:todos/{user_id}: --grant read:flags", 0);
    knot(&server, "role update Todo --allow 1003", 0);
    let shown = |server: &Server| -> BTreeSet<String> {
        knot(server, "role show Todo", 0).lines().skip(1).map(|line| line.trim().to_owned()).collect()
    };
    let expected = ["Use API Tokens", "grant read:flags", "grant write:todos/{user_id}:"];
    assert_eq!(shown(&server), expected.map(str::to_owned).into());
    assert!(knot(&server, "role update Todo --grant todos", 2).contains("ACCESS:COLLECTION"));

    let admin = server.client();
    let ann = User::new(&admin, "ann", &[USE_TOKENS], &["write todos own:"]);
    fill(&admin, &["todos/own:1", "todos/own:2", &format!("todos/{SECRET}"), &format!("{SECRET}/own:1")]);
    let session = format!("--token={}", ann.client.token().unwrap());
    let token =
        format!("--token={}", knot(&server, &format!("token create t --grant write:*/own:1 {session}"), 0).trim());
    assert!(knot(&server, &format!("token list {session}"), 0).contains("write:*/own:1"));
    let export = knot(&server, &format!("doc export --all {token}"), 0);
    assert!(export.contains("own:1") && !export.contains("own:2") && !export.contains(SECRET), "{export}");

    knot(&server, "role update Todo --no-grants", 0);
    assert_eq!(shown(&server), ["Use API Tokens".to_owned()].into());
}

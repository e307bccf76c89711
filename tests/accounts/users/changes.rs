//! `current_password`, `add_*` and `remove_*`, `If-Match` on records, and the retention of audit entries.

use std::time::Duration;

use serde_json::{Value, json};
use steps::leaves::fixture::create;
use steps::operate::Shell;
use support::accounts::{ADMINISTRATOR, PASSWORD, create_role, create_user, log_in, try_log_in};
use support::{Client, Reply, wait_for};

use super::{create_app_role, post_form, start};

fn write_if(client: &Client, method: &str, path: &str, condition: (&str, &str), body: &Value) -> Reply {
    client.request(method, path, &[condition], (method == "PUT").then_some(body.to_string().as_bytes()))
}

#[test]
fn a_session_alone_cannot_take_over_its_account() {
    let server = start(&[]);
    let admin = server.client();
    let id = create_user(&admin, "ann", &[ADMINISTRATOR]);
    let (ann, path) = (log_in(&admin, "ann"), format!("/api/users/{id}"));
    let token = ann.with_token(ann.post("/api/tokens", &json!({"name": "ci"})).json()["token"].as_str());
    for field in ["password", "username", "email", "ssh_public_key", "github_username"] {
        let value = if field == "email" { "thief@example.org" } else { "the-thief" };
        for thief in [&ann, &token] {
            thief.put(&path, &json!({field: value})).expect_error(403, field);
        }
    }
    ann.put(&path, &json!({"email": "thief@example.org", "current_password": "a guess"})).expect(401);
    ann.put(&path, &json!({"email": "ann@example.org", "timezone": "Europe/Rome"})).expect(200);
    for page in ["/profile".to_owned(), format!("/users/{id}")] {
        let form = format!(
            "was={}&username=ann&active=on&role={ADMINISTRATOR}&timezone=Europe/Rome&email=",
            crate::web::pages::marks(&ann.get(&page).text()),
        );
        assert!(
            post_form(&ann, &page, &format!("{form}thief@example.org")).expect(403).text().contains("current password")
        );
        post_form(&ann, &page, &format!("{form}{}@example.org&present=correct+horse+battery", page.len())).expect(303);
    }
    try_log_in(&admin, "ann").expect(200);
    let (shell, command) = (Shell::on(&server), format!("KNOT_TOKEN={} knot user password ann", ann.token().unwrap()));
    shell.expect(&format!("echo 'a new password' | {command}"), 2, "current password");
    shell.run(&format!("printf '%s\\n' 'a new password' '{PASSWORD}' | {command}"));
    try_log_in(&admin, "ann").expect(401);
}

#[test]
fn single_changes_leave_the_rest_of_a_set_alone() {
    let server = start(&[]);
    let admin = server.client();
    let [kept, old, new] = ["kept", "old", "new"].map(|name| create_role(&admin, name, &[1003]));
    let path = format!("/api/users/{}", create_user(&admin, "bob", &[&kept, &old]));
    for body in [
        json!({"remove_roles": [old]}),
        json!({"add_roles": [new]}),
        json!({"add_roles": [new], "remove_roles": [old]}),
    ] {
        admin.put(&path, &body).expect(200);
    }
    admin.put(&path, &json!({"roles": [], "add_roles": [old]})).expect(400);
    admin.put(&path, &json!({"add_roles": [old], "remove_roles": [old]})).expect(400);
    let bob = log_in(&admin, "bob");
    bob.put(&path, &json!({"add_roles": [old]})).expect(403);
    let names: Vec<Value> =
        bob.get("/api/roles").json()["roles"].as_array().unwrap().iter().map(|it| it["name"].clone()).collect();
    assert_eq!(names, ["kept", "new"], "a user sees only their own roles");

    let grant = |name: &str| json!({"collection": name, "prefix": "", "access": "read"});
    let role = format!("/api/roles/{kept}");
    admin
        .put(&role, &json!({"add_grants": [grant("a"), {"collection": "b", "access": "read", "share": true}]}))
        .expect(200);
    admin.put(&role, &json!({"add_grants": [grant("c")], "remove_grants": [grant("b")]})).expect(200);
    assert_eq!(admin.get(&role).json()["grants"], json!([grant("a"), grant("c")]));
    let token = format!("/api/tokens/{}", create(&bob, "tokens", "token_id", &json!({"name": "ci"})));
    bob.put(&token, &json!({"add_grants": [grant("a")]})).expect(400);
    bob.put(&token, &json!({"grants": [grant("a"), grant("b")]})).expect(200);
    bob.put(&token, &json!({"add_grants": [grant("c")], "remove_grants": [grant("a")]})).expect(200);
    assert_eq!(bob.get("/api/tokens").json()[0]["grants"], json!([grant("b"), grant("c")]));
}

#[test]
fn deleted_groups_leave_room_for_others() {
    let server = start(&[]);
    let admin = server.client();
    let groups: Vec<String> =
        (0..257).map(|n| create(&admin, "groups", "group_id", &json!({"name": format!("g{n}")}))).collect();
    let path = format!("/api/users/{}", create_user(&admin, "bob", &[]));
    admin.put(&path, &json!({"groups": groups[..256]})).expect(200);
    admin.put(&path, &json!({"add_groups": [groups[256]]})).expect(400);
    admin.delete(&format!("/api/groups/{}", groups[0])).expect(200);
    admin.put(&path, &json!({"add_groups": [groups[256]]})).expect(200);
}

#[test]
fn every_record_honours_conditions() {
    let server = start(&[]);
    create_user(&server.client(), "ann", &[ADMINISTRATOR]);
    let ann = log_in(&server.client(), "ann");
    let record = |kind: &str, body: Value| {
        format!("/api/{kind}s/{}", create(&ann, &format!("{kind}s"), &format!("{kind}_id"), &body))
    };
    let template = record("template", json!({"name": "t", "job": "image: a"}));
    let space = json!({"name": "s", "template_id": template.rsplit('/').next()});
    let records = [
        (record("user", json!({"username": "bob", "password": PASSWORD})), "username"),
        (record("role", json!({"name": "r"})), "name"),
        (record("group", json!({"name": "g"})), "name"),
        (record("templatevar", json!({"name": "v"})), "name"),
        (record("token", json!({"name": "k"})), "name"),
        (record("space", space), "note"),
        (template, "name"),
        ("/api/collections/todos".to_owned(), "ttl"),
    ];
    for (path, field) in records {
        let is_token = path.starts_with("/api/tokens");
        let etag = || {
            if is_token {
                ann.get("/api/tokens").json()[0]["etag"].to_string()
            } else {
                ann.get(&path).expect(200).etag()
            }
        };
        let values = if field == "ttl" { ["1h", "2h"] } else { ["first", "second"] };
        let [first, second] = values.map(|value| json!({field: value}));
        let stale = etag();
        write_if(&ann, "PUT", &path, ("if-match", &stale), &first).expect(200);
        let current = etag();
        assert_eq!(write_if(&ann, "PUT", &path, ("if-match", &stale), &second).expect(412).etag(), current, "{path}");
        write_if(&ann, "PUT", &path, ("if-none-match", "*"), &second).expect(412);
        assert_eq!(etag(), current, "{path}");
        if field != "ttl" {
            write_if(&ann, "DELETE", &path, ("if-match", &stale), &second).expect(412);
            write_if(&ann, "DELETE", &path, ("if-match", &current), &second).expect(200);
        }
    }
}

#[test]
fn of_concurrent_writes_with_one_etag_only_one_succeeds() {
    let server = start(&[]);
    let admin = server.client();
    let path = format!("/api/users/{}", create_user(&admin, "bob", &[]));
    let etag = admin.get(&path).etag();
    // A password makes a request give up the lock while it hashes.
    let write = |n: u32| {
        write_if(
            &admin,
            "PUT",
            &path,
            ("if-match", &etag),
            &json!({"max_spaces": n, "password": format!("password {n}")}),
        )
    };
    let statuses = std::thread::scope(|scope| {
        [1, 2, 3, 4].map(|n| scope.spawn(move || write(n).status)).map(|it| it.join().unwrap())
    });
    assert_eq!(statuses.iter().filter(|status| **status == 200).count(), 1, "{statuses:?}");
    let winner = format!("password {}", admin.get(&path).json()["max_spaces"]);
    admin.post("/api/auth", &json!({"email": "bob", "password": winner})).expect(200);
}

#[test]
fn the_audit_entries_of_a_browsers_writes_follow_the_retention() {
    let server = start(&[("KNOT_HISTORY", "1s")]);
    let admin = server.client();
    let id = create_user(&admin, "ann", &[&create_app_role(&admin)]);
    let (ann, item) = (log_in(&admin, "ann"), format!("/api/documents/todos/{id}:1"));
    ann.put(&item, &json!({})).expect(201);
    ann.delete(&item).expect(200);
    wait_for("only the entries of accounts are left", Duration::from_secs(90), || {
        let log = admin.get("/api/documents/knot.audit").text();
        assert!(log.contains("user.create"));
        (!log.contains("document.")).then_some(())
    });
}

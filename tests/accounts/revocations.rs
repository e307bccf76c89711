//! The laws of `docs/operate/revocation.md` that the swarm cannot judge: here the wider change comes last.

use serde_json::{Value, json};
use steps::grants::{OWN, USE_TOKENS, User, add_grant, grant, grants, put, share};
use steps::leaves::fixture::create;
use steps::operate::Shell;
use steps::users::{enrol, is_valid, pair, partitioned, with_code};
use support::accounts::{ADMINISTRATOR, PASSWORD, create_user, log_in};
use support::{Client, Server};

fn accepts(server: &Server, password: &str) -> bool {
    server.client().post("/api/auth", &json!({"email": "ann", "password": password})).status == 200
}

fn change_password(client: &Client, path: &str, password: &str) -> Client {
    let session = log_in(client, "ann");
    session.put(path, &json!({"password": password, "current_password": PASSWORD})).expect(200);
    session
}

fn pair_with_ann() -> (Vec<Server>, String) {
    let servers = pair(None);
    let path = format!("/api/users/{}", create_user(&servers[0].client(), "ann", &[]));
    (servers, path)
}

#[test]
fn a_reset_beats_what_a_thief_does_with_the_old_password() {
    let (mut servers, ann) = pair_with_ann();
    let (_, thief) = partitioned(
        &mut servers,
        |admin| admin.put(&ann, &json!({"password": "after the reset"})).expect(200),
        |server| change_password(server, &ann, "of the thief"),
    );

    assert!(!is_valid(&thief));
    for server in &servers {
        assert!(accepts(server, "after the reset") && !accepts(server, "of the thief") && !accepts(server, PASSWORD));
    }
}

#[test]
fn concurrent_passwords_work_only_if_they_are_equal() {
    let (mut servers, ann) = pair_with_ann();
    let retry = |server: &Client| change_password(server, &ann, PASSWORD);
    partitioned(&mut servers, retry, retry);
    assert!(accepts(&servers[0], PASSWORD));

    partitioned(&mut servers, retry, |server| change_password(server, &ann, "of the thief"));
    assert!(!accepts(&servers[0], PASSWORD) && !accepts(&servers[0], "of the thief"));

    servers[0].client().put(&ann, &json!({"password": PASSWORD})).expect(200);
    assert!(accepts(&servers[0], PASSWORD));
}

#[test]
fn the_factor_after_a_reset_beats_a_concurrent_one() {
    let (mut servers, ann) = pair_with_ann();
    let (own, thief) = partitioned(
        &mut servers,
        |admin| {
            admin.delete(&format!("{ann}/factor")).expect(200);
            enrol(admin, "ann")
        },
        |server| {
            // More edits make this side the winner of an ordinary merge.
            (0..3).for_each(|_| drop(change_password(server, &ann, PASSWORD)));
            enrol(server, "ann")
        },
    );

    with_code(&servers[1].client(), &thief.recovery[0]).expect(401);
    with_code(&servers[1].client(), &own.recovery[0]).expect(200);
}

#[test]
fn the_narrower_quota_and_access_win() {
    let mut servers = pair(None);
    let admin = servers[0].client();
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&admin, name, &[], &[OWN]));
    let change = |server: &Client, grant: Value, access: &str| {
        add_grant(server, &bob, &grant).expect(200);
        share(&server.with_token(ann.client.token()), "bob", access, "{user_id}:");
    };
    partitioned(
        &mut servers,
        |one| change(one, grant("own", 1, 900), "read"),
        |two| change(two, grant("own", 5, 90), "write"),
    );

    let limits = || {
        let quotas = bob.client.get("/api/quotas").json();
        let quotas = quotas["data"].as_array().unwrap().iter();
        quotas.map(|quota| json!([quota["max_documents"], quota["max_bytes"]])).collect::<Value>()
    };
    let shared = format!("{}:1", ann.id);
    assert_eq!(limits(), json!([[1, 90]]));
    put(&bob.client, &shared).expect(403);

    change(&admin, grant("own", 2, 100), "write");
    assert_eq!(limits(), json!([[2, 100]]));
    put(&bob.client, &shared).expect(201);
}

#[test]
fn a_grant_survives_repeated_clashes_of_its_quota() {
    let mut servers = pair(None);
    let ann = User::new(&servers[0].client(), "ann", &[], &[]);
    let limit = |server: &Client, documents| add_grant(server, &ann, &grant("a", documents, 90)).expect(200);
    for _ in 0..2 {
        partitioned(&mut servers, |one| limit(one, 5), |two| limit(two, 50));
        assert_eq!(ann.client.get("/api/quotas").json()["data"][0]["max_documents"], 5);
    }
}

#[test]
fn a_user_keeps_the_ssh_keys_that_both_sides_have_kept() {
    let (mut servers, ann) = pair_with_ann();
    let set = |admin: &Client, keys: &str| admin.put(&ann, &json!({"ssh_public_key": keys})).expect(200);
    set(&servers[0].client(), "desk\nlaptop\nphone");
    partitioned(&mut servers, |one| set(one, "desk\nphone"), |two| set(two, "desk\nlaptop"));
    assert_eq!(servers[1].client().get(&ann).json()["ssh_public_key"], "desk");

    set(&servers[1].client(), "desk\nlaptop");
    assert_eq!(servers[1].client().get(&ann).json()["ssh_public_key"], "desk\nlaptop");
}

#[test]
fn a_template_that_loses_one_group_on_each_side_is_open_to_nobody() {
    let mut servers = pair(None);
    let admin = servers[0].client();
    let template = json!({"name": "shell", "job": "image: a", "groups": ["db", "web"]});
    let path = format!("/api/templates/{}", create(&admin, "templates", "template_id", &template));
    let set = |admin: &Client, group: &str| admin.put(&path, &json!({"groups": [group]})).expect(200);

    partitioned(&mut servers, |one| set(one, "db"), |two| set(two, "web"));
    assert_eq!(admin.get(&path).json()["groups"], json!(["(nobody)"]));

    set(&admin, "web");
    assert_eq!(admin.get(&path).json()["groups"], json!(["web"]));
}

#[test]
fn a_token_keeps_what_both_sides_allow() {
    let mut servers = pair(None);
    let ann = User::new(&servers[0].client(), "ann", &[USE_TOKENS], &[]).client;
    let both = grants(&["read a", "read b"]);
    // The field, its first value, the two changes, and their result.
    let cases = [
        ("scopes", json!([]), [json!(["documents:a"]), json!(["read"])], json!(["none"])),
        ("scopes", json!(["leaf", "read"]), [json!([]), json!(["read"])], json!(["read"])),
        ("grants", Value::Null, [both, grants(&["write a"])], grants(&["read a"])),
    ];

    let mut paths = Vec::new();
    for (number, (field, first, ..)) in cases.iter().enumerate() {
        let token = ann.post("/api/tokens", &json!({"name": number.to_string(), *field: first})).expect(201).json();
        paths.push(format!("/api/tokens/{}", token["token_id"].as_str().unwrap()));
    }
    let change = |server: &Client, side: usize| {
        for (path, (field, _, changes, _)) in paths.iter().zip(&cases) {
            server.with_token(ann.token()).put(path, &json!({*field: changes[side]})).expect(200);
        }
    };

    partitioned(&mut servers, |one| change(one, 0), |two| change(two, 1));
    let merged = ann.get("/api/tokens").json();
    change(&ann, 0);
    let changed = ann.get("/api/tokens").json();
    for (number, (field, _, changes, expected)) in cases.iter().enumerate() {
        assert_eq!((&merged[number][field], &changed[number][field]), (expected, &changes[0]));
    }
}

#[test]
fn a_state_file_lacks_a_role_that_has_lost() {
    let (mut servers, ann) = pair_with_ann();
    let change = |server: &Client, field: &str| server.put(&ann, &json!({field: [ADMINISTRATOR]})).expect(200);
    partitioned(&mut servers, |one| change(one, "remove_roles"), |two| change(two, "add_roles"));

    let admin = servers[0].client();
    let shell = Shell::on(&servers[0]);
    shell.run("knot state get --out state.json");
    admin.put(&ann, &json!({"zone": "au"})).expect(200);
    shell.run("knot state set --file state.json");

    let restored = admin.get(&ann).json();
    assert_eq!((&restored["roles"], &restored["zone"]), (&json!([]), &json!("")));
}

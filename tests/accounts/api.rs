//! Users, roles, tokens and sessions over HTTP.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use support::accounts::{ADMINISTRATOR, PASSWORD, create_role, create_user, log_in, standalone};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Client, Server, Setup, wait_for};

fn events(client: &Client) -> BTreeSet<String> {
    let log = client.get("/api/audit-logs?max-items=1000").expect(200).json();
    log["items"].as_array().unwrap().iter().map(|entry| entry["event"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn setup_link_creates_the_first_admin() {
    let server = standalone();
    let nobody = server.client().with_token(None);
    let code = server.setup_code();
    let ask = |code: &str| {
        let body = json!({"code": code, "username": "ann", "email": "ann@example.org", "password": PASSWORD});
        nobody.post("/api/auth/setup", &body)
    };
    ask("guessed").expect_error(403, "no longer valid");
    let body = json!({"code": code, "username": "ann", "password": "short"});
    nobody.post("/api/auth/setup", &body).expect_error(400, "at least 8 characters");
    let made = ask(&code).expect(200);
    let cookie = made.header("set-cookie").unwrap().to_owned();
    for part in ["__Host-knot=", "; Path=/", "; Secure", "; HttpOnly", "; SameSite=Lax"] {
        assert!(cookie.contains(part), "{part} is not in {cookie}");
    }
    ask(&code).expect_error(403, "no longer valid");
    let ann = nobody.with_token(made.json()["token"].as_str());
    let me = ann.get("/api/users/whoami").expect(200).json();
    assert_eq!((&me["user"]["username"], &me["user"]["roles"]), (&json!("ann"), &json!([ADMINISTRATOR])));
    assert!(!server.log().contains(PASSWORD) && !server.log().contains("correct horse"));
}

#[test]
fn setup_link_works_on_every_member_and_nowhere_else() {
    let servers = cluster::start(Setup::cluster(&["au", "gb"]));
    let other_cluster_with_the_same_key = Server::start(Setup::cluster(&["au"]).remove(0));
    let code = servers[0].setup_code();
    let open =
        |server: &Server, code: &str| server.client().with_token(None).get(&format!("/setup?code={code}")).status;
    assert!(servers[0].log().contains("also in collected logs"));
    assert_eq!([open(&servers[0], &code), open(&servers[1], &code)], [200, 200]);
    assert_eq!(open(&other_cluster_with_the_same_key, &code), 403);
    // Changes the expiry by much, the expiry by little, and the signature.
    for at in [2, 9, 30] {
        let altered = format!("{}{}{}", &code[..at], if &code[at..=at] == "A" { "B" } else { "A" }, &code[at + 1..]);
        assert_eq!(open(&servers[1], &altered), 403, "{altered}");
    }
    let body = json!({"code": code, "username": "ann", "password": PASSWORD});
    servers[1].client().with_token(None).post("/api/auth/setup", &body).expect(200);
    assert_eq!(open(&servers[1], &code), 403);
    wait_for("the link is used up everywhere", SPREAD_TIMEOUT, || (open(&servers[0], &code) == 403).then_some(()));
}

#[test]
fn ended_setup_links_stay_invalid_when_all_users_are_removed() {
    for setups in [vec![Setup::new("n0", "au")], Setup::cluster(&["au", "gb"])] {
        let mut servers: Vec<Server> = setups.into_iter().map(Server::start).collect();
        let codes: Vec<String> = servers.iter().map(Server::setup_code).collect();
        let open = |server: &Server, code: &str| server.client().get(&format!("/setup?code={code}")).status;
        let state = |servers: &[Server], arguments: &[&str]| {
            let mut command = Command::new(support::knot());
            let output =
                command.arg("state").args(arguments).arg("--config").arg(servers[0].config()).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            cluster::wait_until_equal(servers, SPREAD_TIMEOUT);
        };
        let [with_ann, without_users] =
            ["ann.json", "none.json"].map(|name| servers[0].config().with_file_name(name).display().to_string());
        std::fs::write(&without_users, r#"{"knot_state": 1, "system": {}}"#).unwrap();
        create_user(&servers[0].client(), "ann", &[ADMINISTRATOR]);
        state(&servers, &["get", "--out", &with_ann]);
        state(&servers, &["set", "--yes", "--file", &without_users]);
        for (server, code) in servers.iter().flat_map(|server| codes.iter().map(move |code| (server, code))) {
            assert_eq!(open(server, code), 403);
        }

        // A restart offers a new link, which ends in turn when the deleted user is restored.
        servers[0].stop();
        servers[0].restart();
        let fresh = wait_for("a new link", support::START_TIMEOUT, || {
            let code = servers[0].log().rsplit_once("/setup?code=")?.1.split_once('\n')?.0.to_owned();
            (code != codes[0]).then_some(code)
        });
        assert!(servers.iter().all(|server| open(server, &fresh) == 200));
        for file in [&with_ann, &without_users] {
            state(&servers, &["set", "--yes", "--file", file]);
            assert!(servers.iter().all(|server| open(server, &fresh) == 403));
        }
    }
}

#[test]
fn logout_and_password_change_end_sessions() {
    let server = standalone();
    let machine = server.client();
    let id = create_user(&machine, "ann", &[ADMINISTRATOR]);
    let nobody = machine.with_token(None);
    let wrong = json!({"email": "ann", "password": "wrong horse"});
    nobody.post("/api/auth", &wrong).expect_error(401, "wrong name or password");
    let unknown = json!({"email": "nobody@example.org", "password": "wrong horse"});
    assert_eq!(nobody.post("/api/auth", &unknown).expect(401).text(), nobody.post("/api/auth", &wrong).text());
    let (one, two) = (log_in(&nobody, "ann@example.org"), log_in(&nobody, "ANN"));
    let sessions = one.get("/api/sessions").expect(200).json();
    assert_eq!(sessions.as_array().unwrap().len(), 2);
    assert_eq!(sessions.as_array().unwrap().iter().filter(|session| session["current"] == true).count(), 1);
    one.put(&format!("/api/users/{id}"), &json!({"password": PASSWORD, "current_password": PASSWORD})).expect(200);
    two.get("/api/users/whoami").expect_error(401, "log in");
    one.get("/api/users/whoami").expect(200);
    one.post("/api/auth/logout", &json!({})).expect(200);
    one.get("/api/users/whoami").expect(401);
    let of_no_user = nobody.with_token(Some(&format!("{}.secret", "0".repeat(32))));
    of_no_user.get("/api/users/whoami").expect(401);
    for event in ["user.create", "user.login", "user.update"] {
        assert!(events(&machine).contains(event), "{event}");
    }
}

#[test]
fn cross_site_writes_are_rejected() {
    let server = standalone();
    let machine = server.client();
    create_user(&machine, "ann", &[ADMINISTRATOR]);
    let nobody = machine.with_token(None);
    let body = json!({"email": "ann", "password": PASSWORD});
    let set = nobody.post("/api/auth", &body).expect(200).header("set-cookie").unwrap().to_owned();
    let cookie = set.split(';').next().unwrap();
    let role = json!({"name": "Ops"}).to_string();
    let ask = |more: &[(&str, &str)]| {
        let headers = [&[("cookie", cookie)], more].concat();
        nobody.request("POST", "/api/roles", &headers, Some(role.as_bytes()))
    };
    ask(&[]).expect_error(403, "cross-site");
    ask(&[("sec-fetch-site", "cross-site")]).expect_error(403, "cross-site");
    ask(&[("origin", "https://evil.example")]).expect_error(403, "cross-site");
    ask(&[("sec-fetch-site", "same-origin")]).expect(201);
    nobody.request("GET", "/api/roles", &[("cookie", cookie)], None).expect(200);
}

#[test]
fn roles_are_enforced() {
    let server = standalone();
    let machine = server.client();
    let nobody = machine.with_token(None);
    create_user(&machine, "root", &[ADMINISTRATOR]);
    let clerk = create_role(&machine, "Clerk", &[0, 1001]);
    let id = create_user(&machine, "eve", &[&clerk]);
    let eve = log_in(&nobody, "eve");
    eve.get("/api/users").expect(200);
    for path in ["/api/cluster", "/api/audit-logs", "/api/cluster/status", "/api/tokens"] {
        eve.get(path).expect_error(403, "permission");
    }
    eve.get("/api/documents/things").expect(200);
    eve.put("/api/documents/things/a", &json!({})).expect_error(403, "Edit Documents");
    eve.get("/api/documents/knot.passwords").expect_error(403, "passwords");
    machine.get("/api/documents/knot.passwords").expect_error(403, "passwords");
    eve.get("/api/documents/knot.audit").expect_error(403, "permission");
    // No privilege escalation.
    let body = json!({"username": "mallory", "password": PASSWORD, "roles": [ADMINISTRATOR]});
    eve.post("/api/users", &body).expect_error(403, "permissions that you do not have");
    let root = machine.get("/api/users?q=root").json()["users"][0]["user_id"].as_str().unwrap().to_owned();
    eve.put(&format!("/api/users/{root}"), &json!({"password": "taken over"})).expect_error(403, "do not have");
    eve.delete(&format!("/api/users/{root}")).expect_error(403, "do not have");
    eve.put(&format!("/api/users/{id}"), &json!({"roles": [ADMINISTRATOR]})).expect_error(403, "do not have");
    eve.put(&format!("/api/roles/{clerk}"), &json!({"permissions": [0, 5]})).expect_error(403, "permission");
    // Role changes apply immediately.
    machine.put(&format!("/api/roles/{clerk}"), &json!({"permissions": []})).expect(200);
    eve.get("/api/users").expect(403);
    eve.put(&format!("/api/users/{id}"), &json!({"timezone": "Australia/Perth"})).expect(200);
    eve.put(&format!("/api/users/{id}"), &json!({"max_spaces": 5})).expect_error(403, "Manage Users");
    machine.put(&format!("/api/users/{id}"), &json!({"active": false})).expect(200);
    eve.get("/api/users/whoami").expect(401);
    nobody.post("/api/auth", &json!({"email": "eve", "password": PASSWORD})).expect(401);
}

#[test]
fn the_change_feed_shows_only_what_its_reader_may_see() {
    let server = standalone();
    let machine = server.client();
    let reader = create_role(&machine, "Reader", &[1001]);
    create_user(&machine, "eve", &[&reader]);
    machine.put("/api/documents/things/a", &json!({"n": 1})).expect(201);
    let eve = log_in(&machine.with_token(None), "eve");
    let (seen, _) = eve.changes("?values=true", &[]).snapshot();
    let collections: BTreeSet<_> = seen.iter().map(|event| event.data["collection"].as_str().unwrap()).collect();
    assert_eq!(collections, BTreeSet::from(["things"]));
    let (seen, _) = machine.changes("?values=true", &[]).snapshot();
    assert!(seen.iter().all(|event| event.data["collection"] != "knot.passwords"));
    assert!(seen.iter().any(|event| event.data["collection"] == "knot.users"));
}

#[test]
fn last_admin_is_protected_and_names_are_unique() {
    let server = standalone();
    let machine = server.client();
    let ann = create_user(&machine, "ann", &[ADMINISTRATOR]);
    let path = format!("/api/users/{ann}");
    machine.delete(&path).expect_error(409, "last administrator");
    machine.put(&path, &json!({"active": false})).expect_error(409, "last administrator");
    machine.put(&path, &json!({"roles": []})).expect_error(409, "last administrator");
    let body = json!({"username": "ANN", "password": PASSWORD});
    machine.post("/api/users", &body).expect_error(409, "is taken");
    let body = json!({"username": "anne", "email": "Ann@Example.org", "password": PASSWORD});
    machine.post("/api/users", &body).expect_error(409, "is taken");
    create_user(&machine, "bob", &[ADMINISTRATOR]);
    machine.delete(&path).expect(200);
    machine.get(&path).expect_error(404, "no such user");
    create_user(&machine, "ann", &[]);
    machine.delete(&format!("/api/roles/{ADMINISTRATOR}")).expect_error(409, "cannot be changed");
}

#[test]
fn passwords_are_unicode_normalized() {
    const FORMS: [&str; 2] = ["cr\u{e8}me br\u{fb}l\u{e9}e", "cre\u{300}me bru\u{302}le\u{301}e"];
    let server = standalone();
    let machine = server.client();
    let nobody = machine.with_token(None);
    for (name, set) in ["ann", "bob"].into_iter().zip(FORMS) {
        machine.post("/api/users", &json!({"username": name, "password": set})).expect(201);
        for typed in FORMS {
            nobody.post("/api/auth", &json!({"email": name, "password": typed})).expect(200);
        }
        nobody.post("/api/auth", &json!({"email": name, "password": "creme brulee"})).expect(401);
    }
    let emoji = "\u{1f468}\u{200d}\u{1f469}\u{200d}\u{1f467}".repeat(100);
    machine.post("/api/users", &json!({"username": "eve", "password": emoji})).expect(201);
    nobody.post("/api/auth", &json!({"email": "eve", "password": emoji})).expect(200);
}

#[test]
fn confusable_and_reserved_names_are_rejected() {
    let server = standalone();
    let machine = server.client();
    let body = json!({"username": " Ann ", "email": "Zo\u{eb}@Example.org ", "password": PASSWORD});
    machine.post("/api/users", &body).expect(201);
    let listed = machine.get("/api/users?q=ann").json()["users"][0].clone();
    assert_eq!((&listed["username"], &listed["email"]), (&json!("Ann"), &json!("Zo\u{eb}@Example.org")));
    for login in ["ann", "ANN ", "zo\u{eb}@example.org", " ZOE\u{308}@EXAMPLE.ORG"] {
        machine.with_token(None).post("/api/auth", &json!({"email": login, "password": PASSWORD})).expect(200);
    }
    for (name, email) in [("ann ", ""), ("bob", "zoe\u{308}@example.org"), ("bob", "ZO\u{cb}@example.org ")] {
        let body = json!({"username": name, "email": email, "password": PASSWORD});
        machine.post("/api/users", &body).expect_error(409, "is taken");
    }
    for name in ["knot", "admin.token", "System", "machine", ADMINISTRATOR] {
        let body = json!({"username": name, "password": PASSWORD});
        machine.post("/api/users", &body).expect_error(400, "choose another name");
    }
    let log = machine.get("/api/audit-logs?actor=ANN").expect(200).json();
    assert_eq!(log["items"][0]["event"], "user.login", "{log}");
    create_role(&machine, "Web Team", &[]);
    for name in ["web team", " Web  Team ", "Web\u{a0}Team", "Web\u{200b} Team", "administrator "] {
        machine.post("/api/roles", &json!({"name": name})).expect_error(409, "is taken");
    }
    machine.post("/api/roles", &json!({"name": "\u{202e}maeT beW"})).expect_error(400, "`name`");
    // 64 bytes once its accents are composed.
    let long = "e\u{301}".repeat(32);
    let id = create_role(&machine, &long, &[]);
    assert_eq!(machine.get(&format!("/api/roles/{id}")).json()["name"], "\u{e9}".repeat(32));
}

#[test]
fn new_time_zones_are_validated() {
    let server = standalone();
    let machine = server.client();
    let id = create_user(&machine, "ann", &[]);
    let path = format!("/api/users/{id}");
    for unknown in ["Mars/Phobos", "Rome", "+02:00"] {
        machine.put(&path, &json!({"timezone": unknown})).expect_error(400, "Europe/Rome");
        let body = json!({"username": "bob", "password": PASSWORD, "timezone": unknown});
        machine.post("/api/users", &body).expect_error(400, "`timezone`");
    }
    for (typed, stored) in [("europe/rome", "Europe/Rome"), ("America/New York", "America/New_York"), ("", "")] {
        machine.put(&path, &json!({"timezone": typed})).expect(200);
        assert_eq!(machine.get(&path).json()["timezone"], stored);
    }
}

#[test]
fn deleting_a_user_ends_sessions_and_frees_the_name() {
    let server = standalone();
    let machine = server.client();
    let nobody = machine.with_token(None);
    let id = create_user(&machine, "ann", &[]);
    let (one, two) = (log_in(&nobody, "ann"), log_in(&nobody, "ann"));
    one.post("/api/auth/logout", &json!({})).expect(200);
    two.get("/api/users/whoami").expect(200);
    machine.delete(&format!("/api/users/{id}")).expect(200);
    two.get("/api/users/whoami").expect_error(401, "log in");
    two.put(&format!("/api/users/{id}"), &json!({"timezone": "UTC"})).expect(401);
    create_user(&machine, "ann", &[]);
    two.get("/api/users/whoami").expect(401);
    log_in(&nobody, "ann@example.org").get("/api/users/whoami").expect(200);
}

#[test]
fn tokens_are_shown_once_scoped_and_revocable() {
    let server = standalone();
    let machine = server.client();
    create_user(&machine, "ann", &[ADMINISTRATOR]);
    let ann = log_in(&machine.with_token(None), "ann");
    let make = |body: Value| ann.post("/api/tokens", &body).expect(201).json();
    let whole = make(json!({"name": "Leaf Test"}));
    assert_eq!(whole["token"].as_str().unwrap().len(), 44);
    let program = ann.with_token(whole["token"].as_str());
    program.put("/api/documents/things/a", &json!({"n": 1})).expect(201);
    let listed = ann.get("/api/tokens").expect(200);
    assert!(!listed.text().contains(whole["token"].as_str().unwrap()));
    assert_eq!(listed.json()[0]["name"], "Leaf Test");
    assert!(listed.json()[0]["last_used"].is_string(), "{}", listed.text());
    let reader = ann.with_token(make(json!({"name": "r", "scopes": ["read"]}))["token"].as_str());
    reader.get("/api/documents/things/a").expect(200);
    reader.put("/api/documents/things/a", &json!({})).expect_error(403, "scopes do not allow");
    reader.post("/api/tokens", &json!({"name": "more"})).expect_error(403, "scopes do not allow");
    let one = ann.with_token(make(json!({"name": "d", "scopes": ["documents:things"]}))["token"].as_str());
    one.put("/api/documents/things/b", &json!({})).expect(201);
    one.get("/api/documents/others").expect(403);
    let mut feed = one.changes("?collection=things&where=n.is.missing", &[]);
    assert_eq!(feed.snapshot().0.len(), 1);
    one.put("/api/documents/things/c", &json!({})).expect(201);
    assert_eq!(feed.expect("change").data["key"], "c");
    for path in ["/api/changes", "/api/changes?collection=others", "/api/collections?collection=things"] {
        one.get(path).expect_error(403, "scopes do not allow");
    }
    one.get("/api/users").expect_error(403, "scopes do not allow");
    for bad in [json!({"name": ""}), json!({"name": "x", "scopes": ["all"]}), json!({"name": "x", "scope": []})] {
        ann.post("/api/tokens", &bad).expect(400);
    }
    ann.delete(&format!("/api/tokens/{}", whole["token_id"].as_str().unwrap())).expect(200);
    program.get("/api/documents/things/a").expect(401);
    assert_eq!(ann.get("/api/tokens").json().as_array().unwrap().len(), 2);
    machine.post("/api/tokens", &json!({"name": "x"})).expect_error(400, "does not belong to a user");
}

#[test]
fn revealing_a_token_requires_the_owners_password() {
    let mut setup = Setup::new("n0", "au");
    setup.extra += "\n[server.accounts]\nreveal_tokens = true\n";
    let server = Server::start(setup);
    let machine = server.client();
    let id = create_user(&machine, "ann", &[ADMINISTRATOR]);
    create_user(&machine, "eve", &[ADMINISTRATOR]);
    let (ann, eve) = (log_in(&machine.with_token(None), "ann"), log_in(&machine.with_token(None), "eve"));
    let refused = json!({"name": "x", "password": "wrong horse"});
    ann.post("/api/tokens", &refused).expect_error(401, "wrong name or password");
    let made = ann.post("/api/tokens", &json!({"name": "kept", "password": PASSWORD})).expect(201).json();
    let once = ann.post("/api/tokens", &json!({"name": "once"})).expect(201).json();
    let reveal = |client: &Client, token: &Value, password: &str| {
        let path = format!("/api/tokens/{}/reveal", token["token_id"].as_str().unwrap());
        client.post(&path, &json!({"password": password}))
    };
    let shown = reveal(&ann, &made, PASSWORD).expect(200);
    assert_eq!(shown.json()["token"], made["token"]);
    assert_eq!(shown.header("cache-control"), Some("no-store"));
    reveal(&ann, &once, PASSWORD).expect_error(409, "was not stored");
    reveal(&eve, &made, PASSWORD).expect_error(404, "no such token");
    reveal(&machine, &made, PASSWORD).expect_error(404, "no such token");
    let listed = ann.get("/api/tokens").expect(200).json();
    assert_eq!((&listed[0]["revealable"], &listed[1]["revealable"]), (&json!(true), &json!(false)), "{listed}");
    // Even encrypted tokens are unreadable as documents.
    machine.get("/api/documents/knot.sealed").expect(403);
    assert!(events(&machine).contains("token.reveal"));
    let said = [server.log(), machine.get("/api/audit-logs?max-items=1000").text()].concat();
    assert!(!said.contains(made["token"].as_str().unwrap()));

    let knot = |arguments: &[&str]| {
        let mut command = Command::new(support::knot());
        command.args(arguments).arg("--password-stdin").env("KNOT_SERVER", server.setup.url());
        command.env("KNOT_TOKEN", ann.token().unwrap()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(PASSWORD.as_bytes()).unwrap();
        String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap()
    };
    let printed = knot(&["token", "create", "phone", "--revealable"]);
    assert_eq!(printed.trim().len(), 44, "{printed}");
    assert_eq!(knot(&["token", "reveal", "phone"]), printed);

    let other = "another horse battery";
    ann.put(&format!("/api/users/{id}"), &json!({"password": other, "current_password": PASSWORD})).expect(200);
    reveal(&ann, &made, other).expect_error(409, "password has changed");
    assert_eq!(ann.get("/api/tokens").json()[0]["revealable"], false);
    ann.with_token(made["token"].as_str()).get("/api/users/whoami").expect(200);
    let wrong = (0..20).map(|_| reveal(&ann, &made, "guess guess")).find(|reply| reply.status == 429);
    wrong.expect("wrong passwords count as failed logins").expect_error(429, "try again in");
}

#[test]
fn token_reveal_is_off_by_default() {
    let server = standalone();
    let machine = server.client();
    create_user(&machine, "ann", &[ADMINISTRATOR]);
    let ann = log_in(&machine.with_token(None), "ann");
    let kept = json!({"name": "kept", "password": PASSWORD});
    ann.post("/api/tokens", &kept).expect_error(409, "reveal_tokens = true");
    let made = ann.post("/api/tokens", &json!({"name": "once"})).expect(201).json();
    let path = format!("/api/tokens/{}/reveal", made["token_id"].as_str().unwrap());
    ann.post(&path, &json!({"password": PASSWORD})).expect_error(409, "reveal_tokens = true");
}

#[test]
fn failed_logins_are_throttled_without_locking_out_sessions() {
    let server = standalone();
    let machine = server.client();
    create_user(&machine, "ann", &[ADMINISTRATOR]);
    let nobody = machine.with_token(None);
    let ann = log_in(&nobody, "ann");
    let wrong = json!({"email": "ann", "password": "guess guess"});
    let slowed = (0..20).map(|_| nobody.post("/api/auth", &wrong)).find(|reply| reply.status == 429);
    let slowed = slowed.expect("slowed within 20 tries").expect_error(429, "try again in");
    assert!(slowed.header("retry-after").is_some());
    // Throttle the correct password too, or it could be detected. Existing sessions are exempt.
    nobody.post("/api/auth", &json!({"email": "ann", "password": PASSWORD})).expect(429);
    ann.get("/api/users/whoami").expect(200);
    let mut cookie = String::from("__Host-knot=");
    let head = ann.head("GET", "/", &[]);
    cookie += head.lines().find_map(|line| line.strip_prefix("authorization: Bearer ")).unwrap();
    let right = json!({"email": "ann", "password": PASSWORD}).to_string();
    nobody.request("POST", "/api/auth", &[("cookie", &cookie)], Some(right.as_bytes())).expect(200);
}

#[test]
fn accounts_replicate() {
    let setups: Vec<Setup> = Setup::cluster(&["au", "gb", "us"]);
    let servers = cluster::start(setups);
    let clients: Vec<Client> = servers.iter().map(Server::client).collect();
    let nobody = |at: usize| clients[at].with_token(None);
    create_user(&clients[0], "ann", &[ADMINISTRATOR]);
    wait_for("the user is in gb", SPREAD_TIMEOUT, || (clients[1].get("/api/users").json()["count"] == 1).then_some(()));
    let ann = log_in(&nobody(1), "ann");
    let session = ann.clone().get("/api/users/whoami").expect(200).json()["user"]["username"].clone();
    assert_eq!(session, "ann");
    let token = ann
        .head("GET", "/", &[])
        .lines()
        .find_map(|line| line.strip_prefix("authorization: Bearer ").map(str::to_owned));
    let elsewhere = clients[2].with_token(token.as_deref());
    wait_for("the session is in us", SPREAD_TIMEOUT, || {
        (elsewhere.get("/api/users/whoami").status == 200).then_some(())
    });
    elsewhere.post("/api/auth/logout", &json!({})).expect(200);
    wait_for("the session has ended in gb", SPREAD_TIMEOUT, || {
        (ann.get("/api/users/whoami").status == 401).then_some(())
    });
}

#[test]
fn templates_are_validated_unique_and_access_controlled() {
    let server = standalone();
    let machine = server.client();
    let job = "image: alpine\nenvironment:\n  - REGISTRY=${{ .var.registry }}\n";
    let body = json!({"name": "php", "job": job, "zones": ["!gb"]});
    let wrong = machine.post("/api/templates/validate", &body).expect(200).json();
    assert_eq!(wrong["valid"], false, "{wrong}");
    assert_eq!(wrong["errors"][0]["line"], 3, "{wrong}");
    machine.post("/api/templates", &body).expect_error(400, "registry");
    let variable = json!({"name": "registry", "value": "registry.internal", "protected": true});
    let made = machine.post("/api/templatevars", &variable).expect(201).json();
    let path = format!("/api/templatevars/{}", made["templatevar_id"].as_str().unwrap());
    assert_eq!(machine.get(&path).expect(200).json()["value"], "");
    machine.get("/api/documents/knot.template-variables").expect(403);
    let made = machine.post("/api/templates", &body).expect(201).json();
    let php = format!("/api/templates/{}", made["template_id"].as_str().unwrap());
    machine.post("/api/templates", &json!({"name": "PHP", "job": "image: alpine"})).expect_error(409, "is taken");
    machine.post("/api/templates", &json!({"name": "x", "jobs": ""})).expect_error(400, "unknown field `jobs`");
    machine.put(&php, &json!({"zones": ["gb"]})).expect(200);
    let role = create_role(&machine, "Developer", &[7]);
    create_user(&machine, "eve", &[&role]);
    let eve = log_in(&machine.with_token(None), "eve");
    // The template excludes this server's zone, au.
    assert_eq!(eve.get("/api/templates").expect(200).json()["count"], 0);
    eve.get(&php).expect(404);
    machine.put(&php, &json!({"zones": []})).expect(200);
    assert_eq!(eve.get("/api/templates").json()["templates"][0]["name"], "php");
    assert!(eve.get(&format!("{php}/export?format=yaml")).expect(200).text().contains("image: alpine"));
    eve.put(&php, &json!({"name": "mine"})).expect(403);
    machine.delete(&php).expect(200);
    assert_eq!(machine.get("/api/templates").json()["count"], 0);
}

#[test]
fn documented_operations_are_routed_and_authenticated() {
    let server = standalone();
    let machine = server.client();
    let nobody = machine.with_token(None);
    let openapi = nobody.get("/api/openapi.json").expect(200).json();
    assert_eq!(openapi["openapi"], "3.1.0");
    let (mut asked, mut refused) = (0, 0);
    for (path, methods) in openapi["paths"].as_object().unwrap() {
        let concrete: String =
            path.split('/').map(|part| if part.starts_with('{') { "x" } else { part }).collect::<Vec<_>>().join("/");
        for (method, operation) in methods.as_object().unwrap() {
            // This would stop the server.
            if concrete == "/api/cluster/leave" || concrete == "/api/changes" {
                continue;
            }
            let method = method.to_uppercase();
            asked += 1;
            let open = operation["security"].as_array().is_some_and(Vec::is_empty);
            let reply = nobody.request(&method, &concrete, &[], Some(b"{}"));
            assert_eq!(reply.status == 401, !open, "{method} {path}: {} {}", reply.status, reply.text());
            refused += usize::from(!open);
            let reply = machine.request(&method, &concrete, &[], Some(b"{}"));
            assert!(![401, 405, 500].contains(&reply.status), "{method} {path}: {} {}", reply.status, reply.text());
            assert!(!reply.text().contains("no such path"), "{method} {path}");
            assert!(operation["summary"].is_string() && operation["responses"].is_object(), "{method} {path}");
        }
    }
    assert!(asked > 40 && refused > 30, "{asked} operations, {refused} of them guarded");
}

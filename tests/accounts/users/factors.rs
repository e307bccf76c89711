//! The laws of docs/operate/second-factor.md. The codes come from the HMAC of aws-lc, which the server's do not use.

use serde_json::json;
use steps::leaves::fixture::{Cluster, TIMEOUT, create};
use steps::operate::Shell;
use steps::users::{code, enrol, enrolment, expect_refusal, is_valid, pair, with_code};
use support::accounts::{ADMINISTRATOR, PASSWORD, create_role, create_user, log_in, try_log_in, wait_for_login};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Server, is_on_disk, wait_for, wait_until};

use super::{post_form, start};

#[test]
fn a_login_needs_a_code_and_each_code_works_once() {
    let servers = pair(None);
    let (here, there) = (servers[0].client(), servers[1].client());
    let id = create_user(&here, "ann", &[]);
    let (before, ann) = (log_in(&here, "ann"), enrol(&here, "ann"));
    assert!(!is_valid(&before) && is_valid(&ann.session));
    expect_refusal(try_log_in(&here, "ann"), "code_required");
    expect_refusal(with_code(&here, &ann.first_code), "wrong_code");
    let codes = [code(&ann.key, 1), ann.recovery[0].to_lowercase()];
    for code in &codes {
        let statuses = std::thread::scope(|scope| {
            [(); 2].map(|()| scope.spawn(|| with_code(&here, code).status)).map(|login| login.join().unwrap())
        });
        assert!(matches!(statuses, [200, 401] | [401, 200]), "{statuses:?}");
    }
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    wait_until("the user arrives", || is_valid(&there.with_token(ann.session.token())));
    for code in &codes {
        expect_refusal(with_code(&there, code), "wrong_code");
    }
    assert_eq!(there.get(&format!("/api/users/{id}/factor")).json()["recovery_codes_left"], 9);

    let page =
        post_form(&here.with_token(None), "/login", &format!("email=ann&password={PASSWORD}")).expect(401).text();
    assert!(!page.contains(PASSWORD));
    let ticket = page.split("name=\"ticket\" value=\"").nth(1).unwrap().split('"').next().unwrap();
    let finish = |ticket: &str| {
        post_form(&there.with_token(None), "/login", &format!("ticket={ticket}&code={}", ann.recovery[1]))
    };
    finish(&ticket.replacen('.', ".1", 1)).expect(401);
    finish(ticket).expect(303);
    // The right password in each attempt must not reset the count.
    assert!((0..40).any(|_| with_code(&there, "wrong").status == 429));
}

#[test]
fn neither_a_session_nor_a_password_nor_a_restore_removes_a_factor() {
    let server = start(&[]);
    let (admin, shell) = (server.client(), Shell::on(&server));
    let user = format!("/api/users/{}", create_user(&admin, "ann", &[ADMINISTRATOR]));
    create_user(&admin, "bob", &[&create_role(&admin, "managers", &[0])]);
    shell.run("knot state get > without.json");
    let ann = enrol(&admin, "ann");
    for client in [&ann.session, &log_in(&admin, "bob")] {
        client.delete(&format!("{user}/factor")).expect(403);
    }
    let remove =
        |password, code| ann.session.post("/api/auth/factor/remove", &json!({"password": password, "code": code}));
    expect_refusal(remove(PASSWORD, ""), "code_required");
    expect_refusal(remove("another password", &ann.recovery[0]), "wrong_password");
    expect_refusal(admin.post("/api/auth/factor", &enrolment(&admin, "ann")), "code_required");
    shell.run("knot state get > with.json");
    remove(PASSWORD, &ann.recovery[0]).expect(200);
    assert!(is_valid(&ann.session) && is_valid(&log_in(&admin, "ann")));

    shell.run("knot state set < with.json --yes");
    log_in(&admin, "ann");
    create_user(&admin, "root", &[ADMINISTRATOR]);
    admin.delete(&user).expect(200);
    shell.run("knot state set < with.json --yes");
    admin.put(&user, &json!({"password": "another password"})).expect(200);
    shell.run("knot state set < without.json --yes");
    expect_refusal(try_log_in(&admin, "ann"), "code_required");
    expect_refusal(with_code(&admin, &ann.recovery[0]), "wrong_code");
    shell.expect(&format!("echo '{PASSWORD}' | knot login ann"), 4, "next line");
    shell.run(&format!("printf '%s\\n' '{PASSWORD}' {} | knot login ann", ann.recovery[1]));
    shell.expect("knot factor status ann", 0, "recovery codes: 8");
    shell.run(&format!("echo '{PASSWORD}' | knot user recover ann"));
    log_in(&admin, "ann");
}

#[test]
fn a_role_logs_out_its_users_until_they_have_a_factor() {
    let server = start(&[]);
    let (admin, shell) = (server.client(), Shell::on(&server));
    create_user(&admin, "ann", &[&create_role(&admin, "ops", &[1])]);
    let before = log_in(&admin, "ann");
    shell.run("knot role update ops --second-factor && knot role update ops --allow 6");
    assert!(!is_valid(&before));
    expect_refusal(try_log_in(&admin, "ann"), "factor_required");
    let ann = enrol(&admin, "ann");
    ann.session.post("/api/auth/factor/remove", &json!({"password": PASSWORD, "code": ann.recovery[0]})).expect(409);
    let mut replacement = enrolment(&admin, "ann");
    replacement["current_code"] = json!(ann.recovery[0]);
    let session = admin.with_token(Some(&create(&admin, "auth/factor", "token", &replacement)));
    expect_refusal(with_code(&admin, &ann.recovery[1]), "wrong_code");
    assert!(is_valid(&session) && !is_valid(&ann.session));
    shell.run("knot factor reset ann");
    assert!(!is_valid(&session));
    shell.run("knot role update ops --second-factor false");
    log_in(&admin, "ann");
}

#[test]
fn a_concurrent_enrolment_and_password_change_both_hold() {
    let mut servers = pair(None);
    let user = format!("/api/users/{}", create_user(&servers[0].client(), "ann", &[]));
    let unaware = wait_for_login(&servers[1].client(), "ann", SPREAD_TIMEOUT);
    servers[1].kill();
    let ann = enrol(&servers[0].client(), "ann");
    servers[0].kill();
    servers[1].restart();
    unaware.put(&user, &json!({"password": "another password", "current_password": PASSWORD})).expect(200);
    servers[0].restart();
    cluster::wait_until_equal(&servers, TIMEOUT);
    assert!(!is_valid(&unaware) && !is_valid(&ann.session));
    for (server, code) in servers.iter().map(Server::client).zip(&ann.recovery) {
        expect_refusal(with_code(&server, code), "wrong_password");
        let login =
            |code| server.post("/api/auth", &json!({"email": "ann", "password": "another password", "code": code}));
        expect_refusal(login(None), "code_required");
        login(Some(code)).expect(200);
    }
}

#[test]
fn a_leaf_gets_no_key_and_logs_its_user_in_through_a_link() {
    let mut cluster = Cluster::start(1, "30d");
    let leaf = cluster.leaf(&cluster.user("ann"));
    let (visitor, before) = (leaf.client().with_token(None), log_in(&leaf.client(), "ann"));
    let ann = enrol(&cluster.admin(), "ann");
    wait_for("the leaf's session ends", TIMEOUT, || (!is_valid(&before)).then_some(()));
    try_log_in(&visitor, "ann").expect(401);
    let connect = format!("knot leaf connect {} --user ann", cluster.servers[0].setup.url());
    Shell::new().expect(
        &format!("printf '%s\\n' '{PASSWORD}' {} | {connect}", ann.recovery[0]),
        0,
        "accepts this leaf",
    );
    assert!(!String::from_utf8_lossy(&cluster.traffic()).contains(&ann.key) && !is_on_disk(&leaf.data_dir(), &ann.key));

    cluster.cut();
    assert_ne!(try_log_in(&visitor, "ann").status, 200);
    let link = Shell::on(&leaf).run("knot leaf login");
    let form = link.trim().split_once('?').unwrap().1;
    let answer = post_form(&visitor, "/login/link", form).expect(303);
    let cookie = answer.header("set-cookie").unwrap().split(';').next().unwrap();
    let session = visitor.with_token(cookie.strip_prefix("__Host-knot="));
    assert_eq!(session.get("/api/users/whoami").json()["user"]["username"], "ann");
    post_form(&visitor, "/login/link", form).expect(401);
    session.post("/api/leaf/login", &json!({})).expect(403);
}

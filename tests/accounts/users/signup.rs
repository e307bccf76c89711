//! Sign-up and invitations.

use serde_json::{Value, json};
use steps::operate::Shell;
use support::accounts::{ADMINISTRATOR, PASSWORD, create_role, create_user, log_in};
use support::{Client, Reply, wait_until};

use super::{create_app_role, post_form, start};

fn sign_up(server: &Client, name: &str, invitation: &Value) -> Reply {
    let body = json!({"username": name, "password": PASSWORD, "invitation": invitation["code"]});
    server.with_token(None).post("/api/auth/signup", &body)
}

fn account(server: &Client, signed_up: Reply) -> Value {
    server.with_token(signed_up.expect(200).json()["token"].as_str()).get("/api/users/whoami").json()["user"].take()
}

#[test]
fn visitors_get_the_configured_role_at_a_limited_rate() {
    let server = start(&[("KNOT_ACCOUNTS_SIGNUP_ROLE", "App"), ("KNOT_ACCOUNTS_SIGNUPS_PER_HOUR", "30")]);
    let (admin, none) = (server.client(), Value::Null);
    let visitor = admin.with_token(None);
    sign_up(&admin, "ann", &none).expect_error(403, "names no role");
    let role = create_app_role(&admin);
    let change = |body: Value| admin.put(&format!("/api/roles/{role}"), &body).expect(200);
    change(json!({"add_permissions": [1]}));
    sign_up(&admin, "ann", &none).expect_error(403, "for operators");
    assert!(!visitor.get("/login").text().contains("/signup"));
    change(json!({"remove_permissions": [1]}));
    assert!(visitor.get("/login").text().contains("/signup"));

    assert_eq!(account(&admin, sign_up(&admin, "ann", &none))["roles"], json!([role]));
    sign_up(&admin, "ANN", &none).expect(409);
    visitor
        .post("/api/auth/signup", &json!({"username": "eve", "password": PASSWORD, "roles": [ADMINISTRATOR]}))
        .expect(400);
    post_form(&visitor, "/signup", "username=bob&password=correct+horse&again=other").expect(400);
    assert!(
        post_form(&visitor, "/signup", "username=bob&password=correct+horse&again=correct+horse")
            .expect(303)
            .header("set-cookie")
            .is_some()
    );
    Shell::on(&server).expect(&format!("echo '{PASSWORD}' | knot signup carol"), 0, "run as carol");
    assert!(sign_up(&admin, "dave", &none).expect(429).header("retry-after").is_some());
    sign_up(&admin, "dave", &admin.post("/api/invitations", &json!({})).expect(201).json()).expect(200);
}

#[test]
fn an_invitation_works_once_and_only_while_its_inviter_could_create_the_account() {
    let server = start(&[]);
    let admin = server.client();
    sign_up(&admin, "ann", &Value::Null).expect_error(403, "invitation");
    let (reader, managers) = (create_role(&admin, "reader", &[1001]), create_role(&admin, "managers", &[0, 1001]));
    let manager = format!("/api/users/{}", create_user(&admin, "manager", &[&managers]));
    let by = log_in(&admin, "manager");
    by.post("/api/invitations", &json!({"roles": [ADMINISTRATOR]})).expect(403);
    let invite = |seconds: u32| {
        by.post("/api/invitations", &json!({"roles": [reader], "expires_in_s": seconds})).expect(201).json()
    };
    let [used, revoked, orphaned, expired] = [600, 600, 600, 1].map(invite);

    sign_up(&admin, "not a name", &used).expect(400);
    assert_eq!(account(&admin, sign_up(&admin, "ann", &used))["roles"], json!([reader]));
    by.delete(&format!("/api/invitations/{}", revoked["invitation_id"].as_str().unwrap())).expect(200);
    wait_until("only one is open", || by.get("/api/invitations").json()["invitations"].as_array().unwrap().len() == 1);
    assert!(!by.get("/api/invitations").text().contains(orphaned["code"].as_str().unwrap()));
    for invitation in [&used, &revoked, &expired, &json!({"code": "guess"})] {
        sign_up(&admin, "eve", invitation).expect_error(403, "not valid");
    }
    admin.put(&manager, &json!({"roles": [reader]})).expect(200);
    sign_up(&admin, "eve", &orphaned).expect_error(403, "not valid");
}

#[test]
fn the_command_line_and_the_pages_invite() {
    let server = start(&[]);
    let (admin, shell) = (server.client(), Shell::on(&server));
    create_app_role(&admin);
    let link = shell.run("knot invitation create 'Bob <b>' --role app");
    shell.expect("knot invitation list", 0, "Bob <b>");
    assert!(admin.get("/invitations").expect(200).text().contains("Bob &"));
    let (visitor, page) = (admin.with_token(None), link.trim().strip_prefix(&server.setup.url()).unwrap().to_owned());
    assert!(visitor.get(&page).expect(200).text().contains("Create account"));
    shell.run(&format!("echo '{PASSWORD}' | knot signup bob --invitation '{}'", link.trim()));
    shell.run("knot logout");
    assert!(!visitor.get(&page).expect(403).text().contains("Create account"));
    assert!(post_form(&admin, "/invitations", "note=Carol").expect(201).text().contains("/signup?code="));
    let id = admin.get("/api/invitations").json()["invitations"][0]["invitation_id"].take();
    shell.run(&format!("knot invitation revoke {id}"));
    assert!(admin.get("/invitations").text().contains("No invitation is open"));
}

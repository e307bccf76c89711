//! Existing accounts adopt single sign-on, and what a user leaves behind ends with their sign-on.

use serde_json::{Value, json};
use steps::grants::{OWN, User, put, share};
use steps::operate::Shell;
use steps::provider::Provider;
use steps::users::{is_valid, partitioned};
use support::accounts::{PASSWORD, create_role, create_user, log_in, try_log_in};
use support::{Client, Reply, Server, Setup, cluster, free_port, wait_until};

use super::{staff, staff_with, start};

fn link_ann(provider: &Provider, client: &Client, claims: &Value, between: impl FnOnce(&str) -> String) -> Reply {
    provider.try_link(client, claims, Some(json!({"email": "ann", "password": PASSWORD})), between)
}

fn user_of(login: Reply) -> String {
    login.expect(200).json()["user_id"].as_str().unwrap().to_owned()
}

#[test]
fn a_user_links_their_account_with_its_password() {
    let (_server, admin, provider) = start("Administrator");
    let [ann, bob] = ["ann", "bob"].map(|name| create_user(&admin, name, &[]));
    let guess = json!({"return_to": "/", "link": {"email": "ann", "password": "a guess"}});
    admin.post("/api/auth/sso", &guess).expect(401);

    link_ann(&provider, &admin, &staff(), |secret| secret.replace(&ann, &bob)).expect(401);
    let reset = |secret: &str| {
        admin.put(&format!("/api/users/{ann}"), &json!({"password": PASSWORD})).expect(200);
        secret.to_owned()
    };
    link_ann(&provider, &admin, &staff(), reset).expect(401);
    link_ann(&provider, &admin, &staff_with("groups", json!([])), str::to_owned).expect(403);

    let before = log_in(&admin, "ann");
    assert_eq!(user_of(link_ann(&provider, &admin, &staff(), str::to_owned)), ann);
    assert_eq!(user_of(provider.try_sign_on(&admin, &staff())), ann);
    assert!(!is_valid(&before));
    try_log_in(&admin, "ann").expect(401);
}

#[test]
fn a_manager_moves_an_account_to_another_subject() {
    let (server, admin, provider) = start("Reader");
    create_role(&admin, "Reader", &[1001]);
    let new_claims = staff_with("sub", "2".into());
    let [old, needless] = [&staff(), &new_claims].map(|claims| user_of(provider.try_sign_on(&admin, claims)));

    let shell = Shell::on(&server);
    shell.expect(&format!("knot user show {needless}"), 0, r#""sso_subject": "2""#);
    admin.put(&format!("/api/users/{old}/sso"), &json!({"subject": "2"})).expect_error(409, "already belongs");
    shell.run(&format!("knot user delete {needless} && knot user link {old} --subject 2"));
    assert_eq!(user_of(provider.try_sign_on(&admin, &new_claims)), old);
    provider.try_sign_on(&admin, &staff()).expect(403);

    admin.delete(&format!("/api/users/{old}")).expect(200);
    provider.try_sign_on(&admin, &new_claims).expect_error(403, "blocked or deleted");

    let bob = create_user(&admin, "bob", &[]);
    let manager = User::new(&admin, "ann", &[0], &[]).client;
    manager.put(&format!("/api/users/{bob}/sso"), &json!({"subject": "3"})).expect_error(403, "Read Documents");
    link_ann(&provider, &admin, &new_claims, str::to_owned).expect_error(403, "blocked or deleted");
}

/// Two servers with the provider, and the path of the user ann.
fn pair() -> (Vec<Server>, Provider, String) {
    let provider = Provider::new(&format!("127.0.0.1:{}", free_port()));
    let mut setups = Setup::cluster(&["au", "au"]);
    for setup in &mut setups {
        setup.extra += &provider.settings("staff = 'Administrator'");
    }
    let servers = cluster::start(setups);
    let ann = format!("/api/users/{}", create_user(&servers[0].client(), "ann", &[]));
    (servers, provider, ann)
}

#[test]
fn a_link_displaces_the_account_of_a_concurrent_first_login() {
    let (mut servers, provider, ann) = pair();
    let (_, session) = partitioned(
        &mut servers,
        |admin| admin.put(&format!("{ann}/sso"), &json!({"subject": "1"})).expect(200),
        |server| provider.sign_on(server, &staff()),
    );

    assert!(!is_valid(&session));
    assert!(ann.ends_with(&user_of(provider.try_sign_on(&servers[1].client(), &staff()))));
}

#[test]
fn a_reset_beats_the_link_of_a_thief() {
    let (mut servers, provider, ann) = pair();
    let (_, login) = partitioned(
        &mut servers,
        |admin| admin.put(&ann, &json!({"password": "after the reset"})).expect(200),
        |server| link_ann(&provider, server, &staff(), str::to_owned).expect(200).json(),
    );
    let admin = servers[1].client();
    assert!(!is_valid(&admin.with_token(login["token"].as_str())));
    provider.try_sign_on(&admin, &staff()).expect_error(403, "clashes");

    admin.put(&format!("{ann}/sso"), &json!({"subject": "2"})).expect(200);
    assert!(ann.ends_with(&user_of(provider.try_sign_on(&admin, &staff_with("sub", "2".into())))));
}

#[test]
fn shares_and_invitations_lapse_with_the_sign_on() {
    let provider = Provider::new(&format!("127.0.0.1:{}", free_port()));
    let extra = provider.settings("staff = 'Administrator'") + "session_lifetime = '2s'\ntoken_lifetime = '2s'\n";
    let server = Server::start(Setup { extra, ..Setup::new("n0", "au") });
    let admin = server.client();
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&admin, name, &[0], &[OWN]));
    share(&ann.client, "bob", "write", "{user_id}:");
    let invitation = ann.client.post("/api/invitations", &json!({})).expect(201).json();

    admin.put(&format!("/api/users/{}/sso", ann.id), &json!({"subject": "1"})).expect(200);
    let is_shared = || put(&bob.client, &format!("{}:1", ann.id)).status != 403;
    wait_until("the share lapses", || !is_shared());
    let visitor = json!({"username": "cy", "password": PASSWORD, "invitation": invitation["code"]});
    admin.post("/api/auth/signup", &visitor).expect_error(403, "invitation is not valid");

    wait_until("a login renews the share", || is_valid(&provider.sign_on(&admin, &staff())) && is_shared());
}

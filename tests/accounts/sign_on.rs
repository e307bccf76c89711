//! Which responses of an identity provider admit a user. The TypeScript client's tests log in at a real provider.

mod links;

use serde_json::{Value, json};
use steps::provider::Provider;
use support::{Client, Server, Setup, free_port};

/// Starts a server that gives these roles to the group `staff`.
fn start(roles: &str) -> (Server, Client, Provider) {
    let mut provider = Provider::new(&format!("127.0.0.1:{}", free_port()));
    provider.metadata["userinfo_endpoint"] = format!("{}/userinfo", provider.issuer()).into();

    let server =
        Server::start(Setup { extra: provider.settings(&format!("staff = '{roles}'")), ..Setup::new("n0", "au") });
    let admin = server.client();
    (server, admin, provider)
}

/// The claims of a member of `staff`, with one more.
fn staff_with(claim: &str, value: Value) -> Value {
    let mut claims = staff();
    claims[claim] = value;
    claims
}

fn staff() -> Value {
    json!({"sub": "1", "groups": ["staff"]})
}

#[test]
fn a_login_ignores_what_it_does_not_use() {
    let (_server, admin, mut provider) = start("Administrator");
    provider.metadata["service_documentation"] = "none".into();
    provider.keys = json!({});
    provider.tokens = json!({"access_token": "access", "expires_in": "3599", "scope": ["openid"]});

    for claim in ["amr", "address", "updated_at", "email_verified"] {
        provider.sign_on(&admin, &staff_with(claim, "text".into()));
    }
}

#[test]
fn groups_come_from_the_userinfo_of_the_same_user() {
    let (_server, admin, mut provider) = start("Administrator");
    let without_groups = json!({"sub": "1"});
    provider.try_sign_on(&admin, &without_groups).expect_error(503, "userinfo");

    provider.userinfo = Some(staff_with("sub", "2".into()).to_string());
    provider.try_sign_on(&admin, &without_groups).expect_error(503, "another user");

    provider.userinfo = Some(staff_with("address", "Perth".into()).to_string());
    provider.sign_on(&admin, &without_groups);
}

#[test]
fn signed_userinfo_names_no_other_issuer_or_client() {
    let (_server, admin, mut provider) = start("Administrator");
    let without_groups = json!({"sub": "1"});

    for (claim, own) in [("iss", provider.issuer()), ("aud", "knot".to_owned())] {
        provider.userinfo = Some(provider.sign(&staff_with(claim, "other".into())));
        provider.try_sign_on(&admin, &without_groups).expect_error(503, "another issuer or client");

        provider.userinfo = Some(provider.sign(&staff_with(claim, own.into())));
        provider.sign_on(&admin, &without_groups);
    }
}

#[test]
fn a_token_needs_the_signature_of_the_provider() {
    let (_server, admin, mut provider) = start("Administrator");
    provider.metadata["id_token_signing_alg_values_supported"] = json!(["none", "HS256", "RS256"]);
    provider.keys = json!({"keys": [{"kty": "oct", "k": "cHVibGlj"}]});
    provider.sign_on(&admin, &staff());

    // The published key decodes to this text.
    provider.signing_key = "public";
    for (algorithm, words) in [("HS256", "no key"), ("RS256", "no key"), ("none", "algorithm"), ("HS512", "algorithm")]
    {
        provider.header["alg"] = algorithm.into();
        provider.try_sign_on(&admin, &staff()).expect_error(503, words);
    }
}

#[test]
fn a_token_must_belong_to_this_login() {
    let (_server, admin, provider) = start("Administrator");
    for (claim, value, words) in [
        ("iss", json!("http://other.test"), "issuer"),
        ("aud", json!("other"), "audience"),
        ("aud", json!(["knot", "other"]), "azp"),
        ("exp", json!(1), "expired"),
        ("nbf", json!(u32::MAX), "not valid yet"),
    ] {
        provider.try_sign_on(&admin, &staff_with(claim, value)).expect_error(503, words);
    }
    provider.try_sign_on(&admin, &staff_with("nonce", "other".into())).expect(401);
}

#[test]
fn a_required_factor_survives_the_renaming_of_its_role() {
    let (_server, admin, provider) = start("Administrator, Strict");
    let role = admin.post("/api/roles", &json!({"name": "Strict", "second_factor": true})).expect(201).json();
    let role = role["role_id"].as_str().unwrap();
    let by = |methods: &[&str]| provider.try_sign_on(&admin, &staff_with("amr", methods.into()));

    by(&["pwd", "otp"]).expect(200);
    by(&["mfa"]).expect(200);
    for methods in [&["pwd"][..], &["otp"], &["hwk", "user"]] {
        by(methods).expect_error(403, "second factor");
    }

    admin.put(&format!("/api/roles/{role}"), &json!({"name": "Renamed"})).expect(200);
    by(&["pwd"]).expect_error(403, "`Strict`, which does not exist");
    assert!(admin.get("/api/users").expect(200).text().contains(role));
}

#[test]
fn the_first_administrator_can_also_get_the_starter_role() {
    let (_server, admin, provider) = start("Administrator, Developer");
    let users = provider.sign_on(&admin, &staff()).get("/api/users").expect(200).json();
    assert_eq!(users["users"][0]["roles"].as_array().unwrap().len(), 2);
}

#[test]
fn a_manager_sees_who_has_signed_on_and_who_was_refused() {
    let (_server, admin, provider) = start("Administrator");
    provider.sign_on(&admin, &staff_with("email", "ann@corp.example\n".into()));
    let found = admin.get("/api/users?q=corp").expect(200).json();
    assert_eq!(found["users"][0]["sso_name"], "ann@corp.example");
    assert_eq!(found["users"][0]["email"], "");
    assert!(admin.get("/users").expect(200).text().contains("signs on as ann@corp.example"));

    provider.try_sign_on(&admin, &json!({"sub": "2", "name": "Kim Lee", "groups": ["/staff"]})).expect(403);
    let log = admin.get("/api/audit-logs?event=sso.refuse").expect(200).text();
    assert!(log.contains("Kim Lee") && log.contains("/staff"), "{log}");
}

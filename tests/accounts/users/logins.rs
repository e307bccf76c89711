//! Users and managers end logins, and users delete their own account.

use serde_json::json;
use steps::operate::Shell;
use steps::users::{enrol, expect_refusal, is_valid};
use support::accounts::{ADMINISTRATOR, PASSWORD, create_role, create_user, log_in, try_log_in};

use super::{post_form, start};

const MANAGE_USERS: u16 = 0;

#[test]
fn a_user_ends_all_other_logins() {
    let server = start(&[]);
    create_user(&server.client(), "ann", &[]);
    let kept = log_in(&server.client(), "ann");

    let other = log_in(&server.client(), "ann");
    kept.delete("/api/sessions").expect(200);
    assert!(is_valid(&kept) && !is_valid(&other));

    let other = log_in(&server.client(), "ann");
    post_form(&kept, "/profile/sessions/end", "").expect(303);
    assert!(is_valid(&kept) && !is_valid(&other));
}

#[test]
fn a_manager_lists_and_ends_the_logins_of_users_with_no_more_rights() {
    let server = start(&[]);
    let admin = server.client();
    let root = create_user(&admin, "root", &[ADMINISTRATOR]);
    let bob = create_user(&admin, "bob", &[]);
    create_user(&admin, "ann", &[&create_role(&admin, "manager", &[MANAGE_USERS])]);
    let [manager, laptop] = ["ann", "bob"].map(|name| log_in(&admin, name));

    for caller in [&manager, &laptop] {
        caller.get(&format!("/api/users/{root}/sessions")).expect(403);
        caller.delete(&format!("/api/users/{root}/sessions")).expect(403);
    }

    let listed = manager.get(&format!("/api/users/{bob}/sessions")).json();
    let id = listed[0]["session_id"].as_str().unwrap();
    let phone = log_in(&admin, "bob");
    let shell = Shell::on(&server);
    shell.expect("knot user sessions bob", 0, id);
    shell.run(&format!("knot user logout bob --session {id}"));
    assert!(!is_valid(&laptop) && is_valid(&phone));
    shell.run("knot user logout bob");
    assert!(!is_valid(&phone));

    let tablet = log_in(&admin, "bob");
    let page = manager.get(&format!("/users/{bob}/sessions")).expect(200).text();
    let action = page.split('"').find(|part| part.starts_with("/users/") && part.ends_with("/end")).unwrap();
    post_form(&manager, action, "").expect(303);
    assert!(!is_valid(&tablet));
}

#[test]
fn users_delete_their_account_only_where_that_is_allowed() {
    let server = start(&[]);
    create_user(&server.client(), "ann", &[]);
    let ann = log_in(&server.client(), "ann");
    ann.post("/api/auth/delete", &json!({"password": PASSWORD})).expect_error(403, "self_deletion");
}

#[test]
fn deleting_the_own_account_takes_all_that_a_login_does() {
    let server = start(&[("KNOT_ACCOUNTS_SELF_DELETION", "true")]);
    let admin = server.client();
    create_user(&admin, "root", &[ADMINISTRATOR]);
    for name in ["ann", "bob", "cy"] {
        create_user(&admin, name, &[]);
    }
    log_in(&admin, "root").post("/api/auth/delete", &json!({"password": PASSWORD})).expect(409);

    let ann = enrol(&admin, "ann");
    let delete = |proof| ann.session.post("/api/auth/delete", &proof);
    delete(json!({})).expect(403);
    expect_refusal(delete(json!({"password": "a guess"})), "wrong_password");
    expect_refusal(delete(json!({"password": PASSWORD})), "code_required");
    delete(json!({"password": PASSWORD, "code": ann.recovery[0]})).expect(200);

    post_form(&log_in(&admin, "bob"), "/profile/delete", &format!("present={PASSWORD}")).expect(303);
    let session = log_in(&admin, "cy");
    let token = session.token().unwrap();
    Shell::on(&server).run(&format!("echo '{PASSWORD}' | KNOT_TOKEN='{token}' knot user delete cy"));

    for name in ["ann", "bob", "cy"] {
        expect_refusal(try_log_in(&admin, name), "wrong_password");
    }
}

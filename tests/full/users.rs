//! A second factor beside a release without one.

use serde_json::json;
use steps::leaves::fixture::TIMEOUT;
use steps::users::{enrol, expect_refusal, is_valid, pair, with_code};
use support::accounts::{PASSWORD, create_role, create_user, try_log_in, wait_for_login};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{releases, wait_for};

#[test]
fn an_earlier_release_does_not_take_the_password_alone() {
    releases::with_each(..releases::Commit::Cef1e0830, "a second factor beside an earlier release", |release| {
        let servers = pair(Some(release));
        let (new, old) = (servers[0].client(), servers[1].client());
        let role = create_role(&new, "ops", &[1]);
        let ann = create_user(&new, "ann", &[]);
        create_user(&new, "bob", &[&role]);
        let sessions = ["ann", "bob"].map(|name| wait_for_login(&old, name, SPREAD_TIMEOUT));
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
        let enrolled = enrol(&new, "ann");
        new.put(&format!("/api/roles/{role}"), &json!({"second_factor": true})).expect(200);
        let is_refused = |name| try_log_in(&old, name).status == 401;
        wait_for("the sessions end", TIMEOUT, || (!sessions.iter().any(is_valid)).then_some(()));
        wait_for("the logins end", TIMEOUT, || (is_refused("ann") && is_refused("bob")).then_some(()));

        old.put(&format!("/api/users/{ann}"), &json!({"password": PASSWORD})).expect(200);
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
        expect_refusal(try_log_in(&new, "ann"), "code_required");
        // The server that sweeps in this round has noted both changes.
        let carol = create_user(&new, "carol", &[]);
        let session = wait_for_login(&old, "carol", SPREAD_TIMEOUT);
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
        new.put(&format!("/api/users/{carol}"), &json!({"add_roles": [role]})).expect(200);
        wait_for("the next sweep", TIMEOUT, || (!is_valid(&session)).then_some(()));
        wait_for("the new hash is hidden", TIMEOUT, || is_refused("ann").then_some(()));
        with_code(&new, &enrolled.recovery[0]).expect(200);
    });
}

//! A second factor beside an earlier release that has one.

use steps::users::{enrol, expect_refusal, is_valid, pair, with_code};
use support::accounts::{create_user, try_log_in};
use support::cluster::{SPREAD_TIMEOUT, wait_until_equal};
use support::releases::{self, Commit};
use support::wait_until;

#[test]
fn each_release_with_second_factors_asks_for_those_of_the_other() {
    releases::with_each(Commit::Cef1e0830.., "a second factor beside an earlier release", |release| {
        for (author, other) in [(0, 1), (1, 0)] {
            let servers = pair(Some(release));
            create_user(&servers[author].client(), "ann", &[]);
            let enrolled = enrol(&servers[author].client(), "ann");
            wait_until_equal(&servers, SPREAD_TIMEOUT);

            let other = servers[other].client();
            wait_until("the session arrives", || is_valid(&other.with_token(enrolled.session.token())));
            expect_refusal(try_log_in(&other, "ann"), "code_required");
            with_code(&other, &enrolled.recovery[0]).expect(200);
        }
    });
}

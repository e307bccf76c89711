//! A cluster under repeated kills.

use steps::cluster::kill_under_load;
use support::cluster::HEAL_TIMEOUT;

#[test]
fn nothing_acknowledged_is_lost_when_a_server_is_killed_ten_times() {
    kill_under_load(10, HEAL_TIMEOUT);
}

//! The setup of a server that waits for its peers.

use support::accounts::ADMINISTRATOR;
use support::accounts::create_user;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Server, Setup, wait_for};

#[test]
fn a_server_offers_no_setup_until_it_has_met_its_peers() {
    for has_users in [true, false] {
        let mut setups: Vec<Setup> = Setup::cluster(&["au", "gb"]);
        let (newcomer, mut founder) = (setups.remove(1), setups.remove(0));
        founder.cluster.as_mut().unwrap().peers.clear();
        let mut founder = Server::start(founder);
        if has_users {
            create_user(&founder.client(), "ann", &[ADMINISTRATOR]);
        }
        founder.stop();
        let newcomer = Server::start(newcomer);
        wait_for("the newcomer waits", support::START_TIMEOUT, || newcomer.log().find("a setup link follows once"));
        assert!(!newcomer.log().contains("/setup?code="));
        let unmet = |count: u8| {
            let line = format!("\nknot_peers_unmet {count}\n");
            wait_for(&line, cluster::JOIN_TIMEOUT, || newcomer.client().get("/metrics").text().find(&line));
        };
        unmet(1);
        founder.restart();
        unmet(0);
        if has_users {
            cluster::wait_until_equal([&founder, &newcomer], SPREAD_TIMEOUT);
            assert!(!newcomer.log().contains("/setup?code="));
        } else {
            newcomer.client().get(&format!("/setup?code={}", newcomer.setup_code())).expect(200);
        }
    }
}

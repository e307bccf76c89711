//! Gathers the [`Surroundings`] of a probe: what this machine knows about routes, interfaces and name servers.
//!
//! After a probe that worked, it only asks the kernel. After a failure, it also sends a few packets: to the address and
//! port that failed, and to the machine's name servers. All of them are sent at once.

mod names;
mod path;

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::{OptionFuture, join};
use simple_dns::TYPE;

use crate::clues::Surroundings;
use crate::observation::Observation;
use crate::{dns, os};

/// How long each test waits for an answer. It covers one retransmission of a SYN.
const TIMEOUT: Duration = Duration::from_millis(1_500);

/// Inspects the way to the address that `seen` has dialed. It sends packets only if the probe `is_faulty`.
pub(crate) async fn surroundings(seen: &Observation, is_faulty: bool) -> Surroundings {
    let attempt = seen.decisive_attempt().filter(|attempt| !attempt.address.ip().is_loopback());
    let mut around = attempt.map(|attempt| os::surroundings(attempt.address)).unwrap_or_default();
    let is_name = seen.proxy.is_none() && seen.host.parse::<IpAddr>().is_err() && seen.host != "localhost";
    around.is_in_hosts_file = is_name && dns::is_in_hosts_file(&seen.host);
    if !is_faulty {
        return around;
    }

    // The kernel's drop counters cover the whole machine, so only their growth during the tests is evidence.
    let filtered_before = os::filtered_paths();
    let dropped_before = os::ipsec_drops();

    let needs_ipv6 = attempt.is_some_and(|attempt| attempt.address.is_ipv6());
    let record_type = if needs_ipv6 { TYPE::AAAA } else { TYPE::A };
    let asking = is_name.then(|| names::ask_servers(&seen.host, record_type));
    let failed_attempt = if seen.works() { None } else { attempt };
    let exploring = failed_attempt.map(|attempt| path::explore(seen, attempt, &mut around));
    let (name_servers, _) = join(OptionFuture::from(asking), OptionFuture::from(exploring)).await;

    Surroundings {
        has_filtered_paths: os::filtered_paths() > filtered_before,
        has_ipsec_drops: os::ipsec_drops() > dropped_before,
        name_servers: name_servers.unwrap_or_default(),
        ..around
    }
}

//! The findings about other members, and about the connections to them.

use knot_api::cluster::{
    MemberInfo, MemberList, MemberStatus, MissingMember, SharedAddressInfo, StallCause, StalledMember,
};
use knot_api::status::ServerStatus;

use super::{Findings, Kind};

const CLOCK_SKEW_MS_MAX: u64 = 60_000;

#[must_use]
pub fn name_of(member: &MemberInfo) -> String {
    member.name.as_deref().unwrap_or("-").to_owned()
}

#[must_use]
pub fn shared_address(shared: &SharedAddressInfo) -> String {
    format!("{} advertise one address, {}: only one of them is reachable", shared.servers.join(" and "), shared.address)
}

pub(super) fn check(members: &MemberList, found: &mut Findings) {
    for state in [MemberStatus::Failed, MemberStatus::Suspect, MemberStatus::Stopped] {
        check_absences(members, &state, found);
    }
    for member in &members.stalled {
        add_stall(member, found);
    }
    for shared in &members.shared_addresses {
        let next = "give each its own `advertise_addr` in [server.cluster], and restart it";
        found.add(Kind::SharedAddress, shared_address(shared), next);
    }
}

pub(super) fn check_clocks(status: &ServerStatus, members: &MemberList, found: &mut Findings) {
    let alive = members.data.iter().filter(|member| member.status == MemberStatus::Alive);
    let mut offsets = alive.filter_map(|member| Some((member, member.clock_ahead_ms?)));
    let Some((member, ms)) = offsets.find(|(_, ms)| ms.unsigned_abs() > CLOCK_SKEW_MS_MAX) else { return };

    let seconds = ms.unsigned_abs() / 1_000;
    let which = if ms > 0 { "ahead of" } else { "behind" };
    let message = format!("clocks differ: {} is {seconds} s {which} {}", name_of(member), status.name);
    found.add(Kind::ClockOffset, message, "timedatectl, on both servers");
}

pub(super) fn check_connections(status: &ServerStatus, members: &MemberList, found: &mut Findings) {
    let Some(problem) = members.problems.first() else { return };
    let message = format!("no stream with {}: {}", problem.address, problem.error);
    if members.data.len() == 1 {
        found.add(
            Kind::ConnectionFailing,
            format!("{} knows no other server; {message}", status.name),
            "knot netcheck; compare `peers`, `key` and `name` in [server.cluster] with those of the other servers",
        );
    } else {
        found.add(Kind::ConnectionFailing, message, "knot netcheck");
    }
}

/// Names all members in this state, and gives the remedy for the first.
fn check_absences(members: &MemberList, state: &MemberStatus, found: &mut Findings) {
    let names = missing(members, state);
    let Some(MemberName { plain: first, .. }) = names.first() else { return };
    let next = if *state == MemberStatus::Failed {
        format!("knot netcheck {first}; {}", restart_remedy(members, state, first))
    } else if *state == MemberStatus::Stopped {
        restart_remedy(members, state, first)
    } else {
        format!("knot netcheck {first}")
    };

    let shown: Vec<&str> = names.iter().map(|name| name.unambiguous.as_str()).collect();
    found.add(Kind::MemberMissing, format!("{state}: {}", shown.join(", ")), next);
}

fn restart_remedy(members: &MemberList, state: &MemberStatus, name: &str) -> String {
    let mut listed = members.missing.iter().flatten();
    let server = listed.find(|server| server.state == *state && server.name == name);
    match server.and_then(MissingMember::zone_at_stake) {
        Some(zone) => format!(
            "restart it, because it may have the only copy of zone {zone}; to give up that zone's documents: knot cluster force-leave {name} --close-zone"
        ),
        None => format!("restart it; if it is permanently lost: knot cluster force-leave {name}"),
    }
}

fn add_stall(member: &StalledMember, found: &mut Findings) {
    let name = &member.name;
    let (why, next) = if member.reason == StallCause::DiskFull {
        (": its disk is full", format!("df -h, on {name}"))
    } else if member.reason == StallCause::Backlog {
        (": data waits 20 s or longer on the way", format!("knot netcheck {name} --thorough"))
    } else {
        ("", format!("knot netcheck {name}"))
    };
    found.add(Kind::ReplicationStalled, format!("{name} is alive, but replication with it is stalled{why}"), next);
}

struct MemberName {
    plain: String,
    /// The name with the member's id, if another member has the same name.
    unambiguous: String,
}

impl MemberName {
    fn new(members: &MemberList, id: &str, name: String) -> Self {
        let has_namesake = members.data.iter().any(|other| other.id != id && name_of(other) == name);
        let unambiguous = if has_namesake { format!("{name} ({id})") } else { name.clone() };
        Self { plain: name, unambiguous }
    }
}

/// Returns the names of the members in this state.
fn missing(members: &MemberList, state: &MemberStatus) -> Vec<MemberName> {
    let listed = members.missing.iter().flatten().filter(|server| server.state == *state);
    let names: Vec<_> = listed.map(|server| MemberName::new(members, &server.id, server.name.clone())).collect();
    if !names.is_empty() {
        return names;
    }

    // Suspects are not in the `missing` list, and release 4524b05 has no such list.
    let in_state = members.data.iter().filter(|member| member.status == *state);
    in_state.map(|member| MemberName::new(members, &member.id, name_of(member))).collect()
}

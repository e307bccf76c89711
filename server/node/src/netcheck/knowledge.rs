//! Corrects a diagnosis with what the cluster knows and the probes cannot see.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use knot_engine::{Address, NodeId};
use knot_netcheck::{Cause, Diagnosis, Finding, Observation, Pair, Path, Verdict};

use super::view::{Server, View};
use crate::links::StallReason;

/// What this server has noticed without probing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Symptoms {
    /// Live members with which replication makes no progress.
    pub(crate) stalled: BTreeMap<NodeId, StallReason>,
    /// Members that are relayed because their direct streams stalled.
    pub(crate) detoured: BTreeSet<NodeId>,
    /// A member that dials in from one of these is running, so a connection that it closes does point to its key.
    pub(crate) refused_hosts: BTreeSet<IpAddr>,
    /// Configured peers, if they all lead to this server.
    pub(crate) leading_home: Vec<Address>,
    /// This server's advertised addresses that it has failed to reach.
    pub(crate) unanswered: BTreeSet<Address>,
    /// The cluster socket. Datagrams leave from it, while TCP leaves from the address that the route chooses.
    pub(crate) bound: Option<SocketAddr>,
    /// How the bound and the advertised address disagree.
    pub(crate) mismatch: Option<String>,
}

impl View {
    pub(super) fn apply_knowledge(&self, server: &Server, pair: &Pair, diagnosis: &mut Diagnosis) {
        for (seen, finding) in findings_of(&pair.from.name, &pair.forward, diagnosis) {
            let better = self.closed_member(server, seen, finding);
            let better = better.or_else(|| self.replaced_member(server, seen, finding));
            let better = better.or_else(|| self.other_source(server, seen, finding));
            let better = better.or_else(|| same_nat(&self.me, server, seen, finding));
            if let Some(better) = better.or_else(|| unrouted(pair, server, seen, finding)) {
                *finding = better;
            }
        }
        for (seen, finding) in findings_of(&pair.to.name, &pair.backward, diagnosis) {
            let better = same_nat(server, &self.me, seen, finding);
            if let Some(better) = better.or_else(|| unrouted(pair, &self.me, seen, finding)) {
                *finding = better;
            }
        }
        let (name, stall) = (&server.party.name, server.node.and_then(|it| self.symptoms.stalled.get(&it)));
        let is_stalled = stall.is_some();
        let is_black_hole = |finding: &Finding| finding.cause == Cause::MtuBlackHole;
        if stall == Some(&StallReason::DiskFull) {
            let finding = Finding {
                summary: format!("replication with {name} is stalled, because its disk is full"),
                remedy: format!("free space in the data folder of {name} (`df -h` there)"),
                ..Finding::new(Cause::NotChecked, Some(name), format!("{name} reports that it stores nothing"))
            };
            diagnosis.add(finding, Verdict::Degraded);
        } else if is_stalled && diagnosis.verdict == Verdict::HEALTHY {
            let finding = Finding {
                summary: format!("replication with {name} is stalled, although probes pass"),
                remedy: format!("run `knot status` on {name}, then `knot netcheck {name} --thorough --hold 60` here"),
                ..Finding::new(Cause::NotChecked, None, format!("{} and {name} stay out of sync", pair.from.name))
            };
            diagnosis.add(finding, Verdict::Degraded);
        } else if diagnosis.verdict == Verdict::HEALTHY
            && server.node.is_some_and(|it| self.symptoms.detoured.contains(&it))
        {
            let finding = Finding {
                summary: format!("{name} is relayed, because direct streams to it stalled"),
                remedy: format!(
                    "knot tries the direct route again within 10 minutes; if it stalls again, run `knot netcheck {name} --thorough --hold 60`"
                ),
                ..Finding::new(Cause::NotChecked, None, format!("probes to {name} pass"))
            };
            diagnosis.path = Some(Path::Relayed);
            diagnosis.add(finding, Verdict::Degraded);
        } else if !is_stalled
            && server.has_session
            && !diagnosis.findings.is_empty()
            && diagnosis.findings.iter().all(is_black_hole)
        {
            // Streams fall back to small segments, or to a relay.
            diagnosis.verdict = diagnosis.verdict.min(Verdict::Degraded);
            let known = if server.is_relayed { Some(Path::Relayed) } else { diagnosis.path };
            diagnosis.path =
                known.or(Some(if pair.forward.iter().all(|seen| seen.is_web) { Path::Wss } else { Path::Tcp }));
        }
    }

    /// Findings about this server's own settings, given the checks of its peers.
    pub(super) fn own_findings(&self, row: &[Diagnosis]) -> Vec<Finding> {
        let me = self.me.party.name.as_str();
        let leading_home = self.symptoms.leading_home.iter().map(|peer| {
            let (evidence, remedy) = if self.symptoms.unanswered.contains(peer) {
                (
                    format!("{peer} is the `advertise_addr` of {me}, but does not answer"),
                    "if it belongs to another machine (`ip address`), correct `advertise_addr`; a single server behind a NAT needs no `peers`",
                )
            } else {
                (
                    format!("{peer} leads only to {me}"),
                    "make `peers` name the other servers; if there are none, list this server's `advertise_addr`",
                )
            };
            Finding {
                summary: format!("{me} has met none of its configured peers"),
                remedy: remedy.to_owned(),
                ..Finding::new(Cause::Misconfigured, Some(me), evidence)
            }
        });
        // A peer's probe is better evidence, since something may forward the connections.
        let mismatch = self.symptoms.mismatch.iter().filter(|_| !row.iter().any(|pair| pair.both_directions));
        let mismatch = mismatch.map(|mismatch| {
            let (evidence, remedy) = mismatch.split_once("; ").unwrap_or((mismatch, "correct `bind_addr`"));
            Finding {
                summary: format!("{me} does not listen where other machines dial it"),
                remedy: format!("{remedy} on {me}, unless something forwards the connections"),
                ..Finding::new(Cause::Misconfigured, Some(me), evidence)
            }
        });
        leading_home.chain(mismatch).collect()
    }

    /// A member has held the key. A forwarder accepts connections for it after it is gone.
    fn closed_member(&self, server: &Server, seen: &Observation, finding: &Finding) -> Option<Finding> {
        let (name, address) = (&server.party.name, seen.attempts.last()?.address);
        let is_refused_here = self.symptoms.refused_hosts.iter().any(|host| host.to_canonical() == address.ip());
        let is_member = server.node.is_some() && !server.has_session;
        (finding.cause == Cause::WrongKey && is_member && !is_refused_here).then(|| Finding {
            summary: format!("the address of {name} closes connections without an answer"),
            remedy: format!(
                "likeliest first: (1) {name} is stopped behind a forwarder or load balancer on port {}: start it (`knot status` there); (2) it runs with another cluster key: compare the keys (`knot cluster status` on both)",
                address.port()
            ),
            ..Finding::new(Cause::PortClosed, Some(name), finding.evidence.clone())
        })
    }

    /// A firewall that admits only the servers' advertised addresses passes the pings, and stops TCP.
    fn other_source(&self, server: &Server, seen: &Observation, finding: &Finding) -> Option<Finding> {
        let bound = self.symptoms.bound?.ip();
        let (source, port) = (seen.route?.source, seen.attempts.last()?.address.port());
        let has_echoes = seen.udp.as_ref().is_some_and(|udp| udp.answered > 0);
        let differs = !bound.is_unspecified() && bound.is_ipv4() == source.is_ipv4() && bound != source;
        let (me, name) = (&self.me.party.name, &server.party.name);
        (matches!(finding.cause, Cause::PortFiltered | Cause::PortRejected) && has_echoes && differs).then(|| Finding {
            evidence: format!("{}; TCP leaves from {source}, and UDP from {bound}", finding.evidence),
            remedy: format!(
                "likeliest first: (1) the firewall of {name} admits {bound} but not {source} (`nft list ruleset` there): allow TCP on port {port} from {source}, or set `src {bound}` in the route on {me}; (2) it blocks all TCP to that port: allow it"
            ),
            ..finding.clone()
        })
    }

    /// A replacement inherits its predecessor's address. The probes take that for a conflict between two servers.
    fn replaced_member(&self, server: &Server, seen: &Observation, finding: &Finding) -> Option<Finding> {
        let (old, name, answered) = (server.node.filter(|_| !server.is_alive)?, &server.party.name, seen.peer()?);
        let is_successor = |other: &&Server| other.is_alive && other.party.id.as_ref() == Some(&answered.id);
        let own = &seen.observer;
        let is_foreign = answered.cluster_name != own.cluster_name
            || answered.cluster_id.as_ref().zip(own.cluster_id.as_ref()).is_some_and(|(theirs, ours)| theirs != ours);
        let successor = match self.members.values().chain([&self.me]).find(is_successor) {
            Some(member) if member.party.name == *name => "another server of that name",
            Some(member) => &member.party.name,
            None => is_foreign.then_some("a server of another cluster")?,
        };
        matches!(finding.cause, Cause::DuplicateAddress | Cause::WrongMachine).then(|| Finding {
            summary: format!("{name} ({:.8}) is down, and {successor} now has its address", old.to_string()),
            remedy: format!(
                "if it was replaced for good: `knot cluster force-leave --id {old}`; otherwise start it at another address"
            ),
            ..Finding::new(Cause::HostDown, Some(name), finding.evidence.clone())
        })
    }
}

/// Pairs each finding of one direction with the observation that it stems from.
fn findings_of<'a>(
    prober: &'a str,
    observations: &'a [Observation],
    diagnosis: &'a mut Diagnosis,
) -> impl Iterator<Item = (&'a Observation, &'a mut Finding)> {
    diagnosis.findings.iter_mut().filter_map(move |finding| {
        let is_source = |seen: &&Observation| finding.evidence.starts_with(&format!("{prober} -> {}: ", seen.target));
        Some((observations.iter().find(is_source)?, finding))
    })
}

/// The two servers have just talked without a relay, so another address of `server` has a route.
fn unrouted(pair: &Pair, server: &Server, seen: &Observation, finding: &Finding) -> Option<Finding> {
    let (name, dialed) = (&server.party.name, seen.attempts.last()?.address.ip());
    (finding.cause == Cause::NoRoute && !pair.backward.is_empty() && !pair.relayed).then(|| Finding {
        remedy: format!(
            "likeliest first: (1) {name} advertises an address of the wrong network (`ip address` there): set `advertise_addr`; (2) a route is missing (`ip route get {dialed}` on its peers): add it"
        ),
        ..Finding::new(Cause::AdvertisedUnreachable, Some(name), finding.evidence.clone())
    })
}

/// Both servers have one public address, as containers on one host do.
fn same_nat(prober: &Server, server: &Server, seen: &Observation, finding: &Finding) -> Option<Finding> {
    let (name, attempt) = (&server.party.name, seen.attempts.last().filter(|attempt| attempt.error.is_some())?);
    let (public, port) = (attempt.address.ip(), attempt.address.port());
    let is_shared = |own: &Address| match own.0.parse::<SocketAddr>() {
        Ok(own) => own.ip() == public,
        Err(_) => own.0.rsplit_once(':').is_some_and(|(host, _)| host == seen.host),
    };
    let is_translated = !public.is_loopback() && seen.route?.source != public;
    let is_silence = matches!(
        finding.cause,
        Cause::HostDown
            | Cause::NoAnswer
            | Cause::Partitioned
            | Cause::OneWay
            | Cause::PortClosed
            | Cause::PortFiltered
            | Cause::AdvertisedUnreachable
    );
    (is_silence && is_translated && prober.addresses.iter().any(is_shared)).then(|| Finding {
        summary: format!("{name} does not answer at {public}, the address that it shares with {}", prober.party.name),
        remedy: format!(
            "likeliest first: (1) the NAT has no hairpinning, if other machines reach port {port} (`knot netcheck {name}` there): enable it, or add each server's inner address to its `advertise_addr`; (2) {name} is down (`knot status` there); (3) a firewall on the host blocks port {port} (`nft list ruleset`)"
        ),
        ..Finding::new(Cause::NatNotForwarded, Some(name), finding.evidence.clone())
    })
}

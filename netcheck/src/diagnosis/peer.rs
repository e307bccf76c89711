//! Whether the right server answered, and whether the two can work together.
//!
//! A [`Direction`] is one probe from the *prober* to the *target*, and `seen` is what it observed. The *welcome* is the
//! authenticated reply in which the answering server describes itself. It can prove a cause, whereas a `suspected`
//! finding only lists the possible ones.

use super::direction::{Direction, Side};
use super::symptom::{Proof, Symptom};
use crate::cause::{Cause, Finding};
use crate::identity::Resources;

/// Reports that another server than the target has answered.
pub(super) fn wrong_server(direction: &Direction<'_>) -> Option<Finding> {
    let welcome = direction.seen.welcome()?;
    let peer = &welcome.identity;

    if direction.seen.has_reached_copy() {
        let evidence = format!("{} answered with the same id", peer.name);
        let finding = direction.proven(Proof::from_reply(welcome), Cause::Misconfigured, Side::Prober, evidence);
        return Some(Finding {
            summary: format!("{} and {} run on copies of one data folder", direction.from.name, peer.name),
            remedy: "stop the copy, delete its node.key, and start it again".to_owned(),
            ..finding
        });
    }
    if !direction.is_wrong_server() {
        return None;
    }

    let is_remote = direction.opposite.iter().filter_map(|seen| seen.welcome()).any(|back| !back.seen_as.is_loopback());
    let (cause, side) = if direction.is_by_name() && direction.is_loopback() {
        (Cause::NameLoopback, Side::Prober)
    } else if direction.is_by_name() {
        (Cause::WrongMachine, Side::Prober)
    } else if direction.is_loopback() && is_remote {
        // The target advertises a loopback address, but connects from elsewhere.
        (Cause::AdvertisedUnreachable, Side::Target)
    } else {
        (Cause::DuplicateAddress, Side::Target)
    };
    Some(direction.suspected(Symptom::OtherServer, cause, side, format!("{} ({:.8}) answered", peer.name, peer.id)))
}

/// Compares what the two servers say about themselves: resources, cluster, eviction, protocol version and clock.
pub(super) fn findings(direction: &Direction<'_>) -> Vec<Finding> {
    let own = &direction.seen.observer;
    let mut found = exhausted_resources(direction, own.resources, Side::Prober);

    let Some(welcome) = direction.seen.welcome() else { return found };
    let peer = &welcome.identity;
    let proof = Proof::from_reply(welcome);
    found.extend(exhausted_resources(direction, peer.resources, Side::Target));

    if own.cluster_name != peer.cluster_name {
        let evidence = format!("the cluster is named {:?}, not {:?}", peer.cluster_name, own.cluster_name);
        found.push(direction.proven(proof, Cause::OtherCluster, Side::Neither, evidence));
    } else if let (Some(ours), Some(theirs)) = (&own.cluster_id, &peer.cluster_id)
        && ours != theirs
    {
        let evidence = format!("the data belongs to cluster {theirs}, not {ours}");
        found.push(direction.proven(proof, Cause::OtherCluster, Side::Neither, evidence));
    }

    if welcome.evicted {
        found.push(direction.proven(proof, Cause::Evicted, Side::Prober, "the peer holds an eviction record"));
    }

    for (older, newer, side) in [(own, peer, Side::Prober), (peer, own, Side::Target)] {
        if older.wire_max < newer.wire_min {
            let evidence = format!(
                "{} speaks protocol {}, but {} needs {}",
                older.version, older.wire_max, newer.version, newer.wire_min
            );
            found.push(direction.proven(proof, Cause::IncompatibleVersion, side, evidence));
        }
    }

    let skew_ms = welcome.clock_ahead_ms.unsigned_abs();
    if skew_ms >= direction.limits.clock_ms {
        let sign = if welcome.clock_ahead_ms > 0 { "ahead" } else { "behind" };
        let evidence = format!("{} is {} s {sign}", direction.to.name, skew_ms / 1_000);
        found.push(direction.proven(proof, Cause::ClockSkew, Side::Neither, evidence));
    }
    found
}

/// Reports each resource that the server on `side` has nearly used up.
fn exhausted_resources(direction: &Direction<'_>, resources: Resources, side: Side) -> Vec<Finding> {
    let usages = [
        (Cause::DescriptorLimit, resources.descriptors),
        (Cause::ConnectionLimit, resources.connections),
        (Cause::TrackingFull, resources.tracked_connections),
    ];

    let mut found = Vec::new();
    for (cause, usage) in usages {
        if let Some(usage) = usage
            && let Some(proof) = Proof::from_exhaustion(usage)
        {
            found.push(direction.proven(proof, cause, side, format!("{} of {} in use", usage.used, usage.limit)));
        }
    }
    found
}

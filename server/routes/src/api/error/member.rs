//! Errors of membership operations.

use axum::http::StatusCode;
use knot_node::netcheck::CheckError;

use super::{ErrorParts, parts};

#[derive(Clone, Debug, PartialEq)]
pub enum MemberError {
    Unknown,
    /// Several members have the name. Holds their ids.
    Ambiguous(Vec<String>),
    Alive,
    ThisServer,
    /// No peer has all of this server's data.
    OnlyReplica,
    /// This server holds the only copy of its zone's documents.
    LastOfZone {
        zone: String,
        documents: u64,
    },
    /// This server has moved out of the zone, and may have the only copy of its last writes there.
    ZoneLeftBehind(String),
    /// The number of unplaced edits, which exist only on this server.
    HasUnplaced(usize),
    NotEvicted,
    /// A peer is supplying writes that this server lacks, or may be about to.
    StillFetching,
    Check(CheckError),
}

pub(super) fn describe(error: &MemberError) -> ErrorParts {
    match error {
        MemberError::Check(error) => {
            let (status, hint) = match error {
                CheckError::NoCluster => {
                    (StatusCode::CONFLICT, "configure [server.cluster], or use the `netcheck` program")
                }
                CheckError::Leaf => (StatusCode::BAD_REQUEST, "run `knot netcheck` without them"),
                CheckError::Busy => (StatusCode::TOO_MANY_REQUESTS, "retry in a few seconds"),
                CheckError::Unknown => (StatusCode::FORBIDDEN, "other addresses require the permission Manage Cluster"),
                CheckError::BadTarget(_) => (StatusCode::BAD_REQUEST, "`knot cluster members` lists the names"),
            };
            parts(status, error.to_string(), hint)
        }
        MemberError::Unknown => parts(
            StatusCode::NOT_FOUND,
            "no such member",
            "GET /api/cluster lists the members with their names and ids",
        ),
        MemberError::Ambiguous(ids) => parts(
            StatusCode::CONFLICT,
            "several members have this name",
            format!("send one of their ids instead (--id): {}", ids.join(", ")),
        ),
        MemberError::Alive => {
            parts(StatusCode::CONFLICT, "this member is alive", "stop it first, or set \"force\": true (--force)")
        }
        MemberError::NotEvicted => parts(
            StatusCode::NOT_FOUND,
            "no such server is evicted",
            "GET /api/cluster/status lists the ids of evicted servers",
        ),
        MemberError::StillFetching => parts(
            StatusCode::CONFLICT,
            "the missing writes may still arrive: a live peer has them, or this server has only just started",
            "retry later; if the count in `knot status` does not fall, run `knot netcheck`",
        ),
        MemberError::OnlyReplica => parts(
            StatusCode::CONFLICT,
            "this server cannot leave: no other server holds all of its data",
            "reconnect it to the cluster (GET /api/cluster, knot cluster members) or add a server to its zone, then retry; if the zone's other servers are permanently gone, force-leave them first",
        ),
        MemberError::LastOfZone { zone, documents } => parts(
            StatusCode::CONFLICT,
            format!(
                "this server cannot leave: no other server holds all of its data; it is the last of zone {zone}, which has documents ({documents})"
            ),
            "add a server to its zone or delete those documents; to give them up, set \"close_zone\": true (--close-zone)",
        ),
        MemberError::ZoneLeftBehind(zone) => parts(
            StatusCode::CONFLICT,
            format!("this server cannot leave: it may have the only copy of documents of its former zone {zone}"),
            "run it in that zone again until the zone's servers are in sync; to give the documents up, set \"close_zone\": true (--close-zone)",
        ),
        MemberError::HasUnplaced(count) => parts(
            StatusCode::CONFLICT,
            format!("this server cannot leave: it holds the only copy of its unplaced edits ({count})"),
            "apply or dismiss them (GET /api/cluster/unplaced, knot cluster unplaced list), then retry",
        ),
        MemberError::ThisServer => parts(
            StatusCode::CONFLICT,
            "a server cannot remove itself with this request",
            "use POST /api/cluster/leave (knot cluster leave), or send the request to another server",
        ),
    }
}

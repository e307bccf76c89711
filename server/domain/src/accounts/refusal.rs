//! Client errors of operations on records.

use super::permission::Permission;
use crate::spaces::placement::Unplaceable;
use crate::templates::Complaint;

/// Why an operation was rejected. Nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    #[error("no such {0}")]
    Unknown(&'static str),
    #[error("the {kind} {name:?} is taken")]
    Taken { kind: &'static str, name: String },
    #[error("`{field}` is not valid: {why}")]
    Invalid { field: &'static str, why: String },
    #[error("this is the last administrator with an active account")]
    LastAdministrator,
    #[error("this requires permissions that you do not have: {}", titles(.0))]
    AboveYou(Vec<Permission>),
    #[error("the Administrator role cannot be changed or deleted")]
    BuiltIn,
    /// Also returned for unknown and inactive users.
    #[error("wrong name or password")]
    WrongPassword,
    #[error("too many failed logins")]
    TooManyTries { wait_s: u64 },
    #[error("this setup link is no longer valid")]
    SetupOver,
    #[error("the JSON body does not match the schema: {0}")]
    Unfit(String),
    /// These fields were changed concurrently.
    #[error("somebody else has changed {} meanwhile", .0.join(", "))]
    Disputed(Vec<String>),
    #[error("{}", listed(.0))]
    Complaints(Vec<Complaint>),
    #[error(transparent)]
    Unplaceable(Unplaceable),
    #[error("the space runs on {0}")]
    RunsElsewhere(String),
    #[error("{0} is unreachable and may still be running the space")]
    Silent(String),
    #[error("{0} has the space's volumes and is unreachable")]
    VolumesAway(String),
    #[error("quota exceeded: {wanted} {kind} requested, the limit is {max}")]
    OverLimit { kind: &'static str, max: u64, wanted: u64 },
    #[error("revealing tokens is disabled on this server")]
    RevealsNone,
    #[error("this token cannot be shown again: it was not stored, or the password has changed")]
    NotSealed,
    #[error("users, roles, groups, templates and variables are read-only on a leaf")]
    ReadOnlyOnLeaf,
    #[error("this leaf has been offline for too long, or you have not logged in on it while it was online")]
    NeedsCluster,
    #[error("this leaf is signed out of its cluster")]
    LeafSignedOut,
    #[error("the space's template is no longer available on this leaf")]
    TemplateWithdrawn,
    #[error("this server is not a leaf")]
    NotALeaf,
    #[error("a leaf cannot back up or restore")]
    NoBackupOnLeaf,
    #[error("this server has no leaves of its own")]
    ServesNoLeaves,
    #[error("the limit of {max} {kind} has been reached")]
    TooMany { kind: &'static str, max: usize },
    /// Names a collection or a document.
    #[error("this leaf has not fetched {0:?} from its cluster")]
    NotFetched(String),
}

impl Refusal {
    pub(crate) fn invalid(field: &'static str, why: impl Into<String>) -> Self {
        Self::Invalid { field, why: why.into() }
    }
}

fn listed(complaints: &[Complaint]) -> String {
    complaints.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn titles(permissions: &[Permission]) -> String {
    permissions.iter().map(|permission| permission.title()).collect::<Vec<_>>().join(", ")
}

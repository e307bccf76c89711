//! Client errors of operations on records.

use knot_spaces::placement::Unplaceable;
use knot_spaces::templates::Complaint;

use super::grant::Grant;
use super::permission::Permission;
use super::secret::Secret;

/// Why an operation was rejected. Nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// No record of this kind, such as `user`, has that id, or the caller may not see it.
    #[error("no such {0}")]
    Unknown(&'static str),
    /// Another record holds a name that must be unique.
    #[error("the {kind} {name:?} is taken")]
    Taken {
        /// What the name is, such as `user name`.
        kind: &'static str,
        /// The name as requested.
        name: String,
    },
    /// One field of the request has an unacceptable value.
    #[error("`{field}` is not valid: {why}")]
    Invalid {
        /// The field's name in the API.
        field: &'static str,
        /// What is wrong, or what to send instead.
        why: String,
    },
    /// The operation would leave no active administrator, as far as this server knows.
    #[error("this is the last administrator with an active account")]
    LastAdministrator,
    /// The caller lacks these permissions.
    #[error("this requires permissions that you do not have: {}", titles(.0))]
    AboveYou(Vec<Permission>),
    /// The operation targets the immutable administrator role.
    #[error("the Administrator role cannot be changed or deleted")]
    BuiltIn,
    /// The password is wrong, or the user is unknown or inactive.
    #[error("wrong name or password")]
    WrongPassword,
    /// Logins are throttled for this account or host.
    #[error("too many failed logins")]
    TooManyTries {
        /// The time until the next attempt is allowed.
        wait_s: u64,
    },
    /// The setup code is wrong, expired or already used.
    #[error("this setup link is no longer valid")]
    SetupOver,
    /// The request is malformed, for the given reason.
    #[error("the JSON body does not match the schema: {0}")]
    Unfit(String),
    /// These fields were changed concurrently.
    #[error("somebody else has changed {} meanwhile", .0.join(", "))]
    Disputed(Vec<String>),
    /// Validation found these errors in a template, variable or space.
    #[error("{}", listed(.0))]
    Complaints(Vec<Complaint>),
    /// No server can run the space.
    #[error(transparent)]
    Unplaceable(Unplaceable),
    /// The space must stop on the named server before it can start on another.
    #[error("the space runs on {0}")]
    RunsElsewhere(String),
    /// The named server is unreachable, so another start could run the space twice.
    #[error("{0} is unreachable and may still be running the space")]
    Silent(String),
    /// The space has stopped on the named server, which is down. Any other server would start it with empty volumes.
    #[error("{0} has the space's volumes and is unreachable")]
    VolumesAway(String),
    /// The operation would exceed a quota of the space's owner.
    #[error("quota exceeded: {wanted} {kind} requested, the limit is {max}")]
    OverLimit {
        /// `spaces`, `compute units` or `storage units`.
        kind: &'static str,
        /// The owner's limit.
        max: u64,
        /// The total that the operation would reach.
        wanted: u64,
    },
    /// `reveal_tokens` is off in this server's configuration.
    #[error("revealing tokens is disabled on this server")]
    RevealsNone,
    /// The token's secret is not stored under the owner's current password.
    #[error("this token cannot be shown again: it was not stored, or the password has changed")]
    NotSealed,
    /// The record can be changed only on a cluster server.
    #[error("users, roles, groups, shares, templates and variables are read-only on a leaf")]
    ReadOnlyOnLeaf,
    /// An offline leaf has no recent verifier with which to check the password.
    #[error("this leaf has been offline for too long, or you have not logged in on it while it was online")]
    NeedsCluster,
    /// The leaf has no cluster to check the password, because it is signed out.
    #[error("this leaf is signed out of its cluster")]
    LeafSignedOut,
    /// The leaf does not hold the space's template.
    #[error("the space's template is no longer available on this leaf")]
    TemplateWithdrawn,
    /// The request is for leaves, and this is a cluster or standalone server.
    #[error("this server is not a leaf")]
    NotALeaf,
    /// Backups and restores need a cluster or standalone server.
    #[error("a leaf cannot back up or restore")]
    NoBackupOnLeaf,
    /// The request is for servers that accept leaves.
    #[error("this server has no leaves of its own")]
    ServesNoLeaves,
    /// A fixed limit on the number of records is reached.
    #[error("the limit of {max} {kind} has been reached")]
    TooMany {
        /// What is counted, in the plural.
        kind: &'static str,
        /// The most that may exist.
        max: usize,
    },
    /// The leaf does not hold the named collection or document.
    #[error("this leaf has not fetched {0:?} from its cluster")]
    NotFetched(String),
    /// The caller lacks some of the documents that this grant gives.
    #[error("this requires access to all documents of the grant {0}, which you do not have")]
    NotHeld(Grant),
    /// The space is shared with the caller, but its owner has not admitted guests to the inside.
    #[error("the owner has shared this space with you, but not its inside")]
    GuestsNotAdmitted,
    /// A start would give the template's present secrets to a user who may not use the template.
    #[error("the space's owner is in none of its template's groups")]
    OutsideTemplateGroups,
    /// The caller is not in the audience of a web port.
    #[error("you may not open this web port")]
    WebPortClosed,
    /// The stop of a space cannot be postponed, for the given reason.
    #[error("the stop cannot be postponed: {0}")]
    NotPostponable(&'static str),
    /// A user has changed this field of their own account without giving their password.
    #[error("changing your own `{0}` requires your current password")]
    NeedsPassword(&'static str),
    /// The operation acts for a user, and the caller is the admin token.
    #[error("the admin token does not belong to a user")]
    NeedsUser,
    /// No sharing grant of the caller's roles covers this.
    #[error("your roles do not allow you to share {0}")]
    NotShareable(Grant),
    /// The `user` or `group` that should receive a share does not exist.
    #[error("no {0} has this name")]
    NoReceiver(&'static str),
    /// Visitors need an invitation, for the given reason.
    #[error("this server takes no sign-ups: {0}")]
    SignUpClosed(&'static str),
    /// The code is wrong, used, revoked or expired, or its inviter can no longer create the account.
    #[error("this invitation is not valid")]
    InvitationOver,
    /// This server or the caller's host has reached its sign-ups for this hour.
    #[error("too many sign-ups")]
    TooManySignUps {
        /// The time until the next one is allowed.
        wait_s: u64,
    },
    /// The user has made the cluster store more records than their quota allows for history.
    #[error("your recent logins, tokens, shares and other requests exceed the history of your quota")]
    TooManyRecords {
        /// The time until the next request of this kind is allowed.
        wait_s: u64,
    },
    /// The password is right, and the user has a second factor. With the secret, the login page resumes the login.
    #[error("this account also needs the code of its second factor")]
    NeedsCode(Secret),
    /// The code of a second factor is wrong or spent.
    #[error("the code is wrong, or has been used")]
    WrongCode,
    /// The password is right, but a role requires a second factor that the user has not set up.
    #[error("a role of this account requires a second factor")]
    NeedsEnrolment,
    /// A user cannot turn off a second factor that a role requires.
    #[error("one of your roles requires a second factor")]
    FactorRequired,
    /// A session alone cannot remove the second factor of its own user.
    #[error("removing your own second factor requires your password and a code")]
    OwnFactor,
    /// A login in several steps has expired, was finished already, or was begun by another client.
    #[error("this login has expired, or has been used")]
    LoginOver,
    /// `passwords` is off in this server's configuration.
    #[error("this server takes no passwords")]
    PasswordsOff,
    /// This server has no identity provider.
    #[error("this server has no single sign-on")]
    NoSignOn,
    /// The identity provider is unreachable or misconfigured, for the given reason.
    #[error("cannot use the identity provider: {0}")]
    ProviderFailed(String),
    /// No value of the named claim maps to a role or group.
    #[error("your claim `{0}` at the identity provider gives you no role or group here")]
    NotAdmitted(String),
    /// A role requires a second factor, and the identity provider has reported none.
    #[error("a role of this account requires a second factor, and the identity provider has reported none")]
    NoFactorAtProvider,
    /// The settings of single sign-on give the user a role or group with this name, which does not exist.
    #[error("[server.oidc] gives you the role or group `{0}`, which does not exist")]
    UnknownInMapping(String),
    /// The identity provider has confirmed a user who is inactive or deleted.
    #[error("your account here is blocked or deleted")]
    AccountClosed,
    /// This server cannot tell yet whether the cluster knows a user.
    #[error("this server has not synced with its cluster yet")]
    NotJoined,
    /// A user of single sign-on has changed this field of their own account long after their login.
    #[error("changing your own `{0}` requires a login within the last five minutes")]
    NeedsFreshLogin(&'static str),
    /// The operation is only for the owner of the server's machine.
    #[error("this requires the admin token")]
    NeedsAdminToken,
    /// The caller has the document only through a share, and this version is older.
    #[error("this version is older than the share that gives you the document")]
    BeforeShare,
    /// The named user already logs in with the identity that another account should be linked to.
    #[error("this identity already belongs to the user {0}")]
    IdentityTaken(String),
    /// The link of an account was concurrent with another link, or with a new password.
    #[error("the link of your account clashes with a change on another server")]
    LinkDisputed,
    /// `self_deletion` is off in this server's configuration.
    #[error("users cannot delete their own account on this server")]
    NoSelfDeletion,
    /// A user has asked to delete their own account without this proof.
    #[error("deleting your own account requires {0}")]
    UnconfirmedDeletion(&'static str),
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

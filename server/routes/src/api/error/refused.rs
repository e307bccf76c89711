//! Errors of account, template and space operations.

use std::borrow::Cow;

use axum::http::StatusCode;
use knot_api::error::AuthFailure;
use knot_domain::accounts::Refusal;

use super::{ErrorParts, parts};

pub(super) fn describe(error: &Refusal) -> ErrorParts {
    let (status, hint) = match error {
        Refusal::Unknown("refused change") => (StatusCode::NOT_FOUND, "`knot leaf refused` lists the numbers".into()),
        Refusal::Unknown("leaf") => (StatusCode::NOT_FOUND, "list the leaves to find the id".into()),
        Refusal::Unknown(kind) => (StatusCode::NOT_FOUND, format!("list the {kind}s to find the id").into()),
        Refusal::Taken { .. } => (StatusCode::CONFLICT, Cow::from("choose a different value, or change the existing record first")),
        Refusal::Invalid { .. } | Refusal::Unfit(_) | Refusal::Complaints(_) => (StatusCode::BAD_REQUEST, "nothing was changed".into()),
        Refusal::Disputed(_) => (
            StatusCode::PRECONDITION_FAILED,
            "nothing was saved; review the current values and save again to overwrite them".into(),
        ),
        Refusal::LastAdministrator => (
            StatusCode::CONFLICT,
            "give another user the administrator role first".into(),
        ),
        Refusal::AboveYou(_) => (
            StatusCode::FORBIDDEN,
            "ask an administrator: you cannot grant permissions that you lack, or edit a user with more permissions".into(),
        ),
        Refusal::NotHeld(_) => (
            StatusCode::FORBIDDEN,
            "ask an administrator: you cannot give or remove a grant, or edit a user with it, unless you hold its documents".into(),
        ),
        Refusal::GuestsNotAdmitted => (StatusCode::FORBIDDEN, "ask the owner to run `knot space access NAME --guests allow`".into()),
        Refusal::OutsideTemplateGroups => (StatusCode::FORBIDDEN, "add the owner to one of them, or transfer the space; its volumes are kept".into()),
        Refusal::WebPortClosed => (StatusCode::FORBIDDEN, "ask the owner of the space to share it".into()),
        Refusal::NotPostponable(_) => (StatusCode::CONFLICT, "`knot space show` names the coming stop and its cause".into()),
        Refusal::NeedsPassword(_) => (StatusCode::FORBIDDEN, "nothing was changed; enter your password too, which the API takes as `current_password`".into()),
        Refusal::NeedsUser => (StatusCode::BAD_REQUEST, "log in as a user".into()),
        Refusal::NotShareable(_) => (
            StatusCode::FORBIDDEN,
            "a grant of your roles must cover these documents and allow sharing; what others have shared with you cannot be passed on".into(),
        ),
        Refusal::NoReceiver(_) => (StatusCode::NOT_FOUND, "check the spelling; an email address does not work here".into()),
        Refusal::SignUpClosed(_) => (StatusCode::FORBIDDEN, "ask an administrator for an invitation".into()),
        Refusal::InvitationOver => (StatusCode::FORBIDDEN, "it may be used, revoked or expired; ask for a new one".into()),
        Refusal::TooManySignUps { wait_s } => (StatusCode::TOO_MANY_REQUESTS, format!("try again in {wait_s} s, or ask for an invitation").into()),
        Refusal::TooManyRecords { wait_s } => (StatusCode::TOO_MANY_REQUESTS, format!("try again in {wait_s} s, or ask an administrator for a larger quota").into()),
        Refusal::NeedsCode(_) => (StatusCode::UNAUTHORIZED, "add the code of your authenticator app, or a recovery code".into()),
        Refusal::WrongCode => (StatusCode::UNAUTHORIZED, "wait for the app's next code, and check the clock of its device".into()),
        Refusal::NeedsEnrolment => (StatusCode::UNAUTHORIZED, "set one up on the page /second-factor, or with `knot factor enable NAME`".into()),
        Refusal::LoginOver => (StatusCode::UNAUTHORIZED, "start again, and finish in the same browser".into()),
        Refusal::FactorRequired => (StatusCode::CONFLICT, "you can replace it by a new one".into()),
        Refusal::OwnFactor => (StatusCode::FORBIDDEN, "use your profile, or `knot factor disable`".into()),
        Refusal::PasswordsOff => (StatusCode::FORBIDDEN, "use single sign-on, such as `knot login --sso`".into()),
        Refusal::NoSignOn => (StatusCode::CONFLICT, "use a server with [server.oidc]; on a leaf, run `knot leaf login`".into()),
        Refusal::ProviderFailed(_) => (StatusCode::SERVICE_UNAVAILABLE, "try again, or ask an administrator to check [server.oidc]".into()),
        Refusal::NotAdmitted(_) => (StatusCode::FORBIDDEN, "ask an administrator to compare `roles` and `scopes` in [server.oidc] with your claims in the audit log".into()),
        Refusal::NoFactorAtProvider => (StatusCode::FORBIDDEN, "use one there, or ask an administrator about `checks_second_factor`".into()),
        Refusal::UnknownInMapping(_) => (StatusCode::FORBIDDEN, "ask an administrator to create it, or to correct its name".into()),
        Refusal::AccountClosed => (StatusCode::FORBIDDEN, "ask an administrator".into()),
        Refusal::NotJoined => (StatusCode::SERVICE_UNAVAILABLE, "try again later, or on another server".into()),
        Refusal::NeedsFreshLogin(_) => (StatusCode::FORBIDDEN, "nothing was changed; log out, log in and repeat the change".into()),
        Refusal::NeedsAdminToken => (StatusCode::FORBIDDEN, "run the command on the server's machine, without --server".into()),
        Refusal::BeforeShare => (StatusCode::FORBIDDEN, "ask the user who shares it".into()),
        Refusal::IdentityTaken(_) => (StatusCode::CONFLICT, "nothing was changed; a manager can delete that user first, or link them to another subject".into()),
        Refusal::LinkDisputed => (StatusCode::FORBIDDEN, "ask an administrator to run `knot user link`".into()),
        Refusal::NoSelfDeletion => (StatusCode::FORBIDDEN, "ask an administrator to delete it, or to set `self_deletion`".into()),
        Refusal::UnconfirmedDeletion(_) => (StatusCode::FORBIDDEN, "nothing was changed".into()),
        Refusal::BuiltIn => (StatusCode::CONFLICT, "create a custom role instead".into()),
        Refusal::WrongPassword => (
            StatusCode::UNAUTHORIZED,
            "ask an administrator to reset your password, or run `knot user recover` on the server".into(),
        ),
        Refusal::TooManyTries { wait_s } => (
            StatusCode::TOO_MANY_REQUESTS,
            format!("try again in {wait_s} s; existing sessions and tokens still work").into(),
        ),
        Refusal::SetupOver => (
            StatusCode::FORBIDDEN,
            "log in; if no users exist, restart the server for a new link or run `knot user create --admin` on it".into(),
        ),
        Refusal::RevealsNone => (
            StatusCode::CONFLICT,
            "set `reveal_tokens = true` in [server.accounts] and restart the server; this only applies to new tokens".into(),
        ),
        Refusal::NotSealed => (StatusCode::CONFLICT, "revoke it and create a new token".into()),
        Refusal::ReadOnlyOnLeaf => (StatusCode::CONFLICT, "change them on a cluster server".into()),
        Refusal::NeedsCluster => (StatusCode::SERVICE_UNAVAILABLE, "log in once while it is online; see `knot leaf status`".into()),
        Refusal::NotFetched(_) => (StatusCode::SERVICE_UNAVAILABLE, "retry once it has synced; see `knot leaf status`".into()),
        Refusal::LeafSignedOut => (StatusCode::FORBIDDEN, "`knot leaf status` shows the reason and the remedy".into()),
        Refusal::TemplateWithdrawn => (StatusCode::CONFLICT, "ask an administrator to activate it and give you access".into()),
        Refusal::NoBackupOnLeaf => (StatusCode::CONFLICT, "use a cluster server".into()),
        Refusal::NotALeaf => (StatusCode::CONFLICT, "use a server with [server.origin]; `knot leaf list` shows this cluster's leaves".into()),
        Refusal::ServesNoLeaves => (StatusCode::CONFLICT, "use a cluster server; on a leaf, see `knot leaf status`".into()),
        Refusal::TooMany { .. } => (StatusCode::CONFLICT, "delete some first".into()),
        Refusal::Unplaceable(_) => (StatusCode::CONFLICT, "nothing was changed".into()),
        Refusal::RunsElsewhere(_) => (StatusCode::CONFLICT, "stop it there first".into()),
        Refusal::Silent(_) => (
            StatusCode::CONFLICT,
            "wait for that server, or start the space on another server without its volume data; if the first server is still up, the space may run twice until they reconnect".into(),
        ),
        Refusal::VolumesAway(_) => (
            StatusCode::CONFLICT,
            "wait for that server, or start the space on another server without its volume data".into(),
        ),
        Refusal::OverLimit { .. } => (StatusCode::CONFLICT, "delete or stop another space, or ask an administrator to raise the limit".into()),
        _ => (StatusCode::CONFLICT, "nothing was changed".into()),
    };
    parts(status, error.to_string(), hint)
}

#[expect(clippy::wildcard_enum_match_arm, reason = "only the refusals with status 401 have a reason")]
pub(super) const fn auth_failure(refusal: &Refusal) -> Option<AuthFailure> {
    match refusal {
        Refusal::WrongPassword => Some(AuthFailure::WrongPassword),
        Refusal::NeedsCode(_) => Some(AuthFailure::CodeRequired),
        Refusal::WrongCode | Refusal::LoginOver => Some(AuthFailure::WrongCode),
        Refusal::NeedsEnrolment => Some(AuthFailure::FactorRequired),
        _ => None,
    }
}

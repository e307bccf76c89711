//! The kinds of right and credential that the steps `give` and `revoke` concern.

use clap::ValueEnum;

/// Each kind has a user, a role and a group of its own, so that one does not disturb another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Revocable {
    /// The user's role.
    Role,
    Group,
    /// A permission of the role.
    Permission,
    /// A grant of the role, which each step gives with another quota.
    Grant,
    /// A grant of the user's token.
    TokenGrant,
    /// More than one space for the user.
    Quota,
    /// That the user is not blocked.
    Account,
    /// That the role requires no second factor.
    NoFactor,
    /// A share by the user, for reading or for writing.
    Share,
    /// The user's first password. A reset revokes it, and the step `log_in` rehashes it.
    Password,
    /// Each step `give` starts a session, and a manager ends all of them.
    Sessions,
    /// The same, but the manager blocks and unblocks the user.
    SessionsOfBlocked,
    /// The share of a user of single sign-on. A login that the claims do not admit suspends it.
    SignOn,
    /// A sign-on without the second factor that a role requires. Nothing gives that; the steps rename the role.
    Guard,
    /// An SSH key of the user.
    SshKey,
    /// That a template is open to the group.
    TemplateGroup,
}

impl Revocable {
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::from_str(name, false).ok()
    }

    /// The key of its steps.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("no kind is skipped").get_name().to_owned()
    }
}

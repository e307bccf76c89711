//! The permission to open a web port. Of two concurrent choices, the accounts keep the smaller audience.

/// Who may open a web port. Each includes the ones before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// The users who may enter the space.
    #[default]
    Private,
    /// The users with whom the space is shared.
    Shared,
    /// All users who may use spaces.
    Users,
    /// No login is needed.
    Public,
}

impl Audience {
    /// All audiences, from the smallest.
    pub const ALL: [Self; 4] = [Self::Private, Self::Shared, Self::Users, Self::Public];

    /// The name in records and in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Private => "private",
            Self::Shared => "shared",
            Self::Users => "users",
            Self::Public => "public",
        }
    }

    /// Finds the audience with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|audience| audience.name() == name)
    }
}

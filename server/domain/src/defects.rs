//! Planted bugs, which prove that the simulator's checkers work.

use std::cell::Cell;
use std::sync::{Arc, Mutex, PoisonError};

use knot_node::hooks::Defect;

/// The bug that the simulator has chosen, if any. Clones share the choice.
#[derive(Clone, Debug, Default)]
pub(crate) struct Defects(Arc<Mutex<Option<Defect>>>);

impl Defects {
    pub(crate) fn choose(&self, defect: Option<Defect>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = defect;
    }

    #[inline]
    pub(crate) fn has(&self, defect: Defect) -> bool {
        cfg!(feature = "planted") && *self.0.lock().unwrap_or_else(PoisonError::into_inner) == Some(defect)
    }
}

/// A planted bug in grants. [`Defect`] is frozen, so these are chosen for a thread, which runs all simulated servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GrantDefect {
    /// A prefix ends before `{user_id}`.
    UserIdIgnored,
    /// A token has all grants of its user.
    TokenGrantsIgnored,
    /// A server announces the changes of all selected documents to a leaf.
    AllAnnounced,
    /// A leaf keeps the documents that its user may no longer read.
    LostDocumentsKept,
    /// A share stays in effect although no grant of its giver covers it.
    ShareOutlivesGrant,
    /// A quota ignores the documents that exist.
    UsageForgotten,
    /// A schema is checked on the value before a write.
    OldValueChecked,
    /// A new password removes the second factor.
    PasswordDropsFactor,
    /// A spent code works again.
    CodeReused,
    /// Removing a factor revives the sessions that it had ended.
    SessionRevived,
    /// A login keeps the roles of earlier claims.
    ClaimsKept,
    /// A login takes a blocked user for a new one.
    BlockIgnored,
    /// Rights merge like the fields of any document.
    WiderWins,
    /// A revocation that changes nothing on its server is not recorded.
    UnseenGrantKept,
    /// The rehash of an old password can replace a new one.
    RehashCompetes,
    /// A share stays in effect after the sign-on of its giver has lapsed.
    LapseIgnored,
    /// A sign-on ignores a mapped role that does not exist.
    MissingRoleIgnored,
    /// A block ends only the sessions that its server has seen.
    UnseenSessionKept,
}

thread_local! {
    static GRANT_DEFECT: Cell<Option<GrantDefect>> = const { Cell::new(None) };
}

impl GrantDefect {
    /// Has no effect without the feature `planted`.
    pub fn choose(defect: Option<Self>) {
        GRANT_DEFECT.set(defect);
    }

    #[inline]
    pub(crate) fn is_planted(self) -> bool {
        cfg!(feature = "planted") && GRANT_DEFECT.get() == Some(self)
    }
}

/// Plants a bug on a line of its own, so that the code around it reads as in production.
///
/// ```text
/// planted!(self.defects, NamesByArrival, return Ok(()));                // evaluates an expression
/// planted!(self.defects, UseUnrevokes if is_used, let is_valid = true); // shadows a variable, under a condition
/// planted!(grants, UserIdIgnored, let user = None);                     // the same for a `GrantDefect`
/// ```
///
/// Without the feature `planted` the condition is the constant `false`: the line is type-checked but generates no code.
macro_rules! planted {
    (grants, $defect:ident, let $name:ident = $value:expr) => {
        let $name = if $crate::defects::GrantDefect::$defect.is_planted() { $value } else { $name };
    };
    ($defects:expr, $defect:ident $(if $guard:expr)?, let $name:ident = $value:expr) => {
        let $name = if cfg!(feature = "planted") && $defects.has(knot_node::hooks::Defect::$defect) $(&& $guard)? {
            $value
        } else {
            $name
        };
    };
    ($defects:expr, $defect:ident $(if $guard:expr)?, $effect:expr) => {
        if cfg!(feature = "planted") && $defects.has(knot_node::hooks::Defect::$defect) $(&& $guard)? {
            $effect;
        }
    };
}
pub(crate) use planted;

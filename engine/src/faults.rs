//! Planted bugs, which the simulator enables one at a time to prove that its checkers find them.
//!
//! A bug takes effect only if the crate is built with the feature `planted` and the bug is passed to
//! [`Engine::new`](crate::Engine::new).
//!
//! In this crate, a `Fault` is such a bug, not an injected failure such as a crash. The description of each says what
//! the buggy engine does. To see its code, search for its name in a `planted!` line.
//!
//! This file has that macro, and the set of enabled bugs.
//!
//! | Module | Holds |
//! |---|---|
//! | [`by_area`] | the bugs of the core protocols |
//! | [`by_feature`] | the bugs of single features; new bugs go here |
//! | [`overrides`] | the simulator's settings that are not bugs |

mod by_area;
mod by_feature;
mod overrides;

pub use self::by_area::{Area, Fault};
pub use self::by_feature::{ExpiryFault, PromiseFault, ReturnFault, ValueFault};
use self::overrides::Overrides;

/// Plants a bug, like a fail point in TiKV. Deleting the line leaves the correct code.
///
/// ```text
/// planted!(self.faults, GoneKept, return);             // evaluates an expression: return, continue, assign, call
/// planted!(self.faults, ProbeKept if is_late, return); // the same, under a condition
/// planted!(self.faults, SumKept, let kept = true);     // shadows a variable; `let mut` works too
/// ```
///
/// Without the feature `planted` the condition is the constant `false`: the line is type-checked but generates no code.
macro_rules! planted {
    ($faults:expr, $fault:ident $(if $guard:expr)?, let mut $name:ident = $value:expr) => {
        $crate::faults::planted!($faults, $fault $(if $guard)?, let $name = $value);
        let mut $name = $name;
    };
    ($faults:expr, $fault:ident $(if $guard:expr)?, let $name:ident = $value:expr) => {
        let $name =
            if cfg!(feature = "planted") && $faults.contains($crate::faults::all::$fault) $(&& $guard)? {
                $value
            } else {
                $name
            };
    };
    ($faults:expr, $fault:ident $(if $guard:expr)?, $effect:expr) => {
        if cfg!(feature = "planted") && $faults.contains($crate::faults::all::$fault) $(&& $guard)? {
            $effect;
        }
    };
}
pub(crate) use planted;

/// The names that [`planted`] accepts.
pub(crate) mod all {
    pub(crate) use super::ExpiryFault::*;
    pub(crate) use super::Fault::*;
    pub(crate) use super::PromiseFault::*;
    pub(crate) use super::ReturnFault::*;
    pub(crate) use super::ValueFault::*;
}

/// The planted bugs that are enabled; none by default.
///
/// This type also carries the simulator's overrides, such as a lower limit on the size of documents. Bugs and overrides
/// take effect only with the feature `planted`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// One bit for each bug. The bits of [`Fault`] come before the bits of the other enums.
    bugs: [u64; WORDS],
    overrides: Overrides,
}

const WORDS: usize = 3;

impl Faults {
    pub(crate) const NONE: Self = Self { bugs: [0; WORDS], overrides: Overrides::NONE };

    /// Adds the bugs of another set.
    #[doc(hidden)]
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self { bugs: std::array::from_fn(|word| self.bugs[word] | other.bugs[word]), ..self }
    }

    /// Whether the bug is in the set. It takes effect only with the feature `planted`.
    #[must_use]
    pub const fn has(self, fault: Fault) -> bool {
        self.bugs[fault as usize / 64] & (1 << (fault as usize % 64)) != 0
    }

    pub(crate) fn contains(self, fault: impl Into<Self>) -> bool {
        self.bugs.into_iter().zip(fault.into().bugs).any(|(ours, asked)| ours & asked != 0)
    }

    const fn only(bit: usize) -> Self {
        let mut bugs = [0; WORDS];
        bugs[bit / 64] = 1 << (bit % 64);
        Self { bugs, ..Self::NONE }
    }
}

impl From<Fault> for Faults {
    fn from(fault: Fault) -> Self {
        Self::only(fault as usize)
    }
}

impl From<ReturnFault> for Faults {
    fn from(fault: ReturnFault) -> Self {
        Self::only(Fault::ALL.len() + fault as usize)
    }
}

impl From<ValueFault> for Faults {
    fn from(fault: ValueFault) -> Self {
        Self::only(FIRST_VALUE_FAULT + fault as usize)
    }
}

impl From<ExpiryFault> for Faults {
    fn from(fault: ExpiryFault) -> Self {
        Self::only(FIRST_EXPIRY_FAULT + fault as usize)
    }
}

impl From<PromiseFault> for Faults {
    fn from(fault: PromiseFault) -> Self {
        Self::only(FIRST_PROMISE_FAULT + fault as usize)
    }
}

const FIRST_VALUE_FAULT: usize = Fault::ALL.len() + ReturnFault::CreatorKept as usize + 1;
const FIRST_EXPIRY_FAULT: usize = FIRST_VALUE_FAULT + ValueFault::ALL.len();
const FIRST_PROMISE_FAULT: usize = FIRST_EXPIRY_FAULT + ExpiryFault::MinorityExpires as usize + 1;
const _: () = assert!(FIRST_PROMISE_FAULT + PromiseFault::NAMED.len() <= 64 * WORDS);

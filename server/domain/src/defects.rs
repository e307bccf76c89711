//! Planted bugs, which prove that the simulator's checkers work.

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

/// Plants a bug on a line of its own, so that the code around it reads as in production.
///
/// ```text
/// planted!(self.defects, NamesByArrival, return Ok(()));                // evaluates an expression
/// planted!(self.defects, UseUnrevokes if is_used, let is_valid = true); // shadows a variable, under a condition
/// ```
///
/// Without the feature `planted` the condition is the constant `false`: the line is type-checked but generates no code.
macro_rules! planted {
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

//! How concurrent changes of a password, and of a second factor, merge.
//!
//! A thief can change either on a server that has not heard of a *reset*. So the [decision](crate::accounts::rights) of
//! each change names the resets that it has seen, as `RESET,RESET VALUE`. It is *current* until later resets have
//! replaced those.

use serde_json::Value;

use crate::accounts::rights::{DecidingPatch, Decisions};

/// The value of its decisions is a password mark.
pub(super) const PASSWORD: Resettable = Resettable { right: "password", reset: "password_reset" };
/// The value of its decisions is the text of a factor, which is empty for a removal.
pub(super) const FACTOR: Resettable = Resettable { right: "factor", reset: "factor_reset" };

/// The names of the two rights of a password or factor.
pub(super) struct Resettable {
    right: &'static str,
    reset: &'static str,
}

/// On whose authority a credential changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Authority {
    /// The caller has proved the present credential.
    Holder,
    /// The change also replaces what any holder of the present credential sets concurrently.
    Reset,
}

impl Resettable {
    pub(super) fn decide(&self, patch: &mut DecidingPatch<'_>, stored: &Value, authority: Authority, value: &str) {
        let resets = match authority {
            Authority::Holder => self.resets(&Decisions::new(stored)).join(","),
            Authority::Reset => {
                patch.decide(self.reset, true);
                patch.id().to_owned()
            }
        };
        patch.decide(self.right, format!("{resets} {value}"));
    }

    /// The values of the current decisions. There are none if no decision has the value that is `shown` in the record's
    /// own field: an earlier release has then written that.
    pub(super) fn current(&self, stored: &Value, shown: &str) -> Vec<String> {
        let decisions = Decisions::new(stored);
        let changes: Vec<(&str, &str)> = decisions
            .about(self.right)
            .iter()
            .filter_map(|decision| decision.value.as_str()?.split_once(' '))
            .collect();
        if changes.iter().all(|(_, value)| *value != shown) {
            return Vec::new();
        }

        let resets = self.resets(&decisions);
        let is_current = |seen: &str| resets.is_empty() || seen.split(',').any(|reset| resets.contains(&reset));
        let current = changes.into_iter().filter(|(seen, value)| is_current(seen) && !value.is_empty());
        current.map(|(_, value)| value.to_owned()).collect()
    }

    fn resets<'a>(&self, decisions: &Decisions<'a>) -> Vec<&'a str> {
        decisions.about(self.reset).iter().map(|decision| decision.id).collect()
    }
}

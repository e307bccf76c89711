//! An engine restarted from a server's disk has the same roots as the running one.

use knot_engine::ScopeStatus;

use super::convergence::held;
use super::{Context, Invariant};

pub(crate) fn check_replay(cx: &mut Context<'_>, node: usize, shown: &[ScopeStatus], replayed: &[ScopeStatus]) {
    for scope in shown {
        let again = replayed.iter().find(|other| other.scope == scope.scope);
        if again != Some(scope) {
            cx.report(Invariant::ReplayEqual, node, || {
                let again = again.map_or_else(|| "nothing".to_owned(), held);
                format!("{}: the server shows {}, and its disk has {again}", scope.scope, held(scope))
            });
        }
    }
}

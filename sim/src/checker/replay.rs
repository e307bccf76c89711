//! An engine restarted from a server's disk has the same roots as the running one.

use knot_engine::ScopeStatus;

use super::convergence::describe_scope;
use super::{Context, Invariant};

pub(crate) fn check_replay(cx: &mut Context<'_>, node: usize, shown: &[ScopeStatus], replayed: &[ScopeStatus]) {
    for scope in shown {
        let on_disk = replayed.iter().find(|other| other.scope == scope.scope);
        if on_disk != Some(scope) {
            cx.report(Invariant::ReplayEqual, node, || {
                let on_disk = on_disk.map_or_else(|| "nothing".to_owned(), describe_scope);
                format!("{}: the server shows {}, and its disk has {on_disk}", scope.scope, describe_scope(scope))
            });
        }
    }
}

//! Equal replicas are not repaired repeatedly.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::RootHash;
use knot_engine::documents::Scope;

use super::{Context, Invariant};

/// Time without faults or peer writes after which stale roots have drained. Two simultaneous streams may each deliver
/// one, and a stream's first root triggers a repair immediately.
pub(crate) const NEEDLESS_AFTER: Duration = Duration::from_secs(5);
/// A reordered root may cause one needless repair, which corrects it.
const NEEDLESS_MAX: u32 = 1;

/// The shared root and the count of consecutive needless repairs, by server, peer and scope.
#[derive(Debug, Default)]
pub(crate) struct Needless(BTreeMap<(usize, usize, Scope), (RootHash, u32)>);

impl Needless {
    pub(crate) fn check_needless(
        &mut self,
        cx: &mut Context<'_>,
        (node, peer): (usize, usize),
        scope: &Scope,
        root: RootHash,
    ) {
        let entry = self.0.entry((node, peer, scope.clone())).or_insert((root, 0));
        let again = if entry.0 == root { entry.1 + 1 } else { 1 };
        *entry = (root, again);
        if again > NEEDLESS_MAX {
            cx.report(Invariant::RepairsNeeded, node, || {
                format!("it repairs {scope} with n{peer}, which has the same root, {again} times in a row")
            });
        }
    }
}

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
pub(crate) struct NeedlessRepairs(BTreeMap<(usize, usize, Scope), (RootHash, u32)>);

impl NeedlessRepairs {
    /// Counts a repair that `node` has started although `peer` has the same `root`.
    pub(crate) fn check_needless(
        &mut self,
        cx: &mut Context<'_>,
        node: usize,
        peer: usize,
        scope: &Scope,
        root: RootHash,
    ) {
        let (last_root, count) = self.0.entry((node, peer, scope.clone())).or_insert((root, 0));
        if *last_root != root {
            *last_root = root;
            *count = 0;
        }
        *count += 1;

        if *count > NEEDLESS_MAX {
            cx.report(Invariant::RepairsNeeded, node, || {
                format!("it repairs {scope} with n{peer}, which has the same root, {count} times in a row")
            });
        }
    }
}

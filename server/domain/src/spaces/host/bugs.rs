//! What the planted bugs of the reconciliation loop do. Production builds never call this code.

use knot_node::handle::Stopped;
use knot_spaces::agent::Reports;
use knot_spaces::containers::Hosting;
use knot_spaces::record::Server;

use super::{Host, Inventory};
use crate::spaces::index::space_index;

/// Acts as if the spaces of unreachable servers were placed on this one.
pub(super) async fn take_over(host: &mut Host, inventory: Inventory, hosting: &Hosting) -> Result<(), Stopped> {
    let servers = host.records.servers().await?;
    let store = host.store.clone();
    let directory = store.directory();
    let known = space_index(&directory);

    let mut records = known.records().clone();
    for record in records.values_mut().filter(|record| matches!(servers.state(&record.node_id), Server::Silent(_))) {
        record.node_id.clone_from(&host.owner.node_id);
    }
    host.act(&directory, &records, known.reports(), inventory, hosting);
    Ok(())
}

/// Drops the reports of spaces without a local container.
pub(super) fn forget(reports: &Reports, inventory: &Inventory) -> Reports {
    let mut reports = reports.clone();
    if let Ok(here) = inventory {
        reports.retain(|space_id, _| here.containers.iter().any(|seen| seen.space_id == *space_id));
    }
    reports
}

//! Tells a leaf's cluster which spaces the leaf has.

use knot_node::handle::Handle;
use knot_spaces::record::{SPACE_STATES, SPACES};
use tokio::sync::broadcast::error::RecvError;

use super::service::Spaces;
use super::view::View;
use crate::accounts::Caller;
use crate::leaves::{LeafSpace, Uplink};

/// Keeps the spaces in the leaf's report current.
pub(crate) async fn report_spaces(uplink: &Uplink, handle: &Handle, spaces: &Spaces) {
    let mut changes = handle.subscribe();
    while let Ok(views) = spaces.list(&Caller::machine()).await {
        let describe =
            |view: View| LeafSpace { state: view.state().to_owned(), name: view.record.name, template: view.template };
        uplink.set_spaces(views.here.into_iter().map(describe).collect());

        // Wait until a space may have changed.
        loop {
            match changes.recv().await {
                Ok(summary) if ![SPACES, SPACE_STATES].contains(&summary.id.collection()) => {}
                Ok(_) | Err(RecvError::Lagged(_)) => break,
                Err(RecvError::Closed) => return,
            }
        }
    }
}

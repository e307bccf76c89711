//! Runs the node behind a store, and closes its folder when it stops.

use std::sync::Arc;

use knot_node::handle::Handle;
use knot_node::storage::Storage;
use knot_node::tasks::first_panic;
use knot_node::{Node, NodeOptions, Stop};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet, spawn_blocking};

use crate::Error;

/// How the node has ended. The error says why it has failed.
type Ending = Result<(), String>;

/// What all clones of a store share. Dropping it stops the node.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) zone: Arc<str>,
    pub(crate) address: String,
    handle: Handle,
    /// Becomes true at the first call of `close`.
    is_closed: watch::Sender<bool>,
    /// Comes from the task that owns the node. `None` if the simulator runs the node.
    ending: Option<watch::Receiver<Option<Ending>>>,
}

impl Replica {
    /// Recovers the node from its folder, which blocks the thread, and spawns it.
    pub(crate) fn start(options: NodeOptions) -> Result<Self, Error> {
        let zone = options.engine.zone.as_str().into();
        let address = options.engine.addresses[0].to_string();
        let storage = options.storage.clone();
        let mut tasks = JoinSet::new();
        let node = Node::open(options, &mut tasks).map_err(|error| Error::Failed(error.to_string()))?;
        let handle = node.handle();
        tasks.spawn(handle.clone().backfill_values());

        let (is_closed, stop_asked) = watch::channel(false);
        let (end, ending) = watch::channel(None);
        tokio::spawn(async move { end.send_replace(Some(supervise(node, tasks, storage, stop_asked).await)) });
        Ok(Self { zone, address, handle, is_closed, ending: Some(ending) })
    }

    /// Stands for a node that another owner runs.
    pub(crate) async fn from_handle(handle: Handle) -> Result<Self, Error> {
        let record = handle.own_record().await.map_err(Error::from_stopped)?;
        let address = record.addresses.first().map(ToString::to_string).unwrap_or_default();
        Ok(Self {
            zone: record.zone.as_str().into(),
            address,
            handle,
            is_closed: watch::Sender::new(false),
            ending: None,
        })
    }

    /// Fails once the node has stopped, although its handle could still read stored values.
    pub(crate) fn handle(&self) -> Result<&Handle, Error> {
        if self.handle.is_running() && !*self.is_closed.borrow() {
            return Ok(&self.handle);
        }

        match self.ending.as_ref().and_then(|ending| ending.borrow().clone()) {
            Some(Err(why)) => Err(Error::Failed(why)),
            Some(Ok(())) | None => Err(Error::Closed),
        }
    }

    /// Waits until [`Replica::handle`] fails.
    pub(crate) async fn stopped(&self) {
        let mut is_closed = self.is_closed.subscribe();
        tokio::select! {
            biased;
            _ = is_closed.wait_for(|is_closed| *is_closed) => {}
            () = self.handle.stopped() => {}
        }
    }

    pub(crate) async fn close(&self) -> Result<(), Error> {
        self.is_closed.send_replace(true);
        let Some(ending) = &self.ending else { return Ok(()) };

        // The task ends without a word only if its runtime shuts down.
        let ended = ending.clone().wait_for(Option::is_some).await.map_err(|_| Error::Closed)?.clone();
        ended.unwrap_or(Ok(())).map_err(Error::Failed)
    }
}

/// Runs the node until `stop_asked` is set or dropped, or until it fails.
async fn supervise(
    node: Node,
    mut tasks: JoinSet<()>,
    storage: Arc<dyn Storage>,
    mut stop_asked: watch::Receiver<bool>,
) -> Ending {
    let (stop, stopping) = watch::channel(false);
    let mut running = node.spawn(stopping);
    let stop_when_due = async {
        let panic = tokio::select! {
            biased;
            _ = stop_asked.wait_for(|is_asked| *is_asked) => None,
            panic = first_panic(&mut tasks) => Some(panic),
        };
        stop.send_replace(true);
        panic
    };

    let stopped = tokio::select! {
        biased;
        stopped = &mut running => stopped,
        panic = stop_when_due => {
            let stopped = running.await;
            panic.map_or(stopped, Err)
        }
    };
    tasks.shutdown().await;

    // After a failure the folder stays as it is, and the next start recovers as after a crash.
    match stopped.map_err(describe_panic)? {
        Stop::StorageFailed => Err("the store's disk has failed".to_owned()),
        Stop::Asked | Stop::Retired => {
            let closed = spawn_blocking(move || storage.close()).await.map_err(describe_panic)?;
            closed.map_err(|error| format!("cannot close the store: {error}"))
        }
    }
}

fn describe_panic(error: JoinError) -> String {
    format!("a task of the store has ended, which is a bug in knot: {error}")
}

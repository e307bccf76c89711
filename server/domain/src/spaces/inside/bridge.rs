//! Keeps a stream between two servers alive when its tunnel ends.
//!
//! A tunnel ends with its session, which a key rotation or a few seconds of packet loss replace. So on each server, the
//! stream has a link in memory, and a *bridge* passes its frames to the *carrier*: the link over the present tunnel.
//!
//! ```text
//! stream <--> bridge <== carrier ==> bridge <--> stream
//!    entry server                  hosting server
//! ```
//!
//! A bridge keeps each frame until the other one has confirmed it. If the carrier ends, the entry server opens another,
//! and both bridges send again what the other has not taken. These laws hold:
//!
//! 1. A stream reads the frames of the other in order, each once. If any is lost, so are all later ones.
//! 2. No frame is lost if a new carrier opens within [`RESUME_TIMEOUT`].
//!
//! `docs/protocol.md` describes the messages.

mod ledger;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use knot_api::inside::Open;
use knot_engine::NodeId;
use knot_node::handle::Handle;
use knot_node::tunnels::TunnelError;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::ledger::{Ledger, WEB_WINDOW_BYTES, WINDOW_BYTES};
use super::link::{Link, Request};

/// How long a stream outlasts its carrier.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a full carrier may take to accept [`CLOSE`].
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The new carriers that may wait for one bridge.
const ARRIVALS_MAX: usize = 2;

/// Confirms a number of frames. Both bridges begin each carrier with it.
const TAKEN: u8 = 3;
/// Precedes `TAKEN` on each carrier but the first, and names the bridge.
const RESUME: u8 = 4;
/// The stream sends no more. It counts as one of the stream's frames.
const END: u8 = 5;
/// The sender has forgotten the stream.
const CLOSE: u8 = 6;

/// The bridges of a hosting server, by id.
#[derive(Default)]
pub(super) struct Bridges(Mutex<BTreeMap<String, mpsc::Sender<Link>>>);

/// The entry server's way to a hosting server.
pub(super) struct Route {
    pub(super) handle: Handle,
    pub(super) host: NodeId,
    /// The zone that a tunnel must not leave.
    pub(super) zone: Option<String>,
}

/// One of the two ends.
struct Bridge {
    local: Link,
    side: Side,
    ledger: Ledger,
    has_local_ended: bool,
    /// When the bridge gives up. `None` while the other one responds.
    deadline: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    /// If its stream is dropped, the client has gone, and the unsent input no longer matters.
    Entry,
    /// It outlasts its stream, until the entry server has the last event.
    Hosting,
}

/// Why a carrier is no longer used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CarrierEnd {
    Lost,
    StreamOver,
}

impl Route {
    /// Opens a carrier.
    pub(super) async fn open(&self) -> Result<Link, TunnelError> {
        self.handle.open_tunnel(self.host, self.zone.as_deref()).await.map(Link::from_tunnel)
    }

    /// Returns the link for the stream whose `request` has gone out on `carrier`.
    ///
    /// That is the carrier itself if the hosting server has refused the request, or runs release 0.1.2.
    pub(super) async fn bridge(self, request: Request, mut carrier: Link) -> Link {
        if !carrier.reader.peek_tag().await.is_ok_and(|tag| tag == TAKEN) {
            return carrier;
        }

        let (link, bridge) = Bridge::new(Side::Entry, &request.open);
        let id = request.bridge_id;
        tokio::spawn(async move { Box::pin(bridge.run_on_entry(carrier, || self.reopen(&id))).await });
        link
    }

    /// Retries until a tunnel opens. Returns `None` if the hosting server has stopped.
    async fn reopen(&self, id: &str) -> Option<Link> {
        loop {
            if self.handle.has_stopped(self.host).await.unwrap_or(true) {
                return None;
            }
            if let Ok(mut carrier) = self.open().await {
                carrier.writer.queue(RESUME, id.as_bytes());
                return Some(carrier);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Bridges {
    /// The id of the bridge, if `frame` is the first of a later carrier.
    pub(super) fn resumed_by(frame: &[u8]) -> Option<&str> {
        str::from_utf8(frame.strip_prefix(&[RESUME])?).ok()
    }

    /// Gives a later carrier to its bridge.
    pub(super) async fn resume(&self, id: &str, mut carrier: Link) {
        let arrivals = self.by_id().get(id).cloned();
        match arrivals {
            // If the queue is full, the carrier is dropped, and the entry server opens another.
            Some(arrivals) => drop(arrivals.try_send(carrier)),
            None => close(&mut carrier).await,
        }
    }

    /// Puts a bridge between `link` and its tunnel. The returned future runs the bridge.
    pub(super) fn insert<'a>(
        &'a self,
        handle: &'a Handle,
        entry: NodeId,
        request: &Request,
        link: &mut Link,
    ) -> impl Future<Output = ()> + use<'a> {
        let (local, bridge) = Bridge::new(Side::Hosting, &request.open);
        let carrier = std::mem::replace(link, local);

        let id = request.bridge_id.clone();
        let (sender, arrivals) = mpsc::channel(ARRIVALS_MAX);
        self.by_id().insert(id.clone(), sender);

        async move {
            bridge.run_on_host(carrier, arrivals, || until_stopped(handle, entry)).await;
            self.by_id().remove(&id);
        }
    }

    fn by_id(&self) -> MutexGuard<'_, BTreeMap<String, mpsc::Sender<Link>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Bridge {
    /// Returns the link for the stream, and the bridge at its other end.
    fn new(side: Side, open: &Open) -> (Link, Self) {
        let ledger = Ledger::new(if matches!(open, Open::Web { .. }) { WEB_WINDOW_BYTES } else { WINDOW_BYTES });
        let (link, local) = Link::pair();
        (link, Self { local, side, ledger, has_local_ended: false, deadline: None })
    }

    /// Runs until the stream is over. `reopen` gives the next carrier, or `None` if there will be none.
    async fn run_on_entry<F: Future<Output = Option<Link>>>(mut self, mut carrier: Link, reopen: impl Fn() -> F) {
        while self.carry(carrier).await == CarrierEnd::Lost {
            let deadline = self.deadline();
            let next = tokio::select! {
                next = reopen() => next,
                () = sleep_until(deadline) => None,
                () = &mut self.local.closed => return,
            };
            let Some(next) = next else { break };
            carrier = next;
        }
        self.deliver_rest().await;
    }

    /// Runs until the stream is over. `entry_stopped` resolves once no further carrier can arrive.
    async fn run_on_host<F: Future<Output = ()>>(
        mut self,
        mut carrier: Link,
        mut arrivals: mpsc::Receiver<Link>,
        entry_stopped: impl Fn() -> F,
    ) {
        loop {
            // The entry server may notice a loss first, so a new carrier also replaces one that seems to work.
            let next = tokio::select! {
                end = self.carry(carrier) => match end {
                    CarrierEnd::Lost => None,
                    CarrierEnd::StreamOver => return,
                },
                Some(next) = arrivals.recv() => Some(next),
            };

            carrier = match next {
                Some(next) => next,
                None => tokio::select! {
                    Some(next) = arrivals.recv() => next,
                    () = entry_stopped() => return,
                    () = sleep_until(self.deadline()) => return,
                },
            };
        }
    }

    /// Starts the time limit, unless it runs already.
    fn deadline(&mut self) -> Instant {
        *self.deadline.get_or_insert_with(|| Instant::now() + RESUME_TIMEOUT)
    }

    /// Passes frames in both directions while the carrier lasts. Cancelling the call loses nothing.
    async fn carry(&mut self, mut carrier: Link) -> CarrierEnd {
        if let Err(end) = self.greet(&mut carrier).await {
            return end;
        }

        loop {
            self.queue_frames(&mut carrier);
            let Self { local, side, ledger, has_local_ended, .. } = self;
            let outcome = tokio::select! {
                frame = carrier.reader.next(), if ledger.may_receive() => match frame {
                    Ok(frame) => self.on_carrier_frame(frame),
                    Err(_) => Err(CarrierEnd::Lost),
                },
                sent = carrier.writer.flush(), if carrier.writer.has_unsent() => sent.map_err(|_| CarrierEnd::Lost),

                frame = local.reader.next(), if ledger.may_send() && !*has_local_ended => {
                    *has_local_ended = frame.is_err();
                    ledger.handle_local_frame(frame.unwrap_or(Bytes::from_static(&[END])));
                    Ok(())
                }
                // A stream that has gone reads nothing, and must not block the other one.
                () = local.writer.flush_or_discard(), if local.writer.has_unsent() => Ok(()),
                () = &mut local.closed, if *side == Side::Entry => {
                    close(&mut carrier).await;
                    Err(CarrierEnd::StreamOver)
                }
            };

            if let Err(end) = outcome {
                return end;
            }
        }
    }

    /// Tells the other bridge where to go on, and waits for the same.
    async fn greet(&mut self, carrier: &mut Link) -> Result<(), CarrierEnd> {
        let taken = self.ledger.handle_new_carrier();
        let deadline = self.deadline();
        let exchange = async {
            carrier.writer.send(TAKEN, &taken.to_be_bytes()).await?;
            carrier.reader.next().await
        };
        let frame = tokio::select! {
            frame = exchange => frame.map_err(|_| CarrierEnd::Lost)?,
            () = sleep_until(deadline) => return Err(CarrierEnd::StreamOver),
        };

        // A server that has restarted answers with `CLOSE`, and one that was rolled back with an error.
        if frame[0] != TAKEN {
            return Err(CarrierEnd::StreamOver);
        }
        self.deadline = None;
        self.on_carrier_frame(frame)
    }

    fn on_carrier_frame(&mut self, frame: Bytes) -> Result<(), CarrierEnd> {
        let is_open = match frame[0] {
            TAKEN => frame[1..].try_into().is_ok_and(|count| self.ledger.handle_taken(u64::from_be_bytes(count))),
            CLOSE => false,
            _ => {
                self.ledger.handle_carrier_frame(frame);
                true
            }
        };
        if is_open { Ok(()) } else { Err(CarrierEnd::StreamOver) }
    }

    /// Gives each writer that is done its next frame.
    fn queue_frames(&mut self, carrier: &mut Link) {
        self.queue_for_stream();
        if carrier.writer.has_unsent() {
            return;
        }

        if let Some(taken) = self.ledger.poll_confirmation() {
            carrier.writer.queue(TAKEN, &taken.to_be_bytes());
        }
        if let Some(frame) = self.ledger.poll_carrier_frame() {
            carrier.writer.queue(frame[0], &frame[1..]);
        }
    }

    fn queue_for_stream(&mut self) {
        if self.local.writer.has_unsent() {
            return;
        }
        match self.ledger.poll_local_frame() {
            Some(frame) if frame[0] == END => self.local.writer.queue_end(),
            Some(frame) => self.local.writer.queue(frame[0], &frame[1..]),
            None => {}
        }
    }

    /// Passes on what has arrived before the end. It may hold the last event.
    async fn deliver_rest(&mut self) {
        self.queue_for_stream();
        while self.local.writer.has_unsent() && self.local.writer.flush().await.is_ok() {
            self.queue_for_stream();
        }
    }
}

async fn close(carrier: &mut Link) {
    carrier.writer.queue(CLOSE, &[]);
    carrier.writer.queue_end();
    let _ = timeout(CLOSE_TIMEOUT, carrier.writer.flush()).await;
}

async fn until_stopped(handle: &Handle, server: NodeId) {
    while !handle.has_stopped(server).await.unwrap_or(true) {
        sleep(RETRY_INTERVAL).await;
    }
}

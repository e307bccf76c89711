//! Chooses the route for a new tunnel, and accepts or relays the tunnels of other servers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::select_ok;
use knot_engine::membership::Status;
use knot_engine::{NodeId, SessionId};
use tokio::io::{AsyncWriteExt, BufReader, ReadHalf, WriteHalf, copy_buf, split};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};

use super::TunnelError;
use super::tunnel::{Offer, Tunnel, TunnelOpener};
use crate::handle::{Handle, ServerEngine};
use crate::links::Links;

/// How many accepted tunnels may wait for a task to take them.
const ARRIVALS_MAX: usize = 256;
/// How many tunnels this server relays for others at a time.
const RELAYED_TUNNELS_MAX: usize = 4_096;
/// How many relays are asked for one tunnel, the nearest first.
const RELAYS_MAX: usize = 8;
/// The head start of each relay over the next. A relay of an earlier release never answers.
const RELAY_STAGGER: Duration = Duration::from_millis(100);
const RELAY_BUFFER_BYTES: usize = 64 << 10;
/// How long a failed attempt is retried, since a live member may be between two sessions.
const RETRY_FOR: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const BUSY: &str = "it has too many streams";

/// Decides on the tunnels that peers ask for.
#[derive(Clone, Debug)]
pub(crate) struct TunnelRouter {
    /// Where the tunnels to this server go, once a task has asked for them.
    arrivals: Arc<OnceLock<mpsc::Sender<Tunnel>>>,
    /// Limits the tunnels that this server relays.
    relayed: Arc<Semaphore>,
}

impl Default for TunnelRouter {
    fn default() -> Self {
        Self { arrivals: Arc::default(), relayed: Arc::new(Semaphore::new(RELAYED_TUNNELS_MAX)) }
    }
}

impl TunnelRouter {
    /// Returns the queue of tunnels that peers open to this server. Only the first call gets it.
    pub(crate) fn take_arrivals(&self) -> Option<mpsc::Receiver<Tunnel>> {
        let (sender, receiver) = mpsc::channel(ARRIVALS_MAX);
        self.arrivals.set(sender).ok()?;
        Some(receiver)
    }

    /// Accepts, relays or refuses a tunnel that `peer` has offered on `session`.
    pub(crate) fn handle_offer(
        &self,
        offer: Offer,
        peer: NodeId,
        session: SessionId,
        engine: &ServerEngine,
        links: &Links,
    ) {
        // Only a peer's active session may open tunnels. An evicted server, or one of another cluster, has none.
        if engine.stream_to(peer) != Some(session) {
            return offer.refuse("the connection between two servers is being replaced");
        }

        if offer.target == engine.me().record.node {
            return self.deliver(offer);
        }

        let Some(opener) = direct_opener(offer.target, engine, links) else {
            return offer.refuse("it cannot be reached");
        };
        let Ok(permit) = self.relayed.clone().try_acquire_owned() else { return offer.refuse(BUSY) };
        tokio::spawn(async move {
            relay(offer, &opener).await;
            drop(permit);
        });
    }

    /// Accepts a tunnel to this server, if the queue of arrivals has room for it.
    fn deliver(&self, offer: Offer) {
        match self.arrivals.get().map(mpsc::Sender::try_reserve) {
            Some(Ok(slot)) => slot.send(offer.accept()),
            Some(Err(mpsc::error::TrySendError::Full(()))) => offer.refuse(BUSY),
            Some(Err(mpsc::error::TrySendError::Closed(()))) | None => offer.refuse("it takes no streams"),
        }
    }

    /// See [`Handle::open_tunnel`].
    pub(crate) async fn open(handle: &Handle, to: NodeId, zone: Option<&str>) -> Result<Tunnel, TunnelError> {
        let until = Instant::now() + RETRY_FOR;
        loop {
            let links = handle.links().clone();
            let wanted = zone.map(str::to_owned);
            let route = handle.look(move |engine, now| {
                engine.keep_session(to, now);
                Route::find(to, wanted.as_deref(), engine, &links)
            });

            let outcome = match route.await? {
                Route::Unreachable => return Err(TunnelError::Unreachable),
                Route::Direct(opener) => opener.open(to).await,
                Route::Relays(openers) => open_through(&openers, to).await.ok_or_else(|| match zone {
                    Some(zone) => TunnelError::UnreachableWithin(zone.to_owned()),
                    None => TunnelError::Unreachable,
                }),
            };

            if outcome.is_ok() || Instant::now() >= until {
                return outcome;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// How a tunnel can reach its target at this moment.
enum Route {
    /// The target is this server, or is not a live member.
    Unreachable,
    Direct(TunnelOpener),
    /// The sessions with the members that may relay, nearest first. There may be none.
    Relays(Vec<TunnelOpener>),
}

impl Route {
    /// Prefers a direct session. If `zone` is set, only its members may relay.
    fn find(target: NodeId, zone: Option<&str>, engine: &ServerEngine, links: &Links) -> Self {
        let is_live = engine.member(&target).is_some_and(|member| member.status <= Status::Suspect);
        if !is_live || target == engine.me().record.node {
            return Self::Unreachable;
        }
        if let Some(opener) = direct_opener(target, engine, links) {
            return Self::Direct(opener);
        }

        let mut relays = Vec::new();
        for member in engine.members() {
            let may_relay = member.status == Status::Alive && zone.is_none_or(|zone| zone == member.record.zone);
            if may_relay && let Some(opener) = direct_opener(member.record.node, engine, links) {
                relays.push((member.rtt.unwrap_or(Duration::MAX), opener));
            }
        }

        relays.sort_by_key(|(round_trip, _)| *round_trip);
        Self::Relays(relays.into_iter().take(RELAYS_MAX).map(|(_, opener)| opener).collect())
    }
}

/// Returns the opener of the session with `peer`, unless that session runs over a circuit.
fn direct_opener(peer: NodeId, engine: &ServerEngine, links: &Links) -> Option<TunnelOpener> {
    let session = engine.stream_to(peer)?;
    if !engine.is_direct_to(peer) {
        return None;
    }
    links.tunnel_opener(session)
}

/// Asks the relays with staggered starts, and keeps the first tunnel that opens. The other attempts are dropped.
async fn open_through(relays: &[TunnelOpener], to: NodeId) -> Option<Tunnel> {
    if relays.is_empty() {
        return None;
    }

    let attempts = relays.iter().zip(0..).map(|(opener, rank)| {
        Box::pin(async move {
            sleep(RELAY_STAGGER * rank).await;
            opener.open(to).await
        })
    });
    select_ok(attempts).await.ok().map(|(tunnel, _)| tunnel)
}

/// Joins an offered tunnel to a new one on `opener`, until one of them ends.
pub(super) async fn relay(offer: Offer, opener: &TunnelOpener) {
    let far = match opener.open(offer.target).await {
        Ok(far) => far,
        Err(error) => return offer.refuse(&error.to_string()),
    };
    let near = offer.accept();

    let near_ending = near.ending();
    let far_ending = far.ending();
    let (mut from_near, mut to_near) = split(near);
    let (mut from_far, mut to_far) = split(far);

    let reason = tokio::select! {
        biased;
        reason = forward(&mut from_near, near_ending, &mut to_far) => reason,
        reason = forward(&mut from_far, far_ending, &mut to_near) => reason,
    };

    // The end that is still there learns why the other was reset.
    if let Some(reason) = reason {
        from_near.unsplit(to_near).reset(reason.clone());
        from_far.unsplit(to_far).reset(reason);
    }
}

/// Copies one direction. Returns the reason when `from` is reset, and `None` when it is closed and all its data has
/// been passed on.
async fn forward(
    from: &mut ReadHalf<Tunnel>,
    ending: impl Future<Output = Option<String>>,
    to: &mut WriteHalf<Tunnel>,
) -> Option<String> {
    let copying = async {
        // A failed write must not end the relay: the other direction may still hold data.
        if copy_buf(&mut BufReader::with_capacity(RELAY_BUFFER_BYTES, from), to).await.is_ok() {
            let _ = to.shutdown().await;
        }
        Ok(())
    };

    // A reset becomes an error, so that `try_join!` abandons the copy at once.
    let ended = async { ending.await.map_or(Ok(()), Err) };
    tokio::try_join!(biased; copying, ended).err()
}

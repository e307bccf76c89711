//! Chooses the way for a new tunnel, and relays those of other servers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::select_ok;
use knot_engine::membership::Status;
use knot_engine::{NodeId, SessionId};
use tokio::io::{AsyncWriteExt, BufReader, ReadHalf, WriteHalf, copy_buf, split};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};

use super::TunnelError;
use super::line::{Line, Offer, Tunnel};
use crate::handle::{Handle, ServerEngine};
use crate::links::Links;

const ARRIVALS_MAX: usize = 256;
const RELAYED_MAX: usize = 256;
/// How many relays are asked for one tunnel, the nearest first.
const RELAYS_MAX: usize = 8;
/// The head start of each relay over the next. One of an earlier release never answers.
const RELAY_STAGGER: Duration = Duration::from_millis(100);
const RELAY_BUFFER_BYTES: usize = 64 << 10;
/// A live member may be between two sessions.
const PATIENCE: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const BUSY: &str = "it has too many streams";

/// Decides on the tunnels that peers ask for.
#[derive(Clone, Debug)]
pub(crate) struct Switchboard {
    arrivals: Arc<OnceLock<mpsc::Sender<Tunnel>>>,
    relayed: Arc<Semaphore>,
}

impl Default for Switchboard {
    fn default() -> Self {
        Self { arrivals: Arc::default(), relayed: Arc::new(Semaphore::new(RELAYED_MAX)) }
    }
}

impl Switchboard {
    pub(crate) fn take_arrivals(&self) -> Option<mpsc::Receiver<Tunnel>> {
        let (sender, receiver) = mpsc::channel(ARRIVALS_MAX);
        self.arrivals.set(sender).ok().map(|()| receiver)
    }

    /// `from` is the peer of the offer's session. An evicted server, or one of another cluster, has no active session.
    pub(crate) fn handle_offer(&self, offer: Offer, from: (NodeId, SessionId), engine: &ServerEngine, links: &Links) {
        if engine.stream_to(from.0) != Some(from.1) {
            return offer.refuse("the connection between two servers is being replaced");
        }
        if offer.target == engine.me().record.node {
            return match self.arrivals.get().map(mpsc::Sender::try_reserve) {
                Some(Ok(place)) => place.send(offer.accept()),
                Some(Err(mpsc::error::TrySendError::Full(()))) => offer.refuse(BUSY),
                Some(Err(mpsc::error::TrySendError::Closed(()))) | None => offer.refuse("it takes no streams"),
            };
        }
        let Some(line) = direct_line(offer.target, engine, links) else { return offer.refuse("it cannot be reached") };
        let Ok(permit) = self.relayed.clone().try_acquire_owned() else { return offer.refuse(BUSY) };
        tokio::spawn(async move {
            relay(offer, &line).await;
            drop(permit);
        });
    }

    /// See [`Handle::open_tunnel`].
    pub(crate) async fn open(handle: &Handle, to: NodeId, zone: Option<&str>) -> Result<Tunnel, TunnelError> {
        let until = Instant::now() + PATIENCE;
        loop {
            let (links, wanted) = (handle.links().clone(), zone.map(str::to_owned));
            let ways = handle.look(move |engine, now| {
                engine.keep_session(to, now);
                Ways::to(to, wanted.as_deref(), engine, &links)
            });
            let outcome = match ways.await? {
                Ways::None => return Err(TunnelError::Unreachable),
                Ways::Direct(line) => line.open(to).await,
                Ways::Relays(lines) => open_through(&lines, to).await.ok_or_else(|| match zone {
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

enum Ways {
    None,
    Direct(Line),
    Relays(Vec<Line>),
}

impl Ways {
    fn to(target: NodeId, zone: Option<&str>, engine: &ServerEngine, links: &Links) -> Self {
        let is_live = engine.member(&target).is_some_and(|member| member.status <= Status::Suspect);
        if !is_live || target == engine.me().record.node {
            return Self::None;
        }
        if let Some(line) = direct_line(target, engine, links) {
            return Self::Direct(line);
        }
        let may_relay = |zone_of_member: &str| zone.is_none_or(|zone| zone == zone_of_member);
        let mut relays: Vec<(Duration, Line)> = engine
            .members()
            .filter(|member| member.status == Status::Alive && may_relay(&member.record.zone))
            .filter_map(|it| Some((it.rtt.unwrap_or(Duration::MAX), direct_line(it.record.node, engine, links)?)))
            .collect();
        relays.sort_by_key(|(round_trip, _)| *round_trip);
        Self::Relays(relays.into_iter().take(RELAYS_MAX).map(|(_, line)| line).collect())
    }
}

fn direct_line(peer: NodeId, engine: &ServerEngine, links: &Links) -> Option<Line> {
    links.line(engine.stream_to(peer).filter(|_| engine.is_direct_to(peer))?)
}

async fn open_through(relays: &[Line], to: NodeId) -> Option<Tunnel> {
    if relays.is_empty() {
        return None;
    }
    let attempts = relays.iter().zip(0..).map(|(line, rank)| {
        Box::pin(async move {
            sleep(RELAY_STAGGER * rank).await;
            line.open(to).await
        })
    });
    select_ok(attempts).await.ok().map(|(tunnel, _)| tunnel)
}

/// Joins an offered tunnel to a new one on `line`, until one of them ends.
pub(super) async fn relay(offer: Offer, line: &Line) {
    let far = match line.open(offer.target).await {
        Ok(far) => far,
        Err(error) => return offer.refuse(&error.to_string()),
    };
    let near = offer.accept();
    let (near_ending, far_ending) = (near.ending(), far.ending());
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (split(near), split(far));
    let reason = tokio::select! {
        biased;
        reason = forward(&mut from_near, near_ending, &mut to_far) => reason,
        reason = forward(&mut from_far, far_ending, &mut to_near) => reason,
    };
    if let Some(reason) = reason {
        from_near.unsplit(to_near).reset(reason.clone());
        from_far.unsplit(to_far).reset(reason);
    }
}

/// Copies one direction. Ends when `from` is reset, or is closed and all its data has been passed on.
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
    let ended = async { ending.await.map_or(Ok(()), Err) };
    tokio::try_join!(biased; copying, ended).err()
}

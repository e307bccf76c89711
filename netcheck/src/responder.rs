//! The answering side. It never connects anywhere, and a pong is no larger than its ping.
//!
//! A *run* is one probe, with a random id that its pings and its stream carry. The responder remembers recent runs, in
//! order to ignore replays, to limit their rate, and to tell a prober how many of its pings have arrived.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::identity::{Identity, system_unix_ms};
use crate::network::Pipe;
use crate::wire::{Accepted, Admission, Answer, Channel, Datagram, Key, Request};

pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const STREAMS_MAX: usize = 256;
const REQUESTS_PER_STREAM_MAX: usize = 256;
const RUNS_MAX: usize = 16_384;
/// The rate limit admits one new run in this time, after a burst of [`RUN_BURST`].
const RUN_INTERVAL: Duration = Duration::from_millis(20);
const RUN_BURST: u32 = 256;

/// What a [`Responder`] needs from the program that hosts it.
pub trait Service: Send + Sync {
    /// The keys to accept. Called for every datagram and stream, so they can change at any time.
    fn keys(&self) -> Vec<Key>;

    /// What the responder tells each admitted prober about itself.
    fn identity(&self) -> Identity;

    /// Whether the cluster has evicted a server. An evicted prober is told so in the greeting, and gets no further
    /// answer.
    fn is_evicted(&self, _id: &str) -> bool {
        false
    }

    /// The wall clock that probers compare with their own.
    fn unix_ms(&self) -> i64 {
        system_unix_ms()
    }

    /// Answers a [`Channel::request`]. The caller holds a key, but its identity is only a claim.
    fn answer<'a>(&'a self, caller: &'a Identity, from: SocketAddr, request: Vec<u8>) -> BoxFuture<'a, Vec<u8>>;
}

/// Answers probes on sockets that its owner reads. Clones share the rate limit and the ping counts.
#[derive(Clone)]
pub struct Responder {
    service: Arc<dyn Service>,
    runs: Arc<Mutex<Runs>>,
    streams: Arc<Semaphore>,
}

/// One probe: at most one stream and 256 pings.
#[derive(Clone, Copy)]
pub(crate) struct Run {
    pub(crate) from: IpAddr,
    pub(crate) has_stream: bool,
    /// Whether a ping has said that the prober received a pong.
    pub(crate) got_pong: bool,
    /// Whether the run began within the rate limit.
    is_admitted: bool,
    /// One bit for each ping number that has arrived.
    ping_bits: [u64; 4],
}

/// The recent runs, and the token bucket that limits new ones.
struct Runs {
    by_id: BTreeMap<[u8; 8], Run>,
    /// The ids, oldest first.
    order: VecDeque<[u8; 8]>,
    /// When the bucket will be full again. Each admitted run postpones this by [`RUN_INTERVAL`].
    refilled_at: Instant,
}

impl Responder {
    /// Opens no socket and starts no task.
    #[must_use]
    pub fn new(service: Arc<dyn Service>) -> Self {
        let runs = Runs { by_id: BTreeMap::new(), order: VecDeque::new(), refilled_at: Instant::now() };
        Self { service, runs: Arc::new(Mutex::new(runs)), streams: Arc::new(Semaphore::new(STREAMS_MAX)) }
    }

    /// Returns the pong to send to `from`. `None` for anything but an authentic, new ping within the rate limit.
    #[must_use]
    pub fn handle_datagram(&self, bytes: &[u8], from: SocketAddr) -> Option<Vec<u8>> {
        let opened = self.service.keys().into_iter().find_map(|key| Some((Datagram::open(&key, bytes)?, key)));
        let (Datagram::Ping { run, number, got_pong }, key) = opened? else { return None };

        let deserves_pong = self.runs().enter(run, from).on_ping(number, got_pong);
        if !deserves_pong {
            return None;
        }
        Some(Datagram::Pong { run, number }.seal(&key, bytes.len()))
    }

    /// Whether `bytes` answer a ping. A server that pings from its own socket passes these to its probes.
    #[must_use]
    pub fn is_pong(&self, bytes: &[u8]) -> bool {
        self.service.keys().iter().any(|key| matches!(Datagram::open(key, bytes), Some(Datagram::Pong { .. })))
    }

    /// Answers one prober until its stream ends. Drops `permit` once the prober has proved its key, so that the
    /// caller can limit unauthenticated streams.
    pub async fn serve(&self, stream: impl Pipe + 'static, from: SocketAddr, permit: impl Send) {
        let accepted = timeout(HELLO_TIMEOUT, Channel::accept(Box::new(stream), self.service.keys())).await;
        let Ok(Some(Accepted { mut channel, hello, has_proxy_header })) = accepted else { return };
        drop(permit);

        // A replayed hello gets no answer, since its sender need not hold the key.
        let Some(is_admitted) = self.runs().enter(hello.run, from).on_stream() else { return };
        let slot = if is_admitted { self.streams.try_acquire().ok() } else { None };
        let answer = if has_proxy_header {
            Answer::AfterProxyHeader
        } else if slot.is_none() {
            Answer::Busy
        } else {
            Answer::Admitted(Box::new(Admission {
                identity: self.service.identity(),
                evicted: self.service.is_evicted(&hello.identity.id),
                seen_as: from.ip().to_canonical(),
                unix_ms: self.service.unix_ms(),
            }))
        };

        let sent = timeout(HELLO_TIMEOUT, channel.send(&answer, 0)).await;
        let may_send_requests = matches!(&answer, Answer::Admitted(admission) if !admission.evicted);
        if may_send_requests && matches!(sent, Ok(Ok(()))) {
            let _ = self.answer_requests(channel, &hello.identity, from).await;
        }
    }

    /// How many distinct pings of an [`Observation::run`](crate::Observation::run) arrived. 0 for a forgotten run.
    #[must_use]
    pub fn heard(&self, run: u64) -> u32 {
        self.runs().by_id.get(&run.to_le_bytes()).map_or(0, Run::pings)
    }

    pub(crate) fn known_runs(&self) -> Vec<Run> {
        self.runs().by_id.values().copied().collect()
    }

    async fn answer_requests(&self, mut channel: Channel, caller: &Identity, from: SocketAddr) -> io::Result<()> {
        for _ in 0..REQUESTS_PER_STREAM_MAX {
            match timeout(IDLE_TIMEOUT, channel.receive()).await?? {
                Request::Echo { reply_bytes } => timeout(IDLE_TIMEOUT, channel.send(&(), reply_bytes.into())).await??,
                Request::Heard { run } => {
                    timeout(IDLE_TIMEOUT, channel.send(&self.heard(u64::from_le_bytes(run)), 0)).await??;
                }
                Request::Service(request) => {
                    let reply = Bytes::from(self.service.answer(caller, from, request.into()).await);
                    timeout(IDLE_TIMEOUT, channel.send(&reply, 0)).await??;
                }
            }
        }
        Ok(())
    }

    fn runs(&self) -> MutexGuard<'_, Runs> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Responder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Responder").finish_non_exhaustive()
    }
}

impl Runs {
    /// Finds or creates the run `id`. A run is admitted or refused as a whole, so that the rate limit never looks like
    /// loss.
    fn enter(&mut self, id: [u8; 8], from: SocketAddr) -> &mut Run {
        assert_eq!(self.order.len(), self.by_id.len(), "each known run is queued once");

        if self.order.len() > RUNS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_id.remove(&oldest);
        }

        self.by_id.entry(id).or_insert_with(|| {
            let now = Instant::now();
            let is_admitted = self.refilled_at < now + RUN_INTERVAL * RUN_BURST;
            if is_admitted {
                self.refilled_at = self.refilled_at.max(now) + RUN_INTERVAL;
            }

            self.order.push_back(id);
            Run { from: from.ip().to_canonical(), has_stream: false, got_pong: false, is_admitted, ping_bits: [0; 4] }
        })
    }
}

impl Run {
    pub(crate) fn pings(&self) -> u32 {
        self.ping_bits.iter().map(|word| word.count_ones()).sum()
    }

    /// Records a ping, and returns whether to answer it.
    fn on_ping(&mut self, number: u8, got_pong: bool) -> bool {
        let word = &mut self.ping_bits[usize::from(number / 64)];
        let bit = 1 << (number % 64);
        let is_new = *word & bit == 0;

        *word |= bit;
        self.got_pong |= got_pong;
        is_new && self.is_admitted
    }

    /// Records the run's stream, and returns whether the run is admitted. Returns `None` for a second stream, which is
    /// a replay.
    fn on_stream(&mut self) -> Option<bool> {
        if self.has_stream {
            return None;
        }
        self.has_stream = true;
        Some(self.is_admitted)
    }
}

//! The probing side.
//!
//! A probe tests one address in these steps, and records what it sees in an [`Observation`]:
//!
//! 1. It resolves the name and connects. For a URL, it then passes the proxy, TLS and the WebSocket upgrade.
//! 2. It *greets* the responder: both prove that they hold the key, and say who they are. UDP pings run meanwhile.
//! 3. It exchanges full-size TCP segments, and then a sustained transfer.
//! 4. It greets on further connections, which may take other paths.
//! 5. If asked to, it *holds* the stream: it keeps it mostly idle, to see whether something cuts it.
//!
//! A step takes further measurements only after it has seen a symptom, or in a thorough check.
//!
//! Beside the observation, a probe gathers *clues*: details that tell similar faults apart. A *run* is the random id
//! in its hello and pings, by which the responder counts the pings.

mod echo;
mod sustain;
mod web;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::join_all;
use rustls::ClientConfig;
use tokio::time::{Instant, timeout};

use self::echo::Echo;
pub use self::sustain::SUSTAINED_BYTES;
use self::web::WebProbe;
use crate::clues::{Break, Clues, Probed};
use crate::diagnosis::CONNECT_TIMEOUT_US;
use crate::dial::WebRoute;
use crate::identity::Identity;
use crate::network::{Network, OsNetwork, Pipe, Segments};
use crate::observation::{
    Attempt, ConnectError, Cut, Greeting, MTU_MIN, Observation, Transfer, WebFailure, Welcome, micros,
};
use crate::pair::Limits;
use crate::proxy::{Proxies, Proxy, ProxyError};
use crate::target::Target;
use crate::trust;
use crate::wire::{Answer, Channel, Hello, Key, Request, random};

/// The longest time that a probe takes, not counting [`Prober::hold`].
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// A longer [`Prober::hold`] is cut to this.
pub const HOLD_MAX: Duration = Duration::from_secs(3_600);
/// The wait for a connect or a greeting. It is longer than a failing ARP lookup, and shorter than the responder's wait
/// for a hello.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a held stream stays idle at a time. This is the server's WebSocket ping interval.
const IDLE_PERIOD: Duration = Duration::from_secs(25);
const ASSUMED_ROUND_TRIP_US: u32 = 500_000;
/// If the times of the connect and the greeting differ by more, one of them has probably retransmitted a packet.
const RETRANSMIT_US: u32 = 150_000;
const ADDRESSES_MAX: usize = 4;
/// How many connections follow the first. With more, a check of 32 servers would exceed a responder's burst.
const FURTHER_CONNECTIONS: usize = 3;
/// How often all further connections must be rejected again, before that counts as a limit.
const LIMIT_CONFIRMATIONS: usize = 2;
const UPLOAD_BYTES: u16 = 2_400;
const DOWNLOAD_BYTES: u16 = 1_500;
/// The largest segment that a probe tests. It is above every jumbo frame, and only loopback has a larger MTU.
const SEGMENT_BYTES_MAX: u16 = 16 << 10;
/// The part of [`PROBE_TIMEOUT`] that is kept for a look at the surroundings.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The finding that one connection has failed before the hold, although another has worked.
const CUT_BEFORE_HOLD: Cut = Cut { after_s: 0, when_idle: false };

/// How a further connection has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Failure {
    Rejected,
    Other,
}

/// The asking side: its credentials, and how much it measures.
#[derive(Clone)]
pub struct Prober {
    /// The sockets and the resolver. They are the operating system's, unless a server shares its socket or a simulator
    /// replaces them.
    pub network: Arc<dyn Network>,
    /// The key that the responder must hold too. Without one, a probe stops before the greeting.
    pub key: Option<Key>,
    /// What the prober says about itself in the greeting.
    pub identity: Identity,
    /// The TLS settings for URLs. `None` trusts the system's authorities.
    pub tls: Option<Arc<ClientConfig>>,
    /// Whether URLs follow the proxy variables of the environment.
    pub use_proxies: bool,
    /// Adds 100 pings, a longer transfer and a bandwidth test.
    pub thorough: bool,
    /// How long to keep the stream mostly idle afterwards, to see whether something cuts it.
    pub hold: Duration,
    /// A sustained transfer below `bytes_per_s` triggers the bandwidth test.
    pub limits: Limits,
}

impl Prober {
    /// A quick check over the operating system's network, with its authorities and proxies.
    #[must_use]
    pub fn new(key: Option<Key>, identity: Identity) -> Self {
        Self {
            network: Arc::new(OsNetwork),
            key,
            identity,
            tls: None,
            use_proxies: true,
            thorough: false,
            hold: Duration::ZERO,
            limits: Limits::default(),
        }
    }

    /// Runs every step, within [`PROBE_TIMEOUT`] plus the hold. A failure is part of the observation. The channel
    /// remains for requests, if a stream still works.
    pub async fn probe(&self, target: &Target) -> (Observation, Option<Channel>) {
        let (probed, channel) = self.investigate(target).await;
        (probed.seen, channel)
    }

    /// Like [`Self::probe`], but keeps the clues.
    #[doc(hidden)]
    pub async fn investigate(&self, target: &Target) -> (Probed, Option<Channel>) {
        let mut probe = Probe::new(self, target);
        let time_limit = PROBE_TIMEOUT - INSPECTION_TIMEOUT + self.hold.min(HOLD_MAX);
        let channel = timeout(time_limit, Box::pin(probe.run())).await;
        let Probe { mut seen, mut clues, .. } = probe;
        seen.is_incomplete |= channel.is_err();

        let is_faulty = !seen.works() || clues.lookup_ms > CONNECT_TIMEOUT_US / 1_000;
        clues.around =
            timeout(INSPECTION_TIMEOUT, self.network.surroundings(&seen, is_faulty)).await.unwrap_or_default();
        (Probed { seen, clues }, channel.ok().flatten())
    }

    /// Greets without measuring. Uses small segments, so that requests pass a path MTU black hole.
    pub async fn connect(&self, target: &Target) -> Option<Channel> {
        let mut probe = Probe::new(self, target);
        probe.resolve().await?;
        Box::pin(probe.greet(random(), Segments::Small)).await
    }

    /// Stops before the greeting, so that the caller can speak another protocol on the stream.
    pub async fn open(&self, target: &Target) -> (Observation, Option<Box<dyn Pipe>>) {
        let mut probe = Probe::new(self, target);
        probe.resolve().await;
        let stream = Box::pin(probe.open(Segments::Full)).await;
        (probe.seen, stream)
    }
}

impl fmt::Debug for Prober {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Prober").field("identity", &self.identity).finish_non_exhaustive()
    }
}

/// One probe in progress. Its steps record their results in `seen` and `clues`, so a side test runs on a clone.
#[derive(Clone)]
struct Probe<'a> {
    prober: &'a Prober,
    target: &'a Target,
    proxy: Result<Option<Proxy>, ProxyError>,
    /// The resolved addresses of the proxy if there is one, and otherwise those of the target.
    addresses: Vec<SocketAddr>,
    seen: Observation,
    clues: Clues,
}

impl<'a> Probe<'a> {
    fn new(prober: &'a Prober, target: &'a Target) -> Self {
        let proxy = match &target.web {
            Some(web) if prober.use_proxies => Proxies::of_environment().select(&target.host, web.tls),
            _ => Ok(None),
        };

        let seen = Observation {
            target: target.to_string(),
            host: target.host.clone(),
            is_web: target.web.is_some(),
            has_token: target.web.as_ref().is_some_and(|web| web.bearer.is_some()),
            run: u64::from_le_bytes(random()),
            observer: prober.identity.clone(),
            unix_s: (prober.network.unix_ms() / 1_000).try_into().unwrap_or(0),
            proxy: match &proxy {
                Ok(proxy) => proxy.as_ref().map(|proxy| proxy.address.to_string()),
                Err(error) => Some(error.variable().to_owned()),
            },
            ..Observation::default()
        };
        Self { prober, target, proxy, addresses: Vec::new(), seen, clues: Clues::default() }
    }

    /// Runs all steps, and returns a channel for requests if one still works.
    async fn run(&mut self) -> Option<Channel> {
        let mut channel = self.greet_and_ping().await;

        // On a path that loses pings, the timeout may have been chance.
        if self.seen.has_timed_out() && self.seen.echoes().is_some_and(|udp| udp.answered < udp.sent) {
            channel = self.greet(random(), Segments::Full).await;
        }
        if self.seen.web_failure == Some(WebFailure::TimedOut) {
            channel = self.greet_after_stall().await;
        }
        let mut channel = channel?;

        // `greet_after_stall` has already found that full segments do not pass.
        if self.seen.transfer.is_some() {
            return Some(channel);
        }

        let measured = self.measure(&mut channel).await;
        // The kernel may have learned a lower path MTU during the transfer.
        self.seen.route = self.prober.network.route(self.seen.connection()?.address);
        if measured.is_some() { Some(channel) } else { self.reconnect(Segments::Small).await }
    }

    /// Resolves the proxy or the target, and returns the first address.
    async fn resolve(&mut self) -> Option<SocketAddr> {
        let next_hop = match &self.proxy {
            Ok(proxy) => proxy.as_ref().map_or(self.target, |proxy| &proxy.address),
            Err(error) => {
                self.seen.resolve_error = Some(error.to_string());
                return None;
            }
        };

        let started = Instant::now();
        match timeout(TRANSFER_TIMEOUT, self.prober.network.resolve(&next_hop.host, next_hop.port)).await {
            Ok(Ok(addresses)) if addresses.is_empty() => self.seen.resolve_error = Some("no address".to_owned()),
            Ok(Ok(addresses)) => self.addresses = addresses.into_iter().take(ADDRESSES_MAX).collect(),
            Ok(Err(error)) => self.seen.resolve_error = Some(error.to_string()),
            Err(_) => self.seen.resolve_error = Some("the resolver timed out".to_owned()),
        }
        self.clues.lookup_ms = micros(started.elapsed()) / 1_000;
        self.addresses.first().copied()
    }

    /// Connects and greets while the first pings are under way, and then completes the pings.
    async fn greet_and_ping(&mut self) -> Option<Channel> {
        let first = self.resolve().await?;
        let run = self.seen.run.to_le_bytes();
        let mut echo = self.echo(first);
        let greeting = self.greet(run, Segments::Full);
        let channel = match &mut echo {
            Some(echo) => echo.during(greeting).await,
            None => greeting.await,
        };

        let last = self.seen.attempts.last()?.clone();
        // If a later address has connected, the pings went to the wrong one. They begin again as a new run.
        if last.error.is_none() && last.address != first {
            self.seen.run = u64::from_le_bytes(random());
            echo = self.echo(last.address);
        }

        if let Some(echo) = echo {
            let is_welcome = channel.is_some();
            self.finish_pings(echo, last, is_welcome).await;
        }
        channel
    }

    /// Sends the remaining pings. `last` is the last connect, and `is_welcome` says that it has led to a channel.
    async fn finish_pings(&mut self, mut echo: Echo, last: Attempt, is_welcome: bool) {
        let is_refused = last.error.is_some_and(|error| error != ConnectError::TimedOut);
        let round_trip = if is_refused { Duration::ZERO } else { self.round_trip() };

        // A retransmission hints at loss, which only more pings can measure.
        let has_retransmitted = micros(round_trip).abs_diff(last.elapsed_us) > RETRANSMIT_US;
        let wants_more_pings = self.prober.thorough || has_retransmitted;
        self.seen.udp = Some(echo.finish(round_trip, wants_more_pings).await);

        if is_welcome && micros(round_trip) <= CONNECT_TIMEOUT_US {
            let found = Box::pin(echo.find_lossy_port(&*self.prober.network, self.prober.limits.loss_percent)).await;
            self.seen.is_incomplete |= found.is_err();
            self.clues.lossy_port = found.unwrap_or_default();
        }
    }

    /// Prepares the pings to `address`. A URL gets none, and a prober without a key cannot send any.
    fn echo(&mut self, address: SocketAddr) -> Option<Echo> {
        if self.target.web.is_some() {
            return None;
        }
        let key = self.prober.key.clone()?;

        let socket = self.prober.network.datagrams(address);
        self.seen.is_incomplete = socket.is_err();
        Some(Echo::new(socket.ok()?, address, key, self.seen.run.to_le_bytes()))
    }

    /// Retries with small segments after TLS or HTTP has timed out. If those pass and full segments fail again, the
    /// path has an MTU black hole.
    async fn greet_after_stall(&mut self) -> Option<Channel> {
        let channel = self.greet(random(), Segments::Small).await;
        if self.seen.works() && self.clone().open(Segments::Full).await.is_none() {
            self.seen.transfer = Some(Transfer::Stalled);
        }
        channel
    }

    /// Tries the addresses in order, and records each attempt until one connects.
    async fn connect(&mut self, segments: Segments) -> Option<(Box<dyn Pipe>, SocketAddr)> {
        self.seen.attempts.clear();
        for &address in &self.addresses {
            self.seen.route = self.prober.network.route(address);
            let started = Instant::now();
            let result = timeout(STEP_TIMEOUT, self.prober.network.connect_exactly(address, segments)).await;
            let result = result.unwrap_or(Err((ConnectError::TimedOut, None)));

            let (error, detail) = result.as_ref().err().cloned().unzip();
            self.seen.attempts.push(Attempt { address, elapsed_us: micros(started.elapsed()), error });
            // Only the decisive attempt keeps the detail of its error.
            if self.seen.dialed() == Some(address.ip()) {
                self.clues.error = detail.flatten();
            }

            if let Ok(stream) = result {
                return Some((stream, address));
            }
        }
        None
    }

    /// Opens a stream: a TCP connection, or for a URL a WebSocket.
    async fn open(&mut self, segments: Segments) -> Option<Box<dyn Pipe>> {
        self.seen.greeting = None;
        self.seen.web_failure = None;
        let (stream, address) = self.connect(segments).await?;
        let Some(web) = &self.target.web else { return Some(stream) };

        let proxy = self.proxy.as_ref().ok().and_then(Option::as_ref);
        let tls = web.tls.then(|| self.prober.tls.clone().unwrap_or_else(|| trust::verifying(Vec::new())));
        let route = WebRoute::new(&self.target.host, self.target.port, proxy, tls);
        let probe = WebProbe { network: &*self.prober.network, address, route, target: self.target, web };

        let opened = timeout(TRANSFER_TIMEOUT, Box::pin(probe.open(stream))).await;
        match opened.unwrap_or(Err(WebFailure::TimedOut)) {
            Ok(stream) => Some(stream),
            Err(failure) => {
                self.seen.web_failure = Some(failure);
                None
            }
        }
    }

    /// Opens a stream, sends the hello of `run` and records the answer.
    async fn greet(&mut self, run: [u8; 8], segments: Segments) -> Option<Channel> {
        let stream = self.open(segments).await?;
        let Some(key) = self.prober.key.clone() else {
            self.seen.greeting = Some(Greeting::Skipped);
            return None;
        };

        let hello = Hello { run, identity: self.prober.identity.clone() };
        let started = Instant::now();
        let started_ms = self.prober.network.unix_ms();
        let result = timeout(STEP_TIMEOUT, Channel::greet(stream, key, &hello)).await.unwrap_or(Err(Greeting::Silent));
        let (channel, admission) = match result {
            Ok((channel, Answer::Admitted(admission))) => (channel, *admission),
            Ok((_, Answer::Busy)) => return self.fail_greeting(Greeting::Busy),
            Ok((_, Answer::AfterProxyHeader)) => {
                self.clues.has_proxy_header = true;
                return self.fail_greeting(Greeting::Closed);
            }
            Err(failure) => return self.fail_greeting(failure),
        };

        // The responder has read its clock about halfway through the round trip.
        let halfway_ms = started_ms.midpoint(self.prober.network.unix_ms());
        self.seen.greeting = Some(Greeting::Welcome(Box::new(Welcome {
            identity: admission.identity,
            evicted: admission.evicted,
            seen_as: admission.seen_as,
            clock_ahead_ms: admission.unix_ms.saturating_sub(halfway_ms),
            round_trip_us: micros(started.elapsed()),
        })));

        // The responder answers no request of an evicted prober.
        if admission.evicted { None } else { Some(channel) }
    }

    /// Records a greeting that has left no channel.
    fn fail_greeting(&mut self, failure: Greeting) -> Option<Channel> {
        self.seen.greeting = Some(failure);
        None
    }

    /// Opens another channel to the address that has connected, without changing the observation.
    async fn reconnect(&self, segments: Segments) -> Option<Channel> {
        let mut again = Self { addresses: vec![self.seen.connection()?.address], ..self.clone() };
        Box::pin(again.greet(random(), segments)).await
    }

    /// Runs the steps that follow the greeting. Returns `None` if the channel broke.
    async fn measure(&mut self, channel: &mut Channel) -> Option<()> {
        self.transfer(channel).await?;

        // If no pong came back, the responder's count tells lost pings from lost pongs.
        if self.seen.udp.as_ref().is_some_and(|udp| udp.answered == 0) {
            let request = Request::Heard { run: self.seen.run.to_le_bytes() };
            self.seen.set_delivered(channel.call(&request, 0, STEP_TIMEOUT).await.ok()?);
        }

        // A longer round trip is a finding already, and would leave no time for the transfer.
        if micros(self.round_trip()) <= CONNECT_TIMEOUT_US {
            self.sustain(channel).await?;
            self.greet_again().await;
        }
        self.hold(channel).await
    }

    /// Greets on further connections, since other source ports can take other paths or reach other backends.
    async fn greet_again(&mut self) {
        if self.seen.is_web {
            return;
        }
        let Some(connection) = self.seen.connection() else { return };

        let address = connection.address;
        let failures = self.greet_at_once(address).await;
        if failures.is_empty() {
            return;
        }

        // A limit on new connections, such as `ufw limit`, rejects all that follow. A faulty path lets some through.
        let mut is_limit = failures.iter().all(|failure| *failure == Failure::Rejected);
        for _ in 0..LIMIT_CONFIRMATIONS {
            is_limit = is_limit && self.greet_at_once(address).await == [Failure::Rejected; FURTHER_CONNECTIONS];
        }

        if is_limit {
            // Servers need only one connection, so the only victims are this probe and its pings from new ports.
            self.clues.lossy_port = None;
        } else {
            self.seen.cut = Some(CUT_BEFORE_HOLD);
        }
    }

    /// Opens [`FURTHER_CONNECTIONS`] connections, and returns how those have ended that got no answer.
    async fn greet_at_once(&self, address: SocketAddr) -> Vec<Failure> {
        let probes = (0..FURTHER_CONNECTIONS).map(|_| Self { addresses: vec![address], ..self.clone() });
        let greetings = probes.map(|mut probe| async move {
            let is_welcome = Box::pin(probe.greet(random(), Segments::Full)).await.is_some();
            // A busy responder has answered too, so its path works.
            if is_welcome || probe.seen.greeting == Some(Greeting::Busy) {
                return None;
            }

            let error = probe.seen.attempts.pop().and_then(|attempt| attempt.error);
            Some(if matches!(error, Some(ConnectError::Rejected(_))) { Failure::Rejected } else { Failure::Other })
        });
        join_all(Vec::from_iter(greetings)).await.into_iter().flatten().collect()
    }

    /// Tests whether full-size segments pass. Returns `None` if the channel broke.
    async fn transfer(&mut self, channel: &mut Channel) -> Option<()> {
        // Each direction must carry one segment of the full size, as replication does.
        let mtu = self.seen.route.and_then(|route| route.mtu).unwrap_or(0);
        let segment = u16::try_from(mtu).unwrap_or(u16::MAX).min(SEGMENT_BYTES_MAX);
        let upload = UPLOAD_BYTES.max(segment);
        let download = DOWNLOAD_BYTES.max(segment);
        let mut result = self.exchange(channel, upload, download).await;

        // Unless the pings have shown a low MTU, a second connection tells a broken path from one broken connection.
        let is_explained = self.seen.echoes().is_some_and(|udp| udp.largest_packet_bytes < MTU_MIN);
        if result.is_err()
            && !is_explained
            && let Some(second) = self.reconnect(Segments::Full).await
        {
            *channel = second;
            result = self.exchange(channel, upload, download).await;
            self.seen.cut = result.is_ok().then_some(CUT_BEFORE_HOLD);
        }

        self.seen.transfer = Some(match result {
            Ok(_) => Transfer::Passed,
            Err(Break::Stalled) => Transfer::Stalled,
            Err(Break::Closed | Break::Corrupt) => Transfer::Closed,
        });
        result.ok().map(drop)
    }

    /// Keeps the channel mostly idle for [`Prober::hold`]. Returns `None` if it broke.
    async fn hold(&mut self, channel: &mut Channel) -> Option<()> {
        let started = Instant::now();
        let hold = self.prober.hold.min(HOLD_MAX);

        let mut is_first = true;
        while started.elapsed() < hold {
            let period = IDLE_PERIOD.min(hold.saturating_sub(started.elapsed()));
            if self.survives(channel, period).await {
                is_first = false;
                continue;
            }

            // The time is rounded to the nearest second.
            let after_s = (started.elapsed() + Duration::from_millis(500)).as_secs();
            self.seen.cut = Some(Cut { after_s, when_idle: false });

            // An idle timeout strikes in the first period, and does so again on a second connection.
            if is_first {
                let mut second = self.reconnect(Segments::Full).await?;
                let when_idle = !self.survives(&mut second, period).await;
                self.seen.cut = Some(Cut { after_s, when_idle });
            }
            return None;
        }
        Some(())
    }

    /// Whether the channel stays open while it is `idle`, and carries a request afterwards.
    async fn survives(&self, channel: &mut Channel, idle: Duration) -> bool {
        timeout(idle, channel.ended()).await.is_err() && self.exchange(channel, 0, 0).await.is_ok()
    }

    /// Sends `bytes` and asks for `reply_bytes` in return. Returns the time that this took beyond one round trip.
    async fn exchange(&self, channel: &mut Channel, bytes: u16, reply_bytes: u16) -> Result<Duration, Break> {
        let started = Instant::now();
        let round_trip = self.round_trip();

        let result = channel.call(&Request::Echo { reply_bytes }, bytes.into(), TRANSFER_TIMEOUT + round_trip).await;
        match result.map_err(|error| error.kind()) {
            Ok(()) => Ok(started.elapsed().saturating_sub(round_trip)),
            Err(io::ErrorKind::TimedOut) => Err(Break::Stalled),
            Err(io::ErrorKind::InvalidData) => Err(Break::Corrupt),
            Err(_) => Err(Break::Closed),
        }
    }

    /// Estimates the round trip by its lowest sample, since the others include queueing.
    fn round_trip(&self) -> Duration {
        let samples = [self.seen.round_trip_us(), self.seen.welcome().map(|welcome| welcome.round_trip_us)];
        Duration::from_micros(samples.into_iter().flatten().min().unwrap_or(ASSUMED_ROUND_TRIP_US).into())
    }
}

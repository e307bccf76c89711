//! The causal tokens of a client's writes, and which servers are known to hold them.
//!
//! Keeping only the latest token would not be enough. A token has room for about 16 documents, and drops older ones. So
//! the [`Ledger`] keeps the token of every write. Before a server gets a request, it must confirm each token that it has
//! neither issued nor confirmed earlier:
//!
//! ```text
//!   write     1  2  3  4  5  6  7 ... 40
//!   issuer    A  A  B  B  A  A  A ... A
//!   server B  confirmed   |<- to check ->|     8 to a ping, and then the request
//! ```
//!
//! A server *confirms* a token by answering a request that carries it. Here the client fails over from A to B, which
//! has confirmed the writes up to 4. It sends B the tokens 5 to 40 in pings, eight at a time.
//!
//! While the client stays with one server, nothing is left to check. A URL may hide several servers behind a load
//! balancer, so every request also carries the latest tokens, and that of the last write to its own path.
//!
//! A server that restarts may have been restored from an earlier copy. So its responses name its *run*, an id that
//! changes with each start. A run that the client has not seen must confirm everything again.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use hyper::header::{HeaderName, HeaderValue};

use crate::error::Error;

/// The number of its latest writes that a client is sure to read on any server. It remembers as many imported ones
/// besides. Each takes up to 1 kB, plus its path.
pub const WRITES_REMEMBERED: usize = 1_024;

pub(crate) const HEADER: HeaderName = HeaderName::from_static("knot-causal");
pub(crate) const RUN_HEADER: HeaderName = HeaderName::from_static("knot-run");
/// Marks a token that the server awaits, but leaves out of the token that it returns.
const WAIT_ONLY: char = '~';
/// How many runs the client remembers for each URL. A load balancer hides several servers, each with its own run.
const RUNS_REMEMBERED: usize = 64;
/// The most tokens that a server accepts in one request.
const TOKENS_PER_REQUEST: usize = 8;
const TOKEN_BYTES_MAX: usize = 1_000;

/// The writes that a client depends on. It grants no access.
///
/// Its text is a comma-separated list of the tokens that servers have issued. Read it back with [`str::parse`].
#[derive(Clone, Default, PartialEq, Eq)]
pub struct CausalToken(Vec<Arc<str>>);

impl CausalToken {
    /// Whether it names no write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The token as ASCII text.
    #[must_use]
    pub fn encode(&self) -> String {
        self.0.join(",")
    }
}

impl FromStr for CausalToken {
    type Err = Error;

    /// Checks only the form. A server rejects a token that its cluster has not issued.
    fn from_str(text: &str) -> Result<Self, Error> {
        let tokens = text.split(',').map(str::trim).filter(|token| !token.is_empty());
        let tokens: Vec<&str> = tokens.take(2 * WRITES_REMEMBERED + 1).collect();
        if tokens.len() > 2 * WRITES_REMEMBERED || !tokens.iter().all(|token| is_token(token)) {
            return Err(Error::InvalidPart("the causal token"));
        }
        Ok(Self(tokens.into_iter().map(Arc::from).collect()))
    }
}

impl fmt::Debug for CausalToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CausalToken").field("parts", &self.0.len()).finish_non_exhaustive()
    }
}

/// The writes that a client must be able to read, and how far each server has confirmed them.
///
/// A server is an index into the client's list. Writes are numbered from 1, in the order of their responses.
pub(crate) struct Ledger {
    /// The client's own writes and the imported ones, oldest first.
    writes: VecDeque<RememberedWrite>,
    /// The number of the newest write.
    last: u64,
    /// The writes up to this number had returned before a later write was sent. In a header, the token of that later
    /// write stands in for theirs.
    superseded: u64,
    servers: Vec<ServerProgress>,
}

/// What the client knows of one server.
#[derive(Clone, Default)]
struct ServerProgress {
    /// The server holds every write up to this number.
    confirmed: u64,
    /// The epoch rises with each new run, which invalidates all earlier confirmations.
    epoch: u64,
    /// The runs that the server's responses have named, oldest first.
    runs: VecDeque<HeaderValue>,
}

/// One server between two restarts that the client has seen. An incarnation is *outdated* once a new run has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Incarnation {
    server: usize,
    epoch: u64,
}

/// One entry of the [`Ledger`].
struct RememberedWrite {
    number: u64,
    token: Arc<str>,
    /// An imported token has no destination.
    destination: Option<Destination>,
}

/// Where one of the client's own writes went.
struct Destination {
    issuer: Incarnation,
    path: String,
}

impl RememberedWrite {
    fn is_imported(&self) -> bool {
        self.destination.is_none()
    }

    fn is_own(&self) -> bool {
        self.destination.is_some()
    }

    fn has_path(&self, path: &str) -> bool {
        self.destination.as_ref().is_some_and(|destination| destination.path == path)
    }

    fn was_issued_by(&self, incarnation: Incarnation) -> bool {
        self.destination.as_ref().is_some_and(|destination| destination.issuer == incarnation)
    }
}

/// What one request depends on.
pub(crate) struct Dependency {
    /// The last write that had returned when the request began.
    up_to: u64,
    /// The tokens that the server awaits, and also covers in the token of its response.
    carried: Vec<Arc<str>>,
    /// The token of an earlier write to the request's path, which the server only awaits. Covering it too would push
    /// later writes out of the response's token.
    awaited: Option<Arc<str>>,
}

impl Dependency {
    pub(crate) const NONE: Self = Self { up_to: 0, carried: Vec::new(), awaited: None };

    /// The value of the `Knot-Causal` header, or `None` if there is no token to send.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        let awaited = self.awaited.iter().map(|token| format!("{WAIT_ONLY}{token}"));
        let tokens: Vec<String> = awaited.chain(self.carried.iter().map(ToString::to_string)).collect();
        let mut value = HeaderValue::try_from(tokens.join(",")).ok().filter(|value| !value.is_empty())?;
        value.set_sensitive(true);
        Some(value)
    }

    fn names(&self, token: &Arc<str>) -> bool {
        self.carried.contains(token) || self.awaited.as_ref() == Some(token)
    }
}

impl Ledger {
    pub(crate) fn new(servers: usize) -> Self {
        Self { writes: VecDeque::new(), last: 0, superseded: 0, servers: vec![ServerProgress::default(); servers] }
    }

    /// Exports all writes. The client's own come last, because an import keeps the last ones.
    pub(crate) fn export(&self) -> CausalToken {
        let (imported, own): (Vec<_>, Vec<_>) = self.writes.iter().partition(|write| write.is_imported());
        CausalToken(imported.into_iter().chain(own).map(|write| write.token.clone()).collect())
    }

    /// Exports as many of the latest writes as fit one header.
    pub(crate) fn export_latest(&self) -> CausalToken {
        CausalToken(self.latest(TOKENS_PER_REQUEST).map(|write| write.token.clone()).collect())
    }

    /// Adds the tokens that the ledger does not know yet. An import never displaces the client's own writes.
    pub(crate) fn import(&mut self, CausalToken(tokens): &CausalToken) {
        let tokens = &tokens[tokens.len().saturating_sub(WRITES_REMEMBERED)..];
        let mut known: BTreeSet<Arc<str>> = self.writes.iter().map(|write| write.token.clone()).collect();
        for token in tokens {
            if known.insert(token.clone()) {
                self.push(token.clone(), None);
            }
        }
        self.forget_excess_imports(tokens);
    }

    pub(crate) fn clear(&mut self) {
        self.writes.clear();
    }

    /// What a request to the path `resource` depends on, if it begins now.
    pub(crate) fn dependency(&self, resource: &str) -> Dependency {
        let last_to_path = self.writes.iter().rev().find(|write| write.has_path(resource));
        let path_token = last_to_path.map(|write| write.token.clone());

        let room = TOKENS_PER_REQUEST - usize::from(path_token.is_some());
        let mut carried: Vec<Arc<str>> = self.latest(room).map(|write| write.token.clone()).collect();
        carried.dedup();

        let awaited = path_token.filter(|token| !carried.contains(token));
        Dependency { up_to: self.last, carried, awaited }
    }

    pub(crate) fn incarnation(&self, server: usize) -> Incarnation {
        Incarnation { server, epoch: self.servers[server].epoch }
    }

    /// Notes that `server` has named `run` in a response. Each new run after the first begins a new [`Incarnation`].
    pub(crate) fn observe_run(&mut self, server: usize, run: &HeaderValue) {
        let progress = &mut self.servers[server];
        if progress.runs.contains(run) {
            return;
        }

        if !progress.runs.is_empty() {
            progress.confirmed = 0;
            progress.epoch += 1;
        }

        if progress.runs.len() == RUNS_REMEMBERED {
            progress.runs.pop_front();
        }
        // A clone would keep the response's whole buffer alive.
        progress.runs.extend(HeaderValue::from_bytes(run.as_bytes()));
    }

    /// The next tokens that `incarnation` must confirm before it gets the request. Returns `None` if the request's own
    /// header suffices, or if `incarnation` is outdated.
    pub(crate) fn next_check(&self, incarnation: Incarnation, request: &Dependency) -> Option<Dependency> {
        let progress = &self.servers[incarnation.server];
        if progress.epoch != incarnation.epoch {
            return None;
        }

        // A server holds the writes that it has taken itself.
        let unconfirmed = self.after(progress.confirmed).take_while(|write| write.number <= request.up_to);
        let issued_elsewhere = unconfirmed.filter(|write| !write.was_issued_by(incarnation));
        if issued_elsewhere.clone().all(|write| request.names(&write.token)) {
            return None;
        }

        let batch = issued_elsewhere.take(TOKENS_PER_REQUEST);
        let up_to = batch.clone().last()?.number;
        Some(Dependency { up_to, carried: batch.map(|write| write.token.clone()).collect(), awaited: None })
    }

    /// Notes that `incarnation` has served a request that depended on `served`, and so holds those writes.
    pub(crate) fn confirm(&mut self, incarnation: Incarnation, served: &Dependency) {
        let progress = &mut self.servers[incarnation.server];
        if progress.epoch == incarnation.epoch {
            progress.confirmed = progress.confirmed.max(served.up_to);
        }
    }

    /// Remembers the token that `incarnation` returned for a write.
    pub(crate) fn record(&mut self, incarnation: Incarnation, resource: &str, request: &Dependency, token: &str) {
        if !is_token(token) {
            return;
        }

        self.superseded = self.superseded.max(request.up_to);
        self.push(token.into(), Some(Destination { issuer: incarnation, path: resource.to_owned() }));

        let own_writes = self.writes.iter().filter(|write| write.is_own()).count();
        if own_writes > WRITES_REMEMBERED
            && let Some(oldest) = self.writes.iter().position(RememberedWrite::is_own)
        {
            self.writes.remove(oldest);
        }
    }

    /// Forgets the oldest imported writes beyond [`WRITES_REMEMBERED`], but none of `just_imported`.
    fn forget_excess_imports(&mut self, just_imported: &[Arc<str>]) {
        let wanted: BTreeSet<&Arc<str>> = just_imported.iter().collect();
        let imported = self.writes.iter().filter(|write| write.is_imported()).count();
        let mut excess = imported.saturating_sub(WRITES_REMEMBERED);

        self.writes.retain(|write| {
            if excess == 0 || write.is_own() || wanted.contains(&write.token) {
                return true;
            }
            excess -= 1;
            false
        });
    }

    fn push(&mut self, token: Arc<str>, destination: Option<Destination>) {
        self.last += 1;
        self.writes.push_back(RememberedWrite { number: self.last, token, destination });
    }

    /// Up to `count` of the newest writes that are not superseded, oldest first.
    fn latest(&self, count: usize) -> impl Iterator<Item = &RememberedWrite> {
        self.after(self.superseded.max(self.last.saturating_sub(count as u64)))
    }

    /// The writes with a number above `number`, oldest first.
    fn after(&self, number: u64) -> impl Iterator<Item = &RememberedWrite> + Clone {
        self.writes.range(self.writes.partition_point(|write| write.number <= number)..)
    }
}

/// Whether `text` can be one item of the header's comma-separated list.
fn is_token(text: &str) -> bool {
    (1..=TOKEN_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes `/N` on server 0, which returns the token `tN`.
    fn write(ledger: &mut Ledger, number: usize) {
        let path = format!("/{number}");
        let request = ledger.dependency(&path);
        ledger.record(ledger.incarnation(0), &path, &request, &format!("t{number}"));
    }

    /// Returns the headers of the checks and of the request.
    fn read(ledger: &mut Ledger, server: usize, path: &str) -> Vec<String> {
        let (request, incarnation, mut headers) = (ledger.dependency(path), ledger.incarnation(server), Vec::new());
        while let Some(check) = ledger.next_check(incarnation, &request) {
            ledger.confirm(incarnation, &check);
            headers.extend(check.header());
        }
        ledger.confirm(incarnation, &request);
        headers.into_iter().chain(request.header()).map(|header| header.to_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn a_new_run_confirms_even_its_own_writes() {
        let (mut ledger, [first, second]) = (Ledger::new(1), ["a", "b"].map(HeaderValue::from_static));
        ledger.observe_run(0, &first);
        (1..=3).for_each(|number| write(&mut ledger, number));
        let (earlier, in_flight) = (ledger.incarnation(0), ledger.dependency("/"));
        ledger.observe_run(0, &second);
        ledger.confirm(earlier, &in_flight);
        assert_eq!(read(&mut ledger, 0, "/"), ["t1,t2,t3", "t3"]);
        // A load balancer returns to a run that is known.
        ledger.observe_run(0, &first);
        assert_eq!(read(&mut ledger, 0, "/"), ["t3"]);
    }

    #[test]
    fn imports_neither_repeat_nor_displace_own_writes() {
        let mut ledger = Ledger::new(1);
        write(&mut ledger, 1);
        let token = |numbers: std::ops::Range<usize>| CausalToken(numbers.map(|n| format!("i{n}").into()).collect());
        (0..20).for_each(|_| ledger.import(&token(0..64)));
        assert_eq!(ledger.export().0.len(), 65);
        ledger.import(&token(100..3_000));
        ledger.import(&CausalToken([token(1_976..1_977).0, token(5_000..5_001).0].concat()));
        let expected = [token(1_976..1_977).0, token(1_978..3_000).0, token(5_000..5_001).0, vec!["t1".into()]];
        assert_eq!(ledger.export().0, expected.concat());
    }

    #[test]
    fn another_server_confirms_every_write_once() {
        let mut ledger = Ledger::new(2);
        (1..=11).for_each(|number| write(&mut ledger, number));
        assert_eq!(read(&mut ledger, 0, "/2"), ["~t2,t11"]);
        assert_eq!(read(&mut ledger, 1, "/"), ["t1,t2,t3,t4,t5,t6,t7,t8", "t9,t10,t11", "t11"]);
        write(&mut ledger, 12);
        assert_eq!(read(&mut ledger, 1, "/12"), ["t12"]);
    }

    #[test]
    fn a_write_supersedes_only_those_that_returned_before_it_began() {
        let mut ledger = Ledger::new(1);
        write(&mut ledger, 1);
        let slow = ledger.dependency("/slow");
        write(&mut ledger, 2);
        ledger.record(ledger.incarnation(0), "/slow", &slow, "slow");
        assert_eq!(ledger.export_latest().encode(), "t2,slow");
    }

    #[test]
    fn memory_and_headers_are_bounded() {
        let mut ledger = Ledger::new(1);
        let concurrent = ledger.dependency("/");
        for number in 0..2 * WRITES_REMEMBERED {
            ledger.record(ledger.incarnation(0), &format!("/{number}"), &concurrent, &format!("t{number}"));
        }
        assert_eq!(ledger.export().encode().parse::<CausalToken>().unwrap().0.len(), WRITES_REMEMBERED);
        assert_eq!(read(&mut ledger, 0, "/1500")[0].split(',').count(), TOKENS_PER_REQUEST);
        assert!(format!("{0},{0},more", ledger.export().encode()).parse::<CausalToken>().is_err());
    }
}

//! The causal tokens of a client's writes, and which servers are known to hold them.
//!
//! Keeping only the latest token would not be enough. A token has room for about 16 documents, and when a server merges
//! the tokens of concurrent writes, it may drop any of them. So the [`Ledger`] keeps the token of every write. Before a
//! server gets a request, it must confirm each token that it has neither issued nor confirmed earlier:
//!
//! ```text
//!   write     1  2  3  4  5  6  7 ... 40
//!   issuer    A  A  B  B  A  A  A ... A
//!   server B  confirmed   |<- to check ->|     8 to a ping, and then the request
//! ```
//!
//! While the client stays with one server, nothing is left to check. A URL may hide several servers behind a load
//! balancer, so every request also carries the latest tokens, and that of the last write to its own path.

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use hyper::header::{HeaderName, HeaderValue};

use crate::error::Error;

/// The number of latest writes that a client is sure to read on any server. Each takes up to 1 kB, plus its path.
pub const WRITES_REMEMBERED: usize = 1_024;

pub(crate) const HEADER: HeaderName = HeaderName::from_static("knot-causal");
/// What a server accepts in one request.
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

    pub(crate) fn header(&self) -> Option<HeaderValue> {
        let mut value = HeaderValue::try_from(self.encode()).ok().filter(|value| !value.is_empty())?;
        value.set_sensitive(true);
        Some(value)
    }
}

impl FromStr for CausalToken {
    type Err = Error;

    /// Checks only the form. A server rejects a token that its cluster has not issued.
    fn from_str(text: &str) -> Result<Self, Error> {
        let tokens = text.split(',').map(str::trim).filter(|token| !token.is_empty());
        let tokens: Vec<&str> = tokens.take(WRITES_REMEMBERED + 1).collect();
        if tokens.len() > WRITES_REMEMBERED || !tokens.iter().all(|token| is_token(token)) {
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

/// Servers are indexes of the client's list. Writes are numbered from 1, in the order of their responses.
pub(crate) struct Ledger {
    /// Oldest first.
    writes: VecDeque<Remembered>,
    last: u64,
    /// A later write was sent after all up to here had returned, so its token stands in for theirs in a header.
    superseded: u64,
    /// For each server, the number up to which it holds every write.
    confirmed: Vec<u64>,
}

struct Remembered {
    number: u64,
    token: Arc<str>,
    /// The issuing server and the path. `None` for an imported token.
    origin: Option<(usize, String)>,
}

/// What one request depends on.
pub(crate) struct Dependency {
    /// The last write that had returned when the request began.
    pub(crate) up_to: u64,
    /// The request's own header.
    pub(crate) carried: CausalToken,
}

impl Ledger {
    pub(crate) fn new(servers: usize) -> Self {
        Self { writes: VecDeque::new(), last: 0, superseded: 0, confirmed: vec![0; servers] }
    }

    pub(crate) fn export(&self) -> CausalToken {
        CausalToken(self.writes.iter().map(|write| write.token.clone()).collect())
    }

    /// As much as fits one header.
    pub(crate) fn export_latest(&self) -> CausalToken {
        CausalToken(self.latest(TOKENS_PER_REQUEST).map(|write| write.token.clone()).collect())
    }

    pub(crate) fn import(&mut self, token: &CausalToken) {
        token.0.iter().for_each(|token| self.push(token.clone(), None));
    }

    pub(crate) fn clear(&mut self) {
        self.writes.clear();
    }

    pub(crate) fn dependency(&self, resource: &str) -> Dependency {
        let is_same = |write: &&Remembered| write.origin.as_ref().is_some_and(|(_, path)| path == resource);
        let same = self.writes.iter().rev().find(is_same);
        // A server that merges tokens keeps the last ones, so the oldest goes first.
        let mut carried: Vec<&Remembered> =
            same.into_iter().chain(self.latest(TOKENS_PER_REQUEST - usize::from(same.is_some()))).collect();
        carried.sort_unstable_by_key(|write| write.number);
        carried.dedup_by(|one, other| one.token == other.token);
        Dependency { up_to: self.last, carried: CausalToken(carried.iter().map(|write| write.token.clone()).collect()) }
    }

    /// The next tokens that `server` must confirm before it gets the request, or `None` if the request's header suffices.
    pub(crate) fn next_check(&self, server: usize, request: &Dependency) -> Option<Dependency> {
        let unconfirmed = self.after(self.confirmed[server]).take_while(|write| write.number <= request.up_to);
        let foreign = unconfirmed.filter(|write| write.origin.as_ref().is_none_or(|(issuer, _)| *issuer != server));
        if foreign.clone().all(|write| request.carried.0.contains(&write.token)) {
            return None;
        }
        let batch = foreign.take(TOKENS_PER_REQUEST);
        let up_to = batch.clone().last()?.number;
        Some(Dependency { up_to, carried: CausalToken(batch.map(|write| write.token.clone()).collect()) })
    }

    /// `server` has served a request that depended on `served`.
    pub(crate) fn confirm(&mut self, server: usize, served: &Dependency) {
        self.confirmed[server] = self.confirmed[server].max(served.up_to);
    }

    /// Remembers the token that `server` returned for a write.
    pub(crate) fn record(&mut self, server: usize, resource: &str, request: &Dependency, token: &str) {
        if is_token(token) {
            self.superseded = self.superseded.max(request.up_to);
            self.push(token.into(), Some((server, resource.to_owned())));
        }
    }

    fn push(&mut self, token: Arc<str>, origin: Option<(usize, String)>) {
        if self.writes.len() == WRITES_REMEMBERED {
            self.writes.pop_front();
        }
        self.last += 1;
        self.writes.push_back(Remembered { number: self.last, token, origin });
    }

    /// Up to `count` of the newest writes that are not superseded, oldest first.
    fn latest(&self, count: usize) -> impl Iterator<Item = &Remembered> {
        self.after(self.superseded.max(self.last.saturating_sub(count as u64)))
    }

    fn after(&self, number: u64) -> impl Iterator<Item = &Remembered> + Clone {
        self.writes.range(self.writes.partition_point(|write| write.number <= number)..)
    }
}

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
        ledger.record(0, &path, &request, &format!("t{number}"));
    }

    /// Returns the headers of the checks and of the request.
    fn read(ledger: &mut Ledger, server: usize, path: &str) -> Vec<String> {
        let (request, mut headers) = (ledger.dependency(path), Vec::new());
        while let Some(check) = ledger.next_check(server, &request) {
            ledger.confirm(server, &check);
            headers.push(check.carried.encode());
        }
        ledger.confirm(server, &request);
        headers.push(request.carried.encode());
        headers
    }

    #[test]
    fn another_server_confirms_every_write_once() {
        let mut ledger = Ledger::new(2);
        (1..=11).for_each(|number| write(&mut ledger, number));
        assert_eq!(read(&mut ledger, 0, "/2"), ["t2,t11"]);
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
        ledger.record(0, "/slow", &slow, "slow");
        assert_eq!(ledger.export_latest().encode(), "t2,slow");
    }

    #[test]
    fn memory_and_headers_are_bounded() {
        let mut ledger = Ledger::new(1);
        let concurrent = ledger.dependency("/");
        for number in 0..2 * WRITES_REMEMBERED {
            ledger.record(0, &format!("/{number}"), &concurrent, &format!("t{number}"));
        }
        assert_eq!(ledger.export().encode().parse::<CausalToken>().unwrap().0.len(), WRITES_REMEMBERED);
        assert_eq!(ledger.dependency("/1500").carried.0.len(), TOKENS_PER_REQUEST);
        assert!(format!("{},more", ledger.export().encode()).parse::<CausalToken>().is_err());
    }
}

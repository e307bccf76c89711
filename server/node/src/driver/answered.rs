//! Replay protection for handshakes, across restarts and servers.
//!
//! A first handshake message does not name its recipient, so servers share the ones they have answered. The engine and
//! earlier releases ignore that frame kind.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use knot_engine::session;

/// Digests per page, the unit of disk writes.
const PAGE_MAX: usize = 1_024;
/// The pages that are kept. They last a month at one handshake per minute.
const PAGES_MAX: u64 = 64;
/// A digest is a prefix of the ephemeral public key.
const DIGEST_BYTES: usize = 8;
const FRAME_KIND: u8 = 64;
const FRAME_DIGESTS_MAX: usize = 1_024;

/// The first handshake messages that this server or its peers have answered.
#[derive(Clone, Debug, Default)]
pub(super) struct Answered(Arc<Mutex<Digests>>);

#[derive(Debug, Default)]
struct Digests {
    known: HashSet<u64>,
    /// The digests of `known` in the order of their arrival, by page number.
    pages: BTreeMap<u64, Vec<u64>>,
    /// The pages that have changed since they were last written.
    unwritten: BTreeSet<u64>,
    /// The digests of this server's own answers that its peers have not been sent.
    unshared: Vec<u64>,
}

impl session::Answered for Answered {
    fn is_new(&self, ephemeral: &[u8; 32]) -> bool {
        let digest = ephemeral.first_chunk::<DIGEST_BYTES>().map_or(0, |digest| u64::from_le_bytes(*digest));
        let mut state = self.state();
        let is_new = state.add(digest);
        if is_new && state.unshared.len() < FRAME_DIGESTS_MAX {
            state.unshared.push(digest);
        }
        is_new
    }
}

impl Answered {
    pub(super) fn is_unwritten(&self) -> bool {
        !self.state().unwritten.is_empty()
    }

    /// Returns the changed pages with their disk slots.
    pub(super) fn take_unwritten(&self) -> Vec<(u64, Bytes)> {
        let mut state = self.state();
        let unwritten = std::mem::take(&mut state.unwritten);

        let mut pages = Vec::new();
        for number in unwritten {
            let Some(digests) = state.pages.get(&number) else { continue };
            // Slots are reused, so a stored page begins with its number.
            let words = std::iter::once(&number).chain(digests);
            let page: Bytes = words.flat_map(|word| word.to_le_bytes()).collect();
            pages.push((number % PAGES_MAX, page));
        }
        pages
    }

    pub(super) fn take_unshared(&self) -> Option<Bytes> {
        let unshared = std::mem::take(&mut self.state().unshared);
        (!unshared.is_empty()).then(|| frame(&unshared))
    }

    /// The frame for a newly connected peer.
    pub(super) fn latest(&self) -> Option<Bytes> {
        let state = self.state();
        let mut latest: Vec<u64> =
            state.pages.values().rev().flat_map(|page| page.iter().rev()).copied().take(FRAME_DIGESTS_MAX).collect();
        latest.reverse();
        (!latest.is_empty()).then(|| frame(&latest))
    }

    /// Adds the digests that a peer has shared. Returns false for other kinds of frame.
    pub(super) fn handle_frame(&self, frame: &[u8]) -> bool {
        let Some((&FRAME_KIND, digests)) = frame.split_first() else { return false };
        let (digests, _) = digests.as_chunks::<DIGEST_BYTES>();
        let mut state = self.state();
        for digest in digests.iter().take(FRAME_DIGESTS_MAX) {
            state.add(u64::from_le_bytes(*digest));
        }
        true
    }

    /// Adds a page that [`Answered::take_unwritten`] has returned in an earlier run.
    pub(super) fn restore(&self, page: &[u8]) {
        let (numbers, _) = page.as_chunks::<DIGEST_BYTES>();
        let mut numbers = numbers.iter().map(|number| u64::from_le_bytes(*number)).take(1 + PAGE_MAX);
        let Some(number) = numbers.next() else { return };
        let digests: Vec<u64> = numbers.collect();

        let mut state = self.state();
        state.known.extend(&digests);
        state.pages.insert(number, digests);
        state.forget_oldest();
    }

    fn state(&self) -> MutexGuard<'_, Digests> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn frame(digests: &[u64]) -> Bytes {
    std::iter::once(FRAME_KIND).chain(digests.iter().flat_map(|digest| digest.to_le_bytes())).collect()
}

impl Digests {
    /// Returns false for a duplicate.
    fn add(&mut self, digest: u64) -> bool {
        if !self.known.insert(digest) {
            return false;
        }

        let number = match self.pages.last_key_value() {
            Some((&last, page)) if page.len() >= PAGE_MAX => last + 1,
            Some((&last, _)) => last,
            None => 0,
        };
        self.pages.entry(number).or_default().push(digest);
        self.unwritten.insert(number);
        self.forget_oldest();
        true
    }

    fn forget_oldest(&mut self) {
        let last = self.pages.last_key_value().map_or(0, |(number, _)| *number);
        while let Some(oldest) = self.pages.first_entry().filter(|page| last - *page.key() >= PAGES_MAX) {
            for digest in oldest.remove() {
                self.known.remove(&digest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use knot_engine::session::Answered as _;

    use super::*;

    fn message(number: u64) -> [u8; 32] {
        let mut key = [7; 32];
        key[..8].copy_from_slice(&number.to_le_bytes());
        key
    }

    #[test]
    fn an_answered_message_is_known_after_a_restart() {
        let answered = Answered::default();
        assert!((0..3_000).all(|number| answered.is_new(&message(number))));
        let written = answered.take_unwritten();
        assert_eq!(written.len(), 3);
        assert!(!answered.is_unwritten());
        let again = Answered::default();
        written.iter().for_each(|(_, page)| again.restore(page));
        assert!((0..3_000).all(|number| !again.is_new(&message(number))));
        assert!(again.is_new(&message(3_000)));
        assert_eq!(again.take_unwritten().len(), 1);
        again.restore(b"no page");
    }

    #[test]
    fn answered_messages_are_shared_between_servers() {
        let (here, there) = (Answered::default(), Answered::default());
        assert!(here.take_unshared().is_none() && here.latest().is_none());
        assert!((0..3).all(|number| here.is_new(&message(number))));
        assert!(there.handle_frame(&here.take_unshared().unwrap()));
        assert!(here.take_unshared().is_none() && there.take_unshared().is_none(), "it is told once");
        assert!((0..3).all(|number| !there.is_new(&message(number))));
        let newcomer = Answered::default();
        assert!(newcomer.handle_frame(&there.latest().unwrap()));
        assert!((0..3).all(|number| !newcomer.is_new(&message(number))));
        for other in [&b""[..], b"\x01", &[FRAME_KIND, 1, 2]] {
            assert_eq!(newcomer.handle_frame(other), other.first() == Some(&FRAME_KIND));
        }
    }

    #[test]
    fn oldest_messages_are_evicted() {
        let answered = Answered::default();
        let most = PAGES_MAX * 1_024;
        assert!((0..2 * most).all(|number| answered.is_new(&message(number))));
        assert_eq!(answered.state().known.len(), usize::try_from(most).unwrap());
        assert!(!answered.is_new(&message(2 * most - 1)) && answered.is_new(&message(0)));
    }
}

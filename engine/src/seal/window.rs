//! Rejects a datagram that has arrived before, with the anti-replay window of IPsec.
//!
//! Each datagram has a counter. The window remembers the highest one, and which of the counters just below it have
//! arrived. It therefore accepts reordered datagrams, but each only once.

/// Window width, including the highest counter. Older counters are rejected.
pub const REPLAY_WINDOW: u64 = 2_048;

const WORD_BITS: u64 = 64;
const WORDS: usize = 32;
const _: () = assert!(WORDS as u64 * WORD_BITS == REPLAY_WINDOW);

/// The accepted counters of one sender and key, as a circular bitmap.
#[derive(Clone, Debug, Default)]
pub struct ReplayWindow {
    highest: Option<u64>,
    seen: Seen,
}

/// One bit for each counter in the window.
#[derive(Clone, Debug, Default)]
struct Seen {
    /// Avoids allocation while all counters are below [`WORD_BITS`], as for most peers in a large cluster.
    few: u64,
    many: Option<Box<[u64; WORDS]>>,
}

impl Seen {
    fn word(&self, word: usize) -> u64 {
        match &self.many {
            Some(words) => words.get(word).copied().unwrap_or(u64::MAX),
            None if word == 0 => self.few,
            None => 0,
        }
    }

    fn words(&mut self) -> &mut [u64; WORDS] {
        let few = self.few;
        self.many.get_or_insert_with(|| {
            let mut words = Box::new([0; WORDS]);
            words[0] = few;
            words
        })
    }

    fn mark(&mut self, counter: u64) {
        let (word, bit) = bit_position(counter);
        if self.many.is_none() && counter < WORD_BITS {
            self.few |= bit;
        } else if let Some(bits) = self.words().get_mut(word) {
            *bits |= bit;
        }
    }
}

impl ReplayWindow {
    /// A window in which every counter is fresh.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether `counter` is unseen and not too old.
    #[must_use]
    pub fn is_fresh(&self, counter: u64) -> bool {
        match self.highest {
            None => true,
            Some(highest) if counter > highest => true,
            Some(highest) => {
                let (word, bit) = bit_position(counter);
                highest - counter < REPLAY_WINDOW && self.seen.word(word) & bit == 0
            }
        }
    }

    /// Records `counter` and returns whether it was fresh.
    pub fn accept(&mut self, counter: u64) -> bool {
        if !self.is_fresh(counter) {
            return false;
        }

        match self.highest {
            None => self.highest = Some(counter),
            Some(highest) if counter > highest => {
                self.slide(highest, counter);
                self.highest = Some(counter);
            }
            Some(_) => {}
        }
        self.seen.mark(counter);
        true
    }

    /// Clears the bits that the counters above `highest`, up to `counter`, take over from older counters.
    fn slide(&mut self, highest: u64, counter: u64) {
        assert!(counter > highest, "the window only moves forward");

        if counter < WORD_BITS {
            // The bitmap has not wrapped yet.
            return;
        }

        let words = self.seen.words();
        if counter - highest >= REPLAY_WINDOW {
            *words = [0; WORDS];
            return;
        }

        for passed in highest + 1..=counter {
            let (word, bit) = bit_position(passed);
            if let Some(bits) = words.get_mut(word) {
                *bits &= !bit;
            }
        }
    }
}

/// The index of a counter's word in the bitmap, and the mask of its bit.
fn bit_position(counter: u64) -> (usize, u64) {
    let slot = counter % REPLAY_WINDOW;
    let word = usize::try_from(slot / WORD_BITS).unwrap_or(0);
    (word, 1 << (slot % WORD_BITS))
}

//! Deterministic randomness. Each component has its own stream, so an extra draw in one does not shift the others, and
//! failures survive shrinking.

/// The source of all randomness in one run. Production drivers draw it from the operating system.
pub type Seed = [u8; 32];

/// A reproducible stream of random values: keyed BLAKE3 over a counter.
#[derive(Clone, Debug)]
pub struct Random {
    key: Seed,
    counter: u64,
}

impl Random {
    /// The stream of one component. Equal arguments give equal streams.
    #[must_use]
    pub fn new(seed: &Seed, part: &str) -> Self {
        Self { key: *blake3::keyed_hash(seed, part.as_bytes()).as_bytes(), counter: 0 }
    }

    /// Derives a stream that is independent of earlier draws.
    #[must_use]
    pub fn fork(&self, part: &str) -> Self {
        Self::new(&self.key, part)
    }

    /// The next draw. It is unpredictable if the seed is secret.
    pub fn bytes(&mut self) -> [u8; 32] {
        self.counter += 1;
        *blake3::keyed_hash(&self.key, &self.counter.to_le_bytes()).as_bytes()
    }

    /// The first half of one draw.
    pub fn bytes16(&mut self) -> [u8; 16] {
        let [bytes @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = self.bytes();
        bytes
    }

    /// A uniform number, from one draw.
    pub fn next_u64(&mut self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.bytes();
        u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }

    /// A number below `bound`, or zero if `bound` is zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(wide >> 64).unwrap_or(0)
    }

    /// An index into a slice of length `len`, or zero if `len` is zero.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).unwrap_or(0)
    }

    /// Puts the items into a random order, with the Fisher-Yates shuffle.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            let other = self.index(last + 1);
            items.swap(last, other);
        }
    }
}

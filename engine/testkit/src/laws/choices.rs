//! Enumerates the outcomes of a computation that makes choices, by running it once for each.
//!
//! Suppose that a computation chooses among two options, and after option 0 among three more. Its runs then get `[0,
//! 0]`, `[0, 1]`, `[0, 2]` and `[1]`. It must be deterministic apart from these choices.

/// An odometer whose wheels appear as the computation asks for them.
#[derive(Clone, Debug, Default)]
pub(super) struct Choices {
    /// The option taken and the number of options, for each choice.
    made: Vec<(usize, usize)>,
    next: usize,
}

impl Choices {
    /// Chooses an index below `options`.
    pub(super) fn index(&mut self, options: usize) -> usize {
        if options <= 1 {
            return 0;
        }
        if self.next == self.made.len() {
            self.made.push((0, options));
        }
        self.next += 1;
        self.made[self.next - 1].0
    }

    /// Chooses one of `options`, or returns `None` if there are none.
    pub(super) fn pick<T: Copy>(&mut self, options: &[T]) -> Option<T> {
        options.get(self.index(options.len())).copied()
    }

    /// Chooses true in one run, and false in a later one.
    pub(super) fn either(&mut self) -> bool {
        self.index(2) == 0
    }

    /// Prepares the next run. Returns false if all outcomes have been tried.
    pub(super) fn advance(&mut self) -> bool {
        self.next = 0;
        while let Some((taken, options)) = self.made.pop() {
            if taken + 1 < options {
                self.made.push((taken + 1, options));
                return true;
            }
        }
        false
    }
}

//! A ring buffer of messages with stable indices.

use std::collections::VecDeque;

use super::Message;

/// This many messages take about 100 MB.
const MESSAGES_MAX: usize = 2_000_000;

/// The latest messages of a run, numbered from its start.
#[derive(Clone, Default)]
pub(crate) struct Messages {
    kept: VecDeque<Message>,
    /// How many messages were evicted, which is also the number of the oldest kept one.
    evicted: usize,
}

impl Messages {
    /// Appends a message and returns its number.
    pub(super) fn push(&mut self, message: Message) -> usize {
        if self.kept.len() == MESSAGES_MAX {
            self.kept.pop_front();
            self.evicted += 1;
        }
        self.kept.push_back(message);
        self.sent() - 1
    }

    /// The number of messages ever appended, including evicted ones.
    pub(crate) fn sent(&self) -> usize {
        self.evicted + self.kept.len()
    }

    pub(super) fn get(&self, number: usize) -> Option<&Message> {
        self.kept.get(number.checked_sub(self.evicted)?)
    }

    pub(super) fn get_mut(&mut self, number: usize) -> Option<&mut Message> {
        self.kept.get_mut(number.checked_sub(self.evicted)?)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Message> {
        self.kept.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Message> {
        self.kept.iter_mut()
    }
}

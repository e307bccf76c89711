//! A ring buffer of messages with stable indices.

use std::collections::VecDeque;

use super::Message;

/// About 100 MB.
const MESSAGES_MAX: usize = 2_000_000;

#[derive(Clone, Default)]
pub(crate) struct Messages {
    kept: VecDeque<Message>,
    forgotten: usize,
}

impl Messages {
    pub(super) fn push(&mut self, message: Message) -> usize {
        if self.kept.len() == MESSAGES_MAX {
            self.kept.pop_front();
            self.forgotten += 1;
        }
        self.kept.push_back(message);
        self.sent() - 1
    }

    /// Includes evicted messages.
    pub(crate) fn sent(&self) -> usize {
        self.forgotten + self.kept.len()
    }

    pub(super) fn get(&self, number: usize) -> Option<&Message> {
        self.kept.get(number.checked_sub(self.forgotten)?)
    }

    pub(super) fn get_mut(&mut self, number: usize) -> Option<&mut Message> {
        self.kept.get_mut(number.checked_sub(self.forgotten)?)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Message> {
        self.kept.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Message> {
        self.kept.iter_mut()
    }
}

//! Releases a queue's memory after a burst.

use std::collections::VecDeque;

const IDLE_CAPACITY: usize = 64;

/// Takes the queue's first item, and shrinks the queue once it is empty.
pub(crate) fn next<T>(queue: &mut VecDeque<T>) -> Option<T> {
    let next = queue.pop_front();
    if queue.is_empty() && queue.capacity() > IDLE_CAPACITY {
        queue.shrink_to(IDLE_CAPACITY);
    }
    next
}

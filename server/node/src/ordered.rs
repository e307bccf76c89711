//! A watch channel that wakes its receivers in the order in which they began to wait.
//!
//! tokio's own wakes them in random order, so a simulated server would not repeat its trace. Use this one if several
//! tasks wait at once.

use std::sync::Arc;

use tokio::sync::{Notify, watch};

/// Publishes the latest value. Dropping it closes the channel and wakes all receivers.
#[derive(Debug, Default)]
pub struct Sender<T> {
    value: watch::Sender<T>,
    /// This field is dropped after `value`, so that the receivers wake to a closed channel.
    wake: WakeOnDrop,
}

/// Observes the latest value. It can miss values in between.
#[derive(Debug)]
pub struct Receiver<T> {
    value: watch::Receiver<T>,
    wake: Arc<Notify>,
}

/// Wakes the waiting receivers one last time when the sender is dropped.
#[derive(Debug, Default)]
struct WakeOnDrop(Arc<Notify>);

impl<T> Sender<T> {
    /// Creates a channel that holds `value` and has no receivers yet.
    pub fn new(value: T) -> Self {
        Self { value: watch::Sender::new(value), wake: WakeOnDrop::default() }
    }

    /// Creates a receiver for which the current value counts as seen.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver { value: self.value.subscribe(), wake: self.wake.0.clone() }
    }

    /// The current value. The guard blocks sending, so do not hold it across an `await`.
    pub fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    /// Replaces the value and wakes the receivers. It stores the value even if there are none.
    pub fn send(&self, value: T) {
        self.send_modify(|old| *old = value);
    }

    /// Changes the value in place and wakes the receivers, even if it stays equal.
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.value.send_modify(modify);
        self.wake.0.notify_waiters();
    }

    /// Wakes the receivers if `modify` returns true.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) {
        if self.value.send_if_modified(modify) {
            self.wake.0.notify_waiters();
        }
    }
}

impl<T> Receiver<T> {
    /// The current value, without marking it as seen. The guard blocks sending.
    pub fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    /// The current value, which then counts as seen. The guard blocks sending.
    pub fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.value.borrow_and_update()
    }

    /// Waits for a value that has not been seen yet. It is cancel safe, and fails once the sender is dropped.
    pub async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        loop {
            // The future exists before the value is checked, so a change in between still wakes it.
            let woken = self.wake.notified();

            // Unlike `has_changed`, this reports the last value of a closed channel.
            if self.value.borrow_and_update().has_changed() {
                return Ok(());
            }

            // This call only serves to fail if the channel is closed.
            self.value.has_changed()?;
            woken.await;
        }
    }

    /// Waits until the value satisfies `is_met`, starting with the current one. Fails if the sender is dropped first.
    pub async fn wait_for(&mut self, mut is_met: impl FnMut(&T) -> bool) -> Result<(), watch::error::RecvError> {
        while !is_met(&self.borrow_and_update()) {
            self.changed().await?;
        }
        Ok(())
    }
}

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn receivers_wake_in_order_on_a_change_and_on_close() {
        let (sender, (log, mut woken)) = (Sender::new(()), tokio::sync::mpsc::unbounded_channel());
        for number in 0..20 {
            let (mut receiver, log) = (sender.subscribe(), log.clone());
            tokio::spawn(async move {
                for _ in 0..2 {
                    log.send((number, receiver.changed().await.is_ok())).unwrap();
                }
            });
        }
        tokio::task::yield_now().await;
        sender.send_if_modified(|()| true);
        for number in 0..20 {
            assert_eq!(woken.recv().await, Some((number, true)));
        }
        drop(sender);
        for number in 0..20 {
            assert_eq!(woken.recv().await, Some((number, false)));
        }
    }
}

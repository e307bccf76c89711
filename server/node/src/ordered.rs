//! A watch channel that wakes its receivers in the order in which they began to wait.
//!
//! tokio's own wakes them in random order, so a simulated server would not repeat its trace. Use this one if several
//! tasks wait at once.

use std::sync::Arc;

use tokio::sync::{Notify, watch};

#[derive(Debug, Default)]
pub struct Sender<T> {
    value: watch::Sender<T>,
    /// Dropped after `value`, so that the receivers wake to a closed channel.
    wake: WakeOnDrop,
}

#[derive(Debug)]
pub struct Receiver<T> {
    value: watch::Receiver<T>,
    wake: Arc<Notify>,
}

#[derive(Debug, Default)]
struct WakeOnDrop(Arc<Notify>);

impl<T> Sender<T> {
    pub fn new(value: T) -> Self {
        Self { value: watch::Sender::new(value), wake: WakeOnDrop::default() }
    }

    pub fn subscribe(&self) -> Receiver<T> {
        Receiver { value: self.value.subscribe(), wake: self.wake.0.clone() }
    }

    pub fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    pub fn send(&self, value: T) {
        self.send_modify(|old| *old = value);
    }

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
    pub fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    pub fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.value.borrow_and_update()
    }

    /// Cancel safe. Fails once the sender is dropped.
    pub async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        loop {
            let woken = self.wake.notified();
            // Unlike `has_changed`, this reports the last value of a closed channel.
            if self.value.borrow_and_update().has_changed() {
                return Ok(());
            }
            self.value.has_changed()?;
            woken.await;
        }
    }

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

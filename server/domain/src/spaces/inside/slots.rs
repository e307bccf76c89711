//! Limits the streams of a user and of a server. A stream counts on its entry server and on its hosting server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use knot_api::inside::Reason;

use super::StreamError;

/// The streams that one server carries at a time: a quarter of its HTTP connections.
pub const STREAMS_MAX: usize = 256;
/// The streams of one user on one server. Each forwarded connection is a stream.
pub const STREAMS_A_USER_MAX: usize = 64;

/// Open streams by user id. The admin token has the empty id.
#[derive(Clone, Debug, Default)]
pub(in crate::spaces) struct Slots(Arc<Mutex<BTreeMap<String, usize>>>);

/// One open stream, which counts until it is dropped.
#[derive(Debug)]
pub(super) struct Slot {
    slots: Slots,
    user: String,
}

impl Slots {
    pub(super) fn take(&self, user: Option<&str>) -> Result<Slot, StreamError> {
        let user = user.unwrap_or_default();
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if counts.get(user).is_some_and(|count| *count >= STREAMS_A_USER_MAX) {
            let message = format!("you have reached the limit of {STREAMS_A_USER_MAX} streams on a server; close some");
            return Err(StreamError::new(Reason::TooMany, message));
        }
        if counts.values().sum::<usize>() >= STREAMS_MAX {
            let message = format!("a server has reached its limit of {STREAMS_MAX} streams; retry later");
            return Err(StreamError::new(Reason::TooMany, message));
        }

        *counts.entry(user.to_owned()).or_default() += 1;
        Ok(Slot { slots: self.clone(), user: user.to_owned() })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = self.slots.0.lock().unwrap_or_else(PoisonError::into_inner);
        match counts.get_mut(&self.user) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(counts.remove(&self.user)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_server_admits_another_stream_once_one_has_ended() {
        let slots = Slots::default();
        let mut open: Vec<Slot> = (0..STREAMS_MAX).map(|at| slots.take(Some(&(at % 8).to_string())).unwrap()).collect();
        assert!(slots.take(None).unwrap_err().to_string().contains("its limit of 256 streams"));
        open.pop();
        open.push(slots.take(None).unwrap());
        drop(open);
        assert!(slots.0.lock().unwrap().is_empty());
    }
}

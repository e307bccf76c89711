//! Knobs: sizes and timeouts that a simulator can make small, so that a short run reaches them.
//!
//! A push has several frames only beyond 256 KiB, for example. With the knob `push_bytes` at 200, most pushes have.
//!
//! With the feature `marks`, [`knob!`](crate::knob) asks this thread's settings. Otherwise it compiles to the constant.
//! The simulator lists the names, and the values that it tries.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

/// The value of a constant, unless a simulator has set the knob of this name.
#[doc(hidden)]
#[macro_export]
macro_rules! knob {
    ($name:literal, $usual:expr) => {
        if $crate::marks::ENABLED { $crate::knobs::get($name, $usual) } else { $usual }
    };
}

/// The type of a constant that has a knob.
pub trait Setting {
    /// Converts the value of a knob. A time is in milliseconds.
    fn from_knob(value: u32) -> Self;
}

thread_local! {
    static SETTINGS: RefCell<BTreeMap<String, u32>> = const { RefCell::new(BTreeMap::new()) };
}

/// Replaces this thread's settings.
pub fn set(settings: BTreeMap<String, u32>) {
    SETTINGS.set(settings);
}

/// This thread's setting of a knob, or else `usual`.
pub fn get<T: Setting>(name: &str, usual: T) -> T {
    SETTINGS.with_borrow(|settings| settings.get(name).copied()).map_or(usual, T::from_knob)
}

impl Setting for u32 {
    fn from_knob(value: u32) -> Self {
        value
    }
}

impl Setting for u64 {
    fn from_knob(value: u32) -> Self {
        value.into()
    }
}

impl Setting for usize {
    fn from_knob(value: u32) -> Self {
        value as Self
    }
}

impl Setting for Duration {
    fn from_knob(value: u32) -> Self {
        Self::from_millis(value.into())
    }
}

//! The user in whose name a change was written, its [`Editor`].
//!
//! The name travels in the change's message, as `by ann`. It plays no part in merging values, but an idempotency key
//! belongs to one editor.

use std::fmt;

/// Keeps an editor named `delete` from marking a change as a delete.
const MESSAGE_PREFIX: &str = "by ";
const EXPIRY: &str = "knot.expiry";

/// The application user behind an edit. Replicated with the history, for information only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Editor(Box<str>);

impl Editor {
    /// Maximum length of a name.
    pub const BYTES_MAX: usize = 64;

    /// Returns `None` if `name` is empty, too long or contains control characters.
    #[must_use]
    pub fn new(name: &str) -> Option<Self> {
        let is_valid = !name.is_empty() && name.len() <= Self::BYTES_MAX && !name.chars().any(char::is_control);
        is_valid.then(|| Self(name.into()))
    }

    /// The editor of the deletes that a deadline causes.
    pub(crate) fn expiry() -> Self {
        Self(EXPIRY.into())
    }

    pub(crate) fn names_expiry(name: &str) -> bool {
        name == EXPIRY
    }

    pub(crate) fn is_expiry(&self) -> bool {
        Self::names_expiry(&self.0)
    }

    /// The part of a change's message that names this editor.
    pub(super) fn message(&self) -> String {
        format!("{MESSAGE_PREFIX}{self}")
    }

    pub(super) fn from_message(message: &[u8]) -> Option<Self> {
        Self::new(std::str::from_utf8(message).ok()?.strip_prefix(MESSAGE_PREFIX)?)
    }
}

impl fmt::Display for Editor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

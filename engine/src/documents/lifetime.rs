//! How long a change keeps its document alive. `docs/decisions/expiry.md` states the laws.
//!
//! A change records its lifetime in its message, before the editor: `ttl=30000,ends=1798761630000 by ann`. Earlier
//! releases store and forward such a change like any other.

use std::time::Duration;

use super::Editor;
use crate::time::Wall;

const TTL_PREFIX: &str = "ttl=";
const ENDS_PREFIX: &str = ",ends=";

/// What an edit does to its document's expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ttl {
    /// The deadline stays as it is. A new document has none.
    #[default]
    Keep,
    /// The document no longer expires.
    Never,
    /// The document expires after this time. The edit makes a change even if it alters no value.
    For(Duration),
    /// Like [`Ttl::For`] if the edit creates the document, and otherwise like [`Ttl::Keep`].
    IfNew(Duration),
}

/// The time to live that one change records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lifetime {
    /// Counts from the moment of the write.
    pub ttl_ms: u64,
    /// The deadline by the author's clock, if the clocks of most members agreed with that one.
    pub ends: Option<Wall>,
}

/// The message of a change that is not a delete.
pub(super) fn message(lifetime: Option<Lifetime>, editor: Option<&Editor>) -> Option<String> {
    let Some(Lifetime { ttl_ms, ends }) = lifetime else { return editor.map(Editor::message) };
    let ends = ends.map(|ends| format!("{ENDS_PREFIX}{}", ends.0)).unwrap_or_default();
    let editor = editor.map(|editor| format!(" {}", editor.message())).unwrap_or_default();
    Some(format!("{TTL_PREFIX}{ttl_ms}{ends}{editor}"))
}

/// Returns the lifetime in an untrusted message, and the part that can name an editor.
pub(super) fn split(message: &[u8]) -> (Option<Lifetime>, &[u8]) {
    let parse = || {
        let text = std::str::from_utf8(message.strip_prefix(TTL_PREFIX.as_bytes())?).ok()?;
        let (own, rest) = text.split_once(' ').unwrap_or((text, ""));
        let (ttl_ms, ends) = match own.split_once(ENDS_PREFIX) {
            Some((ttl_ms, ends)) => (ttl_ms, Some(Wall(ends.parse().ok()?))),
            None => (own, None),
        };
        Some((Some(Lifetime { ttl_ms: ttl_ms.parse().ok()?, ends }), rest.as_bytes()))
    };
    parse().unwrap_or((None, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_keeps_its_lifetime_apart_from_any_editor() {
        let lifetimes = [None, Some(Wall(-5))].map(|ends| Some(Lifetime { ttl_ms: 30_000, ends }));
        for lifetime in lifetimes.into_iter().chain([None]) {
            for editor in ["ann", "ttl=1", "a by ttl=1,ends=2", ""].map(Editor::new) {
                let message = message(lifetime, editor.as_ref()).unwrap_or_default();
                let (found, rest) = split(message.as_bytes());
                assert_eq!((found, Editor::of_message(rest)), (lifetime, editor));
            }
        }
    }

    #[test]
    fn a_malformed_lifetime_is_none() {
        for message in ["ttl=", "ttl=-1", "ttl=1,ends=", "ttl=1,x=2", "ttl=99999999999999999999", "delete"] {
            assert_eq!(split(message.as_bytes()).0, None, "{message}");
        }
    }
}

//! How long a change keeps its document alive. `docs/decisions/expiry.md` states the laws.
//!
//! A change records its lifetime in its message, the free text of an Automerge change, before the name of the user who
//! made the edit. Release 0.1.0 stores and forwards such a change like any other.
//!
//! | Message | The change | `DeadlineEffect` |
//! |---|---|---|
//! | `ttl=30000 by ann` | sets a deadline in 30 s | `Sets` |
//! | `ttl=20000,of=30000,keeps=7 by ann` | repeats the deadline that change 7 has set, 10 s later | `Continues` |
//! | `ttl=keep by ann` | knows of no deadline, and leaves a concurrent one alone | `Keeps` |
//! | `by ann` | removes the deadline | `Removes` |
//! | `ttl=0`, with expiry as the editor | marks the delete that follows it as an expiry | `Expires` |
//!
//! The full form is `ttl=N[,of=N][,keeps=N][,ends=N]`, with one number for each field of [`Lifetime`].

use std::str::FromStr;
use std::time::Duration;

use super::{DeadlineEffect, Editor};
use crate::time::Wall;

const TTL_PREFIX: &str = "ttl=";
const KEEP: &str = "ttl=keep";
const FULL_PREFIX: &str = ",of=";
/// Precedes the change that has set the deadline.
const ORIGIN_PREFIX: &str = ",keeps=";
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
    /// Like [`Ttl::Never`], but the edit always makes a change, so it also wins against a concurrent deadline.
    Forever,
}

/// The time to live that one change records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lifetime {
    /// The time to live, counted from the moment of the write.
    pub ttl_ms: u64,
    /// The time to live that was requested. It is longer than `ttl_ms` if the change has kept an earlier deadline.
    pub full_ms: u64,
    /// If the change keeps the deadline of one earlier change: the first eight bytes of that one's hash, big-endian.
    pub keeps: Option<u64>,
    /// The deadline by the author's clock, if the clocks of most members agreed with that one.
    pub ends: Option<Wall>,
}

impl Lifetime {
    /// The lifetime of the change that announces an expiry. If the delete after it is lost, the document expires again.
    pub(crate) const ENDED: Self = Self { ttl_ms: 0, full_ms: 0, keeps: None, ends: None };
}

/// The message of a change that is not a delete. Without a lifetime, `keeps_deadline` selects `ttl=keep`.
pub(super) fn message(lifetime: Option<Lifetime>, keeps_deadline: bool, editor: Option<&Editor>) -> Option<String> {
    if lifetime.is_none() && !keeps_deadline {
        return editor.map(Editor::message);
    }
    let editor = editor.map(|editor| format!(" {}", editor.message())).unwrap_or_default();
    let Some(Lifetime { ttl_ms, full_ms, keeps, ends }) = lifetime else { return Some(format!("{KEEP}{editor}")) };

    let full = if full_ms == ttl_ms { String::new() } else { format!("{FULL_PREFIX}{full_ms}") };
    let keeps = keeps.map(|origin| format!("{ORIGIN_PREFIX}{origin}")).unwrap_or_default();
    let ends = ends.map(|ends| format!("{ENDS_PREFIX}{}", ends.0)).unwrap_or_default();
    Some(format!("{TTL_PREFIX}{ttl_ms}{full}{keeps}{ends}{editor}"))
}

/// Returns the lifetime in an untrusted message, and the part that can name an editor.
pub(super) fn split(message: &[u8]) -> (Option<Lifetime>, &[u8]) {
    match parse(message) {
        Some((lifetime, rest)) => (Some(lifetime), rest),
        None => (None, after_keep(message).unwrap_or(message)),
    }
}

/// Parses `ttl=N[,of=N][,keeps=N][,ends=N]`, and returns it with the rest of the message.
fn parse(message: &[u8]) -> Option<(Lifetime, &[u8])> {
    let text = std::str::from_utf8(message.strip_prefix(TTL_PREFIX.as_bytes())?).ok()?;
    let (fields, rest) = text.split_once(' ').unwrap_or((text, ""));

    let (fields, ends) = take_last(fields, ENDS_PREFIX)?;
    let (fields, keeps) = take_last(fields, ORIGIN_PREFIX)?;
    let (fields, full_ms) = take_last(fields, FULL_PREFIX)?;
    let ttl_ms = fields.parse().ok()?;

    let lifetime = Lifetime { ttl_ms, full_ms: full_ms.unwrap_or(ttl_ms), keeps, ends: ends.map(Wall) };
    Some((lifetime, rest.as_bytes()))
}

/// What a change with this message does to the deadline.
pub(super) fn effect(message: &[u8]) -> DeadlineEffect {
    if after_keep(message).is_some() {
        return DeadlineEffect::Keeps;
    }

    let seconds = |ms: u64| ms.div_ceil(1_000).try_into().unwrap_or(u32::MAX);
    match split(message) {
        (Some(Lifetime::ENDED), rest) if Editor::from_message(rest).is_some_and(|editor| editor.is_expiry()) => {
            DeadlineEffect::Expires
        }
        (Some(Lifetime { ttl_ms, full_ms, keeps: None, .. }), _) if ttl_ms == full_ms => {
            DeadlineEffect::Sets(seconds(full_ms))
        }
        (Some(Lifetime { ttl_ms, .. }), _) => DeadlineEffect::Continues(seconds(ttl_ms)),
        (None, _) => DeadlineEffect::Removes,
    }
}

/// The rest of a message that begins with [`KEEP`].
fn after_keep(message: &[u8]) -> Option<&[u8]> {
    match message.strip_prefix(KEEP.as_bytes())? {
        [b' ', rest @ ..] | rest @ [] => Some(rest),
        _ => None,
    }
}

/// Splits off an optional number at the end. `None` if it is malformed.
fn take_last<'a, T: FromStr>(text: &'a str, prefix: &str) -> Option<(&'a str, Option<T>)> {
    match text.split_once(prefix) {
        Some((before, number)) => Some((before, Some(number.parse().ok()?))),
        None => Some((text, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_keeps_its_lifetime_apart_from_any_editor() {
        let lifetimes =
            [(30_000, None), (30_000, Some(Wall(-5))), (0, None), (7, Some(Wall(9)))].map(|(ttl_ms, ends)| {
                Some(Lifetime { ttl_ms, full_ms: 30_000, keeps: (ttl_ms < 10).then_some(u64::MAX), ends })
            });
        for lifetime in lifetimes.into_iter().chain([None]) {
            for editor in ["ann", "ttl=1", "a by ttl=1,ends=2", ""].map(Editor::new) {
                for keeps in [false, true] {
                    let message = message(lifetime, keeps, editor.as_ref()).unwrap_or_default();
                    let (found, rest) = split(message.as_bytes());
                    assert_eq!((found, &Editor::from_message(rest)), (lifetime, &editor));
                    assert_eq!(effect(message.as_bytes()) == DeadlineEffect::Keeps, keeps && lifetime.is_none());
                }
            }
        }
    }

    #[test]
    fn a_malformed_lifetime_is_none() {
        for message in [
            "ttl=1,keeps=x",
            "ttl=",
            "ttl=-1",
            "ttl=1,ends=",
            "ttl=1,x=2",
            "ttl=1,of=",
            "ttl=99999999999999999999",
            "delete",
        ] {
            assert_eq!(split(message.as_bytes()).0, None, "{message}");
        }
    }
}

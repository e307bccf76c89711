//! The positions at which a reader can resume the feed.
//!
//! A [`Position`] is a sequence number of one server's updates. The *view* is a hash of the documents that the reader
//! may see; under another view, the position is meaningless.

use std::fmt;

use knot_node::handle::Position;

use super::view::Tag;

/// Where a feed begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    Start,
    Now,
    After(EventId),
}

/// The id of an event: `{position}` or `{position}.{within}`, and then `~{view}` if grants restrict the feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventId {
    /// The reader needs no delete up to here.
    pub(super) position: Position,
    /// How far an unfinished snapshot has come, which began at `position`. It is set where the event's own sequence
    /// number would be a bad position: before purged tombstones, which would force a reset, and in a feed with
    /// conditions, which would send needless `leave` events.
    pub(super) within: Option<u64>,
    pub(super) view: Tag,
}

impl Since {
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "" | "0" => Some(Self::Start),
            "now" => Some(Self::Now),
            id => EventId::parse(id).map(Self::After),
        }
    }
}

impl EventId {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (text, view) = match text.split_once('~') {
            Some((text, view)) => (text, Some(u64::from_str_radix(view, 16).ok()?)),
            None => (text, None),
        };
        let Some((position, within)) = text.split_once('.') else {
            return Some(Self { position: text.parse().ok()?, within: None, view });
        };

        let position: Position = position.parse().ok()?;
        let within: u64 = within.parse().ok()?;
        (within <= position.sequence).then_some(Self { position, within: Some(within), view })
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.position)?;
        if let Some(within) = self.within {
            write!(f, ".{within}")?;
        }
        if let Some(view) = self.view {
            write!(f, "~{view:016x}")?;
        }
        Ok(())
    }
}

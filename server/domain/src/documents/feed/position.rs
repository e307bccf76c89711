//! The positions at which a reader can resume the feed.
//!
//! A [`Position`] is a sequence number of one server's updates. The *view* is a hash of the documents that the reader
//! may see; under another view, the position is meaningless.
//!
//! A new feed first sends a *snapshot*: the existing documents, in the order of their sequence numbers. Suppose that it
//! begins at 900, and the reader disconnects after the document with number 40. A plain position of 40 would ask for
//! all deletes since then. If some are purged, the reader would have to start over. So the id has the position 900 and
//! `within` 40: the reader needs the documents after 40, but only the deletes after 900.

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
    /// The sequence number that an unfinished snapshot has reached. A feed with conditions sets it even if nothing is
    /// purged, or a resumed reader would hear that documents which it never had no longer match.
    pub(super) within: Option<u64>,
    /// `None` unless grants restrict the feed.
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

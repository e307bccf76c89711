//! What a tree stores for each operation: 36 bytes, and no allocation.

use serde::{Deserialize, Serialize};

use super::Tree;
use crate::documents::automerge::format::Literal;
use crate::documents::automerge::trees::pool::{IndexRange, Pool, Serial};

/// A value, a slot, or usually both: a slot has the serial of the operation that first wrote there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TreeEntry {
    pub(super) container: Serial,
    pub(super) label: Label,
    pub(super) datum: Datum,
    pub(super) flags: FlagSet,
    /// The number of containers around it.
    pub(super) depth: u8,
    /// One more than the index of its [`EntryExtras`]. Zero for a live value that is alone in its slot.
    pub(super) extras: u32,
}

const _: () = assert!(size_of::<TreeEntry>() == 36);

/// Where an entry is in its container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Label {
    /// A top-level map, or an operation that has added nothing to this tree.
    #[default]
    None,
    /// A slot of a map, with its name.
    Field(IndexRange),
    /// A slot of a list.
    Position {
        /// The position that the author saw before it. [`Serial::ROOT`] at the start.
        after: Serial,
        /// How many of the list's initial elements precede it, itself included. If `[a, b]` has become `[a, x, b]`,
        /// the segments are 1, 1 and 2. A read interleaves lists that unite by sorting on this number.
        segment: u32,
    },
    /// A further value of a slot, and the value that arrived there before it.
    Rewrite { slot: Serial, previous: Serial },
}

/// The stored form of a [`Literal`]. A number is split in two, which saves the padding that 64 bits would need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Datum {
    /// The entry is no value.
    #[default]
    Absent,
    Null,
    False,
    True,
    Integer([u32; 2]),
    Unsigned([u32; 2]),
    Float([u32; 2]),
    Counter([u32; 2]),
    Text(IndexRange),
    /// A container has the serials of its slots. With [`Flag::Opened`], `start` is the index of a sequence instead.
    Map(IndexRange),
    List(IndexRange),
}

/// What only an entry that a later operation has touched needs.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct EntryExtras {
    /// For a slot, the value that arrived last. The others follow by [`Label::Rewrite`].
    pub(super) latest: Serial,
    /// For a slot, the number of its live values.
    pub(super) live: u32,
    /// For a position, the block of its list's sequence that holds it.
    pub(super) block: u32,
    /// For a value, one more than the index of its last overwrite. Zero while it is live.
    pub(super) overwrite: u32,
}

/// A property of an entry.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Flag {
    /// The value was written without a note.
    Legacy,
    /// The value was written by the change that created its container.
    WithContainer,
    /// The container has a shape, which derives from the values that it was created with.
    Shaped,
    /// The container's slots are in a sequence, because their serials are not consecutive or an element was removed.
    Opened,
    /// The number has a tally of increments.
    Incremented,
    /// A change that had seen the value has overwritten a container around it.
    Covered,
    /// The value or a container around it is overwritten.
    Hidden,
    /// The value is overwritten, and may hold a stranded write.
    MayStrand,
    /// A value of the slot has [`Flag::MayStrand`].
    HoldsStranded,
    /// Somewhere inside the container, a read may have to choose between concurrent writes.
    Contested,
    /// The list's elements may differ from its live positions; see [`Layout`](super::Layout).
    Tangled,
    /// The list was created with this position, whose identity derives from its segment.
    Initial,
    /// The position has [`Tag::Current`](super::Tag::Current), unless it is also retired.
    Tagged,
    /// The position has [`Tag::Retired`](super::Tag::Retired).
    Retired,
    /// Another position of the list may have the same identity.
    Shared,
    /// The position is a marker, or a marker names it.
    Moved,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlagSet(u16);

/// The entries of a document's two trees, as an image stores them. Most are in both.
#[derive(Serialize, Deserialize)]
pub(crate) struct SharedEntries {
    merged: Vec<TreeEntry>,
    /// The entries of the plain tree that differ, with their indexes.
    plain: Vec<(usize, TreeEntry)>,
}

impl SharedEntries {
    pub(crate) fn new(merged: &Tree, plain: &Tree) -> Self {
        let plain_entries = plain.entries.iter().copied().chain(std::iter::repeat(TreeEntry::default()));
        let pairs = merged.entries.iter().zip(plain_entries.enumerate());
        let plain = pairs.filter(|(merged, (_, plain))| merged.as_plain() != *plain).map(|(_, plain)| plain).collect();
        Self { merged: merged.entries.clone(), plain }
    }

    pub(crate) fn restore(self, merged: &mut Tree, plain: &mut Tree) {
        plain.entries = self.merged.iter().map(TreeEntry::as_plain).collect();
        for (index, entry) in self.plain {
            plain.entries[index] = entry;
        }
        merged.entries = self.merged;
        merged.entries.shrink_to_fit();
    }
}

impl TreeEntry {
    /// The entry without what only the merged tree records of an ordinary value.
    pub(super) fn as_plain(&self) -> Self {
        let mut plain = Self { flags: FlagSet::NONE.with(Flag::Opened, self.flags.has(Flag::Opened)), ..*self };
        if let Label::Position { segment, .. } = &mut plain.label {
            *segment = 0;
        }
        plain
    }
}

impl FlagSet {
    pub(crate) const NONE: Self = Self(0);

    /// Adds the flag if the condition holds.
    pub(crate) const fn with(self, flag: Flag, condition: bool) -> Self {
        Self(self.0 | (condition as u16) << flag as u16)
    }

    pub(super) const fn has(self, flag: Flag) -> bool {
        self.0 >> flag as u16 & 1 == 1
    }
}

impl Datum {
    /// Stores a scalar, or an empty container.
    #[inline(always)]
    pub(crate) fn new(literal: Literal<'_>, pool: &mut Pool) -> Self {
        match literal {
            Literal::Null => Self::Null,
            Literal::Bool(false) => Self::False,
            Literal::Bool(true) => Self::True,
            Literal::Integer(number) => Self::Integer(split(number.cast_unsigned())),
            Literal::Unsigned(number) => Self::Unsigned(split(number)),
            Literal::Float(number) => Self::Float(split(number.to_bits())),
            Literal::Counter(number) => Self::Counter(split(number.cast_unsigned())),
            Literal::Text(text) => Self::Text(pool.add_text(text)),
            Literal::Map => Self::Map(IndexRange::default()),
            Literal::List => Self::List(IndexRange::default()),
        }
    }

    #[inline(always)]
    pub(crate) fn literal(self, pool: &Pool) -> Literal<'_> {
        match self {
            Self::Absent | Self::Null => Literal::Null,
            Self::False => Literal::Bool(false),
            Self::True => Literal::Bool(true),
            Self::Integer(halves) => Literal::Integer(join(halves).cast_signed()),
            Self::Unsigned(halves) => Literal::Unsigned(join(halves)),
            Self::Float(halves) => Literal::Float(f64::from_bits(join(halves))),
            Self::Counter(halves) => Literal::Counter(join(halves).cast_signed()),
            Self::Text(span) => Literal::Text(pool.text(span)),
            Self::Map(_) => Literal::Map,
            Self::List(_) => Literal::List,
        }
    }

    pub(crate) const fn is_container(self) -> bool {
        matches!(self, Self::Map(_) | Self::List(_))
    }

    /// Whether both are the same scalar, bit for bit, or containers of one kind.
    #[inline(always)]
    pub(crate) fn is_same(self, other: Self, pool: &Pool) -> bool {
        match (self, other) {
            (Self::Text(one), Self::Text(other)) => pool.text(one) == pool.text(other),
            (Self::Map(_), Self::Map(_)) | (Self::List(_), Self::List(_)) => true,
            (_, _) => self == other,
        }
    }
}

const fn split(number: u64) -> [u32; 2] {
    [(number & 0xffff_ffff) as u32, (number >> 32) as u32]
}

fn join([low, high]: [u32; 2]) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}

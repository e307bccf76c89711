//! Union, intersection and difference of sets of index entries. An entry is a string of bytes, and a set is a list of
//! ranges.

/// The entries from the first bytes up to, and not including, the second. Spans in a list ascend, and do not overlap.
pub(super) type Span = (Vec<u8>, Vec<u8>);

/// All entries that begin with `prefix`, which has a byte below 0xff.
pub(super) fn starting_with(prefix: Vec<u8>) -> Span {
    let end = knot_engine::prefix_end(&prefix).expect("an entry begins with the number of a field");
    (prefix, end)
}

pub(super) fn contains(spans: &[Span], entry: &[u8]) -> bool {
    let at = spans.partition_point(|(_, to)| to[..] <= *entry);
    spans.get(at).is_some_and(|(from, _)| from[..] <= *entry)
}

/// Merges spans into a list. They may be in any order, and may overlap.
pub(super) fn union(spans: impl IntoIterator<Item = Span>) -> Vec<Span> {
    let mut spans: Vec<Span> = spans.into_iter().filter(|(from, to)| from < to).collect();
    spans.sort_unstable();

    // A span that touches the one before it is removed, and extends that one.
    spans.dedup_by(|(from, to), (_, end)| {
        let overlaps = from <= end;
        if overlaps && to > end {
            std::mem::swap(to, end);
        }
        overlaps
    });
    spans
}

pub(super) fn intersection(mut one: &[Span], mut other: &[Span]) -> Vec<Span> {
    let mut shared = Vec::new();
    while let ([(from, to), rest @ ..], [(other_from, other_to), other_rest @ ..]) = (one, other) {
        let start = from.max(other_from);
        let end = to.min(other_to);
        if start < end {
            shared.push((start.clone(), end.clone()));
        }

        // The span that ends first can overlap no further span of the other list.
        if to < other_to { one = rest } else { other = other_rest }
    }
    shared
}

/// The parts of `one` that lie in the gaps of `other`.
pub(super) fn difference(one: &[Span], other: &[Span]) -> Vec<Span> {
    let starts = std::iter::once(Vec::new()).chain(other.iter().map(|(_, to)| to.clone()));
    // The last gap ends at 0xff. Every entry is below that, because it begins with the number of its field.
    let ends = other.iter().map(|(from, _)| from.clone()).chain([vec![u8::MAX]]);
    let gaps: Vec<Span> = starts.zip(ends).collect();
    intersection(one, &gaps)
}

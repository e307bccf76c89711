//! Sets of entries, as ranges of their bytes.

/// The entries from the first bytes up to, and not including, the second. Spans in a list ascend, and do not overlap.
pub(super) type Span = (Vec<u8>, Vec<u8>);

/// All entries that begin with `prefix`, which has a byte below 0xff.
pub(super) fn under(prefix: Vec<u8>) -> Span {
    let mut end = prefix.clone();
    while end.pop_if(|last| *last == u8::MAX).is_some() {}
    end.last_mut().into_iter().for_each(|last| *last += 1);
    (prefix, end)
}

pub(super) fn contains(spans: &[Span], entry: &[u8]) -> bool {
    let at = spans.partition_point(|(_, to)| to[..] <= *entry);
    spans.get(at).is_some_and(|(from, _)| from[..] <= *entry)
}

/// These spans may be in any order, and may overlap.
pub(super) fn union(spans: impl IntoIterator<Item = Span>) -> Vec<Span> {
    let mut spans: Vec<Span> = spans.into_iter().filter(|(from, to)| from < to).collect();
    spans.sort_unstable();
    spans.dedup_by(|(from, to), (_, end)| {
        let overlaps = from <= end;
        if overlaps && to > end {
            std::mem::swap(to, end);
        }
        overlaps
    });
    spans
}

pub(super) fn intersection(one: &[Span], other: &[Span]) -> Vec<Span> {
    let (mut shared, mut one, mut other) = (Vec::new(), one, other);
    while let ([(from, to), rest @ ..], [(other_from, other_to), other_rest @ ..]) = (one, other) {
        let (start, end) = (from.max(other_from), to.min(other_to));
        shared.extend((start < end).then(|| (start.clone(), end.clone())));
        if to < other_to { one = rest } else { other = other_rest }
    }
    shared
}

pub(super) fn difference(one: &[Span], other: &[Span]) -> Vec<Span> {
    let starts = std::iter::once(Vec::new()).chain(other.iter().map(|(_, to)| to.clone()));
    // An entry begins with the number of its field, which is lower.
    let ends = other.iter().map(|(from, _)| from.clone()).chain([vec![u8::MAX]]);
    intersection(one, &starts.zip(ends).collect::<Vec<_>>())
}

//! What one change shows without its document. An import or a repair that brings many new documents then builds no
//! state for them.

use bytes::Bytes;
use knot_json::{Children, Flat, Item};

use crate::documents::automerge::format::{
    DELETE_MESSAGE, Encoded, Id, Literal, Note, OpRow, OpRows, RowAction, RowKey, SEQ, START_OP, note,
};
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::trees::{Flag, TreePair, TreeSteps};
use crate::documents::{DOCUMENT_BYTES_MAX, JSON_DEPTH_MAX};

/// Whether the change is neither a replay, nor overwrites values without a valid note.
pub(crate) fn is_ordinary(chunk: &[u8]) -> bool {
    let Some(change) = Encoded::read(chunk) else { return false };

    // A note ends with a delete, which has a predecessor.
    !change.has_predecessors() || Note::from_change(&change).is_some_and(|note| note.replays.is_none())
}

/// Whether the changes have notes, and take less time to apply than to pass to another thread.
pub(super) fn are_small_edits(chunks: &[Bytes]) -> bool {
    const BYTES_MAX: usize = 16 << 10;
    const OPS_MAX: u32 = 400;

    let ops = |chunk: &Bytes| {
        let change = Encoded::read(chunk).filter(|change| change.len() <= OPS_MAX)?;
        change.closing_text()?.starts_with(note::EMPTY).then(|| change.len())
    };
    chunks.iter().map(Bytes::len).sum::<usize>() <= BYTES_MAX
        && chunks.iter().map(ops).sum::<Option<u32>>().is_some_and(|ops| ops <= OPS_MAX)
}

/// Appends the JSON of the document that consists of this change, if that is valid and has no conflict. It must follow
/// the genesis, which is not checked. `scratch` only lends its memory.
pub(crate) fn write_first_json(encoded: &Encoded<'_>, scratch: &mut Flat, out: &mut Vec<u8>) -> Option<()> {
    // A first change has one dependency, and the initial sequence number and operation counter.
    let is_first = (encoded.deps.len(), encoded.seq, u64::from(encoded.first.counter)) == (1, SEQ, START_OP);
    if !is_first || encoded.refers_to_others() || encoded.message == DELETE_MESSAGE {
        return None;
    }

    if read_plain_creation(encoded, scratch).is_some() {
        scratch.write_json(out);
    } else {
        out.extend(merged_json(encoded)?);
    }
    Some(())
}

/// Reverses [`Operations::from_creation`](crate::documents::automerge::format::Operations::from_creation) for a small
/// value. It accepts only operations that each add one field or element, so they cannot conflict.
fn read_plain_creation(encoded: &Encoded<'_>, value: &mut Flat) -> Option<()> {
    /// A change stores a repeated name once, so its size does not bound that of its value.
    const NAME_BYTES_MAX: usize = 1 << 20;
    const OPS_MAX: u32 = 16_384;

    let has_note = encoded.has_predecessors();
    let nodes = if has_note { encoded.len().checked_sub(note::OPS.try_into().ok()?)? } else { encoded.len() };
    if nodes > OPS_MAX {
        return None;
    }

    value.clear();
    let mut rows = encoded.rows();
    let mut name_bytes = 0;
    let mut has_list = false;
    let mut last_container = None;
    for index in 0..nodes {
        let OpRow { container, address, effect: RowAction::Set(literal) } = rows.next()? else { return None };
        let has_sibling = std::mem::replace(&mut last_container, container) == container;
        let name = match address {
            // The note has the same field.
            RowKey::Field("") if container.is_none() => return None,
            RowKey::Field(name) => Some(name),
            RowKey::After(None) if !has_sibling => None,
            RowKey::After(Some(left)) if has_sibling && encoded.own_index(left)? + 1 == index => None,
            RowKey::After(_) | RowKey::Element(_) => return None,
        };
        name_bytes += name.map_or(0, str::len);
        has_list |= literal == Literal::List;

        let parent = match container {
            Some(container) => Some(encoded.own_index(container)? as usize),
            None => None,
        };
        if name_bytes > NAME_BYTES_MAX
            || !rows.predecessors().is_empty()
            || !value.append(parent, name, item_of(literal)?)
        {
            return None;
        }
    }

    // Without the note, an array follows the rules of release 0.1.0.
    let is_note_right = if has_note { take_empty_note(encoded, &mut rows, nodes)? } else { !has_list };
    (is_note_right && rows.is_finished() && value.has_depth_within(JSON_DEPTH_MAX)).then_some(())
}

/// Reads the next two rows, of which the first has this index. Returns whether they are the empty note.
fn take_empty_note(encoded: &Encoded<'_>, rows: &mut OpRows<'_>, index: u32) -> Option<bool> {
    let is_note =
        |row: OpRow<'_>, effect| row.container.is_none() && row.address == RowKey::Field("") && row.effect == effect;

    if !is_note(rows.next()?, RowAction::Set(Literal::Text(note::EMPTY))) || !rows.predecessors().is_empty() {
        return Some(false);
    }
    let is_delete = is_note(rows.next()?, RowAction::Delete);
    Some(is_delete && matches!(rows.predecessors(), [set] if encoded.own_index(*set) == Some(index)))
}

/// `None` for a counter, which JSON cannot create.
fn item_of(literal: Literal<'_>) -> Option<Item<&str>> {
    Some(match literal {
        Literal::Null => Item::Null,
        Literal::Bool(yes) => Item::Bool(yes),
        Literal::Integer(number) => Item::Integer(number),
        Literal::Unsigned(number) => Item::Unsigned(number),
        Literal::Float(number) => Item::Float(number),
        Literal::Text(text) => Item::Text(text),
        Literal::Map => Item::Object(Children::default()),
        Literal::List => Item::Array(Children::default()),
        Literal::Counter(_) => return None,
    })
}

/// The JSON of a first change with any operations, such as one whose note has an idempotency key.
fn merged_json(encoded: &Encoded<'_>) -> Option<Vec<u8>> {
    let mut trees = TreePair::default();
    let mut change = TreeSteps::from_rows(encoded, &mut trees.pool)?;
    let note = change.take_note(&mut trees.pool).ok()?.unwrap_or_default();
    if note.replays.is_some() {
        return None;
    }

    trees.pool.add_ids(encoded.first, encoded.len());
    let root = trees.prepare(Id::ROOT);
    trees.apply_creation(&change, Some(&note), root)?;
    if trees.merged.has(root, Flag::Contested) || trees.merged.size_max(&[root]).bytes > DOCUMENT_BYTES_MAX {
        return None;
    }
    Some(Shown::new(trees.merged(), &[root]).json())
}

//! Quotas and name uniqueness for spaces.
//!
//! A template states what each of its spaces costs: *storage units* while it exists, and *compute units* while it runs.
//! A *resident* space has its record only in its zone. Other zones see its *stub*, a global record with the owner and
//! the zone.

use knot_spaces::record::{SpaceRecord, State, Wanted};

use super::index::{space_index, template_of};
use crate::accounts::{Directory, Refusal, User};
use crate::templates::Template;

/// A server creates no space while it has this many. Replicated spaces are always accepted.
pub const SPACES_MAX: usize = 100_000;

/// Checks per-owner name uniqueness and [`SPACES_MAX`] against local state.
pub(super) fn check_name_and_total(record: &SpaceRecord, directory: &Directory) -> Result<(), Refusal> {
    let records = space_index(directory).records();
    let mut others = records.values().filter(|other| other.id != record.id && other.user_id == record.user_id);
    let is_taken =
        |other: &SpaceRecord| other.wanted != Wanted::Deleted && other.name.eq_ignore_ascii_case(&record.name);
    if others.any(is_taken) {
        return Err(Refusal::Taken { kind: "space name", name: record.name.clone() });
    }

    let is_new = !records.contains_key(&record.id);
    if is_new && records.values().filter(|other| other.wanted != Wanted::Deleted).count() >= SPACES_MAX {
        return Err(Refusal::TooMany { kind: "spaces", max: SPACES_MAX });
    }
    Ok(())
}

/// Checks the space and storage quotas.
pub(super) fn check_space_quotas(
    directory: &Directory,
    owner: &User,
    record: &SpaceRecord,
    template: &Template,
) -> Result<(), Refusal> {
    let limits = directory.limits(owner);
    // A space of another zone counts as a space, but its stub does not tell its storage.
    let stubs = space_index(directory).stubs().filter(|stub| stub.user_id == owner.id).count();
    let others: Vec<&SpaceRecord> = others_of(directory, owner, record).collect();
    let units =
        |record: &&SpaceRecord| template_of(directory, record).map_or(0, |template| template.storage_units.into());
    let storage: u64 = others.iter().map(units).sum();

    check_limit("spaces", limits.max_spaces, others.len() as u64 + stubs as u64 + 1)?;
    check_limit("storage units", limits.storage_units, storage + u64::from(template.storage_units))
}

/// Checks that the owner's compute quota has room for this space beside the others that run.
pub(super) fn check_compute_quota(
    directory: &Directory,
    owner: &User,
    record: &SpaceRecord,
    template: &Template,
) -> Result<(), Refusal> {
    let known = space_index(directory);
    let has_ended = |record: &SpaceRecord| {
        let report = known.report(record).filter(|report| report.is_of(record));
        report.is_some_and(|report| matches!(report.state, State::Stopped | State::Failed | State::Removed))
    };

    let running = others_of(directory, owner, record)
        .filter(|other| other.wanted == Wanted::Running && !has_ended(other))
        .filter_map(|other| template_of(directory, other));
    let compute: u64 = running.map(|template| u64::from(template.compute_units)).sum();
    check_limit("compute units", directory.limits(owner).compute_units, compute + u64::from(template.compute_units))
}

/// The owner's spaces other than `record`, without deleted ones.
fn others_of<'a>(
    directory: &'a Directory,
    owner: &'a User,
    record: &'a SpaceRecord,
) -> impl Iterator<Item = &'a SpaceRecord> {
    space_index(directory)
        .records()
        .values()
        .filter(move |other| other.id != record.id && other.user_id == owner.id && other.wanted != Wanted::Deleted)
}

fn check_limit(kind: &'static str, max: Option<u64>, wanted: u64) -> Result<(), Refusal> {
    match max {
        Some(max) if wanted > max => Err(Refusal::OverLimit { kind, max, wanted }),
        Some(_) | None => Ok(()),
    }
}

//! Which callers may see and change a space.
//!
//! A *resident* space has its record only in its zone. Other zones see its *stub*, a global record with the owner and
//! the zone.

use knot_spaces::choices::Audience;
use knot_spaces::index::Stub;
use knot_spaces::record::SpaceRecord;

use crate::accounts::{Caller, Directory, Permission, Refusal};
use crate::templates::Port;

/// Why a caller may see a space. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    /// The space is shared with the caller.
    Guest,
    Owner,
    /// The caller has Manage Spaces.
    Manager,
}

impl Access {
    /// The caller's level; `None` if the caller may not see the space.
    fn for_caller(by: &Caller, directory: &Directory, record: &SpaceRecord) -> Option<Self> {
        if by.may(Permission::ManageSpaces) {
            return Some(Self::Manager);
        }

        // Even the owner needs Use Spaces.
        if !by.may(Permission::UseSpaces) {
            return None;
        }
        let user = by.user()?;
        if record.user_id == user {
            return Some(Self::Owner);
        }

        // A guest uses the space in the name of its owner.
        let is_guest = record.is_for(user) && directory.acting_user(&record.user_id).is_some();
        is_guest.then_some(Self::Guest)
    }
}

pub(super) fn may_see(by: &Caller, directory: &Directory, record: &SpaceRecord) -> bool {
    Access::for_caller(by, directory, record).is_some()
}

pub(super) fn may_change(by: &Caller, record: &SpaceRecord) -> bool {
    owns_or_manages(by, &record.user_id)
}

/// Where a space that the caller may see is stored.
pub(super) enum Found {
    /// This server has the record, which may be that of a deleted space.
    Here(Box<SpaceRecord>, Access),
    /// The space is resident in another zone.
    Away(Stub),
}

/// Looks a space up. One that the caller may not see is reported as unknown, which hides that it exists.
pub(super) fn find(by: &Caller, directory: &Directory, id: &str) -> Result<Found, Refusal> {
    let known = directory.spaces();
    if let Some(record) = known.records().get(id) {
        let access = Access::for_caller(by, directory, record).ok_or(Refusal::Unknown("space"))?;
        return Ok(Found::Here(Box::new(record.clone()), access));
    }
    let stub = known.stub(id).filter(|stub| may_see_stub(by, stub)).ok_or(Refusal::Unknown("space"))?;
    Ok(Found::Away(stub.clone()))
}

/// Whether the caller owns or manages a space of another zone. A stub lists no guests.
pub(super) fn may_see_stub(by: &Caller, stub: &Stub) -> bool {
    owns_or_manages(by, &stub.user_id)
}

fn owns_or_manages(by: &Caller, owner: &str) -> bool {
    by.may(Permission::ManageSpaces) || (by.may(Permission::UseSpaces) && by.user() == Some(owner))
}

pub(super) fn may_owner_share(directory: &Directory, record: &SpaceRecord) -> bool {
    let owner = directory.acting_user(&record.user_id);
    owner.is_some_and(|owner| directory.permissions(owner).has(Permission::ShareSpaces))
}

/// The template's web ports, each with who may open it. They are all private unless the owner may share them.
pub(super) fn web_ports<'a>(
    directory: &'a Directory,
    record: &'a SpaceRecord,
) -> impl Iterator<Item = (&'a Port, Audience)> {
    let may_share = may_owner_share(directory, record);
    let ports = directory.template_of(record).into_iter().flat_map(|template| &template.ports);
    ports.filter(|named| is_web_port(named)).map(move |named| {
        let audience = if may_share { directory.spaces().audience(record, named.port) } else { Audience::Private };
        (named, audience)
    })
}

pub(super) fn is_web_port(port: &Port) -> bool {
    matches!(port.protocol.as_str(), "http" | "https")
}

//! Which callers may see and change a space.
//!
//! A *resident* space has its record only in its zone. Other zones see its *stub*, a global record with the owner and
//! the zone.

use knot_records::audience::Audience;
use knot_spaces::choices::OwnPort;
use knot_spaces::index::Stub;
use knot_spaces::record::SpaceRecord;

use super::index::{space_index, template_of};
use super::web_ports::WebPort;
use crate::accounts::{Caller, Directory, Permission, Refusal, User};
use crate::templates::{Port, Template, template_index};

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
    let known = space_index(directory);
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

/// Fails unless a space's owner may still use its template. The owner counts and not the caller, because each start
/// passes the template's present secrets to the owner.
pub(super) fn check_owner(directory: &Directory, owner: &User, template: &Template) -> Result<(), Refusal> {
    let is_manager = directory.permissions(owner).has(Permission::ManageSpaces);
    if directory.is_in_groups(owner, &template.groups) || is_manager {
        return Ok(());
    }
    Err(Refusal::OutsideTemplateGroups)
}

/// The web ports of a space without their origins: first the template's, then the owner's own.
///
/// They are all private unless the owner may share them.
pub(super) fn web_ports(directory: &Directory, record: &SpaceRecord) -> Vec<WebPort> {
    let known = space_index(directory);
    let may_share = may_owner_share(directory, record);

    let mut ports = Vec::new();
    let named = template_of(directory, record).into_iter().flat_map(|template| &template.ports);
    for named in named.filter(|named| is_web_port(named)) {
        ports.push(WebPort {
            name: named.name.clone(),
            port: named.port,
            has_tls: named.protocol == "https",
            audience: if may_share { known.audience(record, named.port) } else { Audience::Private },
            is_own: false,
            origin: None,
        });
    }
    if template_index(directory).rules(&record.template_id).without_own_ports {
        return ports;
    }

    for OwnPort { port, has_tls } in known.own_ports(record) {
        // The template may have named the port since the owner opened it.
        if ports.iter().all(|named| named.port != port) {
            let audience = Audience::Private;
            ports.push(WebPort { name: String::new(), port, has_tls, audience, is_own: true, origin: None });
        }
    }
    ports
}

pub(super) fn is_web_port(port: &Port) -> bool {
    matches!(port.protocol.as_str(), "http" | "https")
}

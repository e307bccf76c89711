//! What an owner may choose for a web port.
//!
//! The template's ports can have any audience. An *own port* is a port that the template omits. It stays private, so
//! opening it needs the right to forward that port. That matters with `network: host`, where the container's loopback
//! address is the server's: only the author of a template can show such a port to others.

use knot_records::audience::Audience;
use knot_spaces::choices::{OWN_PORTS_MAX, OwnPort, audience_patch};
use knot_spaces::inside::SshLogin;
use knot_spaces::record::SpaceRecord;
use serde_json::Value;

use super::access::{may_owner_share, web_ports};
use super::index::space_index;
use super::web_ports::WebPort;
use crate::accounts::{Directory, Permission, Refusal};
use crate::templates::template_index;

/// The input of [`Spaces::choose_port`](super::Spaces::choose_port).
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct PortChoice {
    /// The port inside the container.
    pub port: u16,
    /// The users that may open the port.
    pub audience: Audience,
    /// Whether the application at an own port speaks TLS. `None` keeps an earlier choice.
    pub has_tls: Option<bool>,
}

impl PortChoice {
    /// The permission that an owner needs.
    pub(super) fn needs(self) -> Permission {
        if self.audience == Audience::Private { Permission::UseSpaces } else { Permission::ShareSpaces }
    }

    /// Checks the choice. Returns the merge patch for the space's document, and the words for the audit log.
    pub(super) fn plan(self, directory: &Directory, record: &SpaceRecord) -> Result<(Value, String), Refusal> {
        let Self { port, audience, has_tls } = self;
        let ports = web_ports(directory, record);
        let existing = ports.iter().find(|web_port| web_port.port == port);

        let Some(named) = existing.filter(|web_port| !web_port.is_own) else {
            self.check_own_port(directory, record, &ports)?;
            let has_tls = has_tls.unwrap_or(existing.is_some_and(|own| own.has_tls));
            let details = format!("added web port {port} to the space {}", record.name);
            return Ok((OwnPort { port, has_tls }.patch(record), details));
        };

        if has_tls.is_some_and(|has_tls| has_tls != named.has_tls) {
            return Err(Refusal::invalid("https", "the template sets the protocol of this port"));
        }
        if audience != Audience::Private && !may_owner_share(directory, record) {
            return Err(Refusal::invalid("audience", "the owner is blocked, or lacks Share Spaces"));
        }
        let details = format!("set web port {port} of the space {} to {}", record.name, audience.name());
        Ok((audience_patch(audience, record, port), details))
    }

    fn check_own_port(self, directory: &Directory, record: &SpaceRecord, ports: &[WebPort]) -> Result<(), Refusal> {
        if template_index(directory).rules(&record.template_id).without_own_ports {
            return Err(Refusal::invalid("port", "the template does not name it, and has `with_own_ports: false`"));
        }
        if self.port == 0 {
            return Err(Refusal::invalid("port", "it must be between 1 and 65535"));
        }
        if SshLogin::may_use_port(self.port) {
            return Err(Refusal::invalid("port", "knot keeps it for its SSH servers; choose one below 61000"));
        }
        if self.audience != Audience::Private {
            return Err(Refusal::invalid("audience", "a port that the template does not name can only be private"));
        }

        let others = ports.iter().filter(|other| other.is_own && other.port != self.port);
        if others.count() >= OWN_PORTS_MAX {
            return Err(Refusal::TooMany { kind: "own web ports", max: OWN_PORTS_MAX });
        }
        Ok(())
    }
}

/// The merge patch that closes an own port. That also works while the template forbids own ports.
pub(super) fn plan_closing(directory: &Directory, record: &SpaceRecord, port: u16) -> Result<Value, Refusal> {
    if web_ports(directory, record).iter().any(|web_port| web_port.port == port && !web_port.is_own) {
        return Err(Refusal::invalid("port", "the template names it, so you can only make it private"));
    }

    let own = space_index(directory).own_ports(record).into_iter().find(|own| own.port == port);
    own.map(OwnPort::removal).ok_or(Refusal::Unknown("web port"))
}

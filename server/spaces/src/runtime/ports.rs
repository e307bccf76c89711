//! Chooses the server's ports for a container, and reads those that it got.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};

use super::read::{Binding, Phase};
use super::{Runtime, RuntimeError, optional};
use crate::notes::Published;
use crate::templates::{PORTS_MAX, Platform, PortRule, Protocol, range_text};

impl Runtime {
    /// The ports that a container publishes, in order. Empty if the container is gone.
    pub(crate) async fn published(&self, container_id: &str) -> Result<Vec<Published>, RuntimeError> {
        let details = optional(self.details(container_id, "inspect a container").await)?.unwrap_or_default();
        let ports = details.network_settings.and_then(|settings| settings.ports).unwrap_or_default();

        let mut published = BTreeSet::new();
        for (container_port, bindings) in ports {
            let mut bindings = bindings.unwrap_or_default();
            // Docker lists a port on all addresses twice, and may have chosen another number for IPv6.
            if bindings.iter().any(|binding| binding.host_ip == "0.0.0.0") {
                bindings.retain(|binding| binding.host_ip != "::");
            }
            published.extend(bindings.iter().filter_map(|binding| read_binding(&container_port, binding)));
        }
        Ok(published.into_iter().take(2 * PORTS_MAX).collect())
    }

    /// Narrows each range of the server's ports to a free one. Docker does this itself, but Podman rejects ranges.
    pub(super) async fn choose_ports(&self, mut rules: Vec<PortRule>) -> Result<Vec<PortRule>, RuntimeError> {
        let is_range = |rule: &PortRule| rule.host.as_ref().is_some_and(|host| host.start() != host.end());
        if self.platform != Platform::Podman || !rules.iter().any(is_range) {
            return Ok(rules);
        }

        // A container that is about to start does not listen yet.
        let containers = self.containers(None).await?;
        let live = containers.iter().filter(|container| matches!(container.phase(), Phase::Created | Phase::Running));
        let listed = live.flat_map(|container| container.ports.iter().flatten()).map(|port| port.public_port);
        let fixed = rules.iter().filter(|rule| !is_range(rule)).filter_map(|rule| rule.host.clone()).flatten();
        let mut taken: BTreeSet<u16> = listed.chain(fixed).collect();

        for rule in rules.iter_mut().filter(|rule| is_range(rule)) {
            let Some(range) = rule.host.take() else { continue };
            let free = range.clone().find(|port| !taken.contains(port) && !is_in_use(rule, *port));
            let port = free.ok_or_else(|| RuntimeError::NoFreePort { range: range_text(&range) })?;
            taken.insert(port);
            rule.host = Some(port..=port);
        }
        Ok(rules)
    }
}

/// Reads one binding of a container's port such as `80/tcp`. `None` if a port is not a number.
fn read_binding(container_port: &str, binding: &Binding) -> Option<Published> {
    let (number, protocol) = container_port.split_once('/').unwrap_or((container_port, "tcp"));
    let ip = match binding.host_ip.parse::<IpAddr>() {
        Ok(ip) if ip != Ipv4Addr::UNSPECIFIED => ip.to_string(),
        Ok(_) | Err(_) => String::new(),
    };
    Some(Published {
        container_port: number.parse().ok()?,
        protocol: protocol.to_owned(),
        ip,
        port: binding.host_port.parse().ok()?,
    })
}

/// Whether binding the port fails because it is in use. Other errors prove nothing, because the runtime may bind ports
/// that this process cannot.
fn is_in_use(rule: &PortRule, port: u16) -> bool {
    let address = (rule.ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port);
    let bound = match rule.protocol {
        Protocol::Tcp => TcpListener::bind(address).map(drop),
        Protocol::Udp => UdpSocket::bind(address).map(drop),
    };
    bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Recognizes the messages with which Podman and Docker refuse a port that is in use.
pub(super) fn explain(error: RuntimeError) -> RuntimeError {
    if let RuntimeError::Refused { message, .. } = &error
        && ["address already in use", "port is already allocated"].iter().any(|text| message.contains(text))
    {
        return RuntimeError::PortTaken { message: message.clone() };
    }
    error
}

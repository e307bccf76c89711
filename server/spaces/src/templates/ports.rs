//! The entries of a job's `ports`, in the forms of Compose.

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde_json::{Map, Value};

use super::schema::{Key, Kind, any};
use super::values::{PortMapping, Protocol};

/// The number of container ports that one job can publish.
pub(crate) const PORTS_MAX: usize = 256;
const TEXT_BYTES_MAX: usize = 256;

/// The long form. `name`, `mode` and `app_protocol` are accepted and ignored.
pub(super) const LONG_FORM: [Key; 7] = [
    Key { name: "target", kind: Kind::Text(TEXT_BYTES_MAX, any) },
    Key { name: "published", kind: Kind::Text(TEXT_BYTES_MAX, any) },
    Key { name: "host_ip", kind: Kind::Text(TEXT_BYTES_MAX, any) },
    Key { name: "protocol", kind: Kind::Text(TEXT_BYTES_MAX, any) },
    Key { name: "name", kind: Kind::Any },
    Key { name: "mode", kind: Kind::Any },
    Key { name: "app_protocol", kind: Kind::Any },
];

/// A port to publish. It displays in Compose's short form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortRule {
    /// `None` for all addresses of the server.
    pub(crate) ip: Option<IpAddr>,
    /// The ports of the server to choose from; `None` for any.
    pub(crate) host: Option<RangeInclusive<u16>>,
    pub(crate) container: u16,
    pub(crate) protocol: Protocol,
}

impl PortRule {
    /// `None` unless the rule names one port on all addresses.
    pub(crate) fn as_mapping(&self) -> Option<PortMapping> {
        let host = self.host.as_ref()?;
        if self.ip.is_some() || host.start() != host.end() {
            return None;
        }
        Some(PortMapping { host: *host.start(), container: self.container, protocol: self.protocol })
    }
}

impl From<&PortMapping> for PortRule {
    fn from(port: &PortMapping) -> Self {
        Self { ip: None, host: Some(port.host..=port.host), container: port.container, protocol: port.protocol }
    }
}

impl fmt::Display for PortRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip {
            Some(IpAddr::V4(ip)) => write!(f, "{ip}:")?,
            Some(IpAddr::V6(ip)) => write!(f, "[{ip}]:")?,
            None => {}
        }
        match &self.host {
            Some(host) => write!(f, "{}:", range_text(host))?,
            None if self.ip.is_some() => write!(f, ":")?,
            None => {}
        }
        write!(f, "{}{}", self.container, if self.protocol == Protocol::Udp { "/udp" } else { "" })
    }
}

/// Writes a range as `8080` or `8000-8099`.
pub(crate) fn range_text(ports: &RangeInclusive<u16>) -> String {
    if ports.start() == ports.end() { ports.start().to_string() } else { format!("{}-{}", ports.start(), ports.end()) }
}

/// Reads `[[ip:]host:]container[/protocol]`, where ports may be ranges. Returns one rule for each container port.
pub(crate) fn port_rules(text: &str) -> Result<Vec<PortRule>, String> {
    let invalid = || "is not a valid port: write `80`, `8080:80`, `127.0.0.1::80` or `5353:53/udp`".to_owned();
    let (rest, protocol) = match text.split_once('/') {
        None => (text, Protocol::Tcp),
        Some((rest, "tcp")) => (rest, Protocol::Tcp),
        Some((rest, "udp")) => (rest, Protocol::Udp),
        Some(_) => return Err(invalid()),
    };

    // An IPv6 address has colons too, so the parts are taken from the right.
    let mut parts = rest.rsplitn(3, ':');
    let container = parts.next().and_then(range).ok_or_else(invalid)?;
    let host = match parts.next() {
        None | Some("" | "0") => None,
        Some(host) => Some(range(host).ok_or_else(invalid)?),
    };
    let ip = match parts.next() {
        None | Some("") => None,
        Some(ip) => Some(address(ip).ok_or_else(invalid)?),
    };
    if container.len() > PORTS_MAX {
        return Err(format!("must have at most {PORTS_MAX} ports, not {}: narrow the range", container.len()));
    }

    let rule = |host, container| PortRule { ip, host, container, protocol };
    match host {
        // Ranges of the same length are paired port by port.
        Some(host) if host.len() == container.len() => {
            Ok(host.zip(container).map(|(host, container)| rule(Some(host..=host), container)).collect())
        }
        Some(_) if container.len() > 1 => {
            Err("has ranges of different lengths: write them as `9090-9091:8080-8081`".to_owned())
        }
        // The server's port is chosen at the start: from the range, or freely.
        host => Ok(container.map(|container| rule(host.clone(), container)).collect()),
    }
}

/// Writes an entry of the [`LONG_FORM`] in the short form.
pub(super) fn shorten(fields: &Map<String, Value>) -> String {
    let field = |name: &str| fields.get(name).and_then(Value::as_str);
    let [ip, host, container] = ["host_ip", "published", "target"].map(|name| field(name).unwrap_or_default());
    format!("{ip}:{host}:{container}/{}", field("protocol").unwrap_or("tcp"))
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u16 = first.parse().ok()?;
    let last: u16 = last.parse().ok()?;
    (0 < first && first <= last).then_some(first..=last)
}

fn address(text: &str) -> Option<IpAddr> {
    text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_short_forms_of_compose_are_read() {
        for (text, rules) in [
            ("80", "80"),
            ("0:80", "80"),
            ("3000-3002", "3000 3001 3002"),
            ("8080:80/tcp", "8080:80"),
            ("5353:53/udp", "5353:53/udp"),
            ("9090-9091:8080-8081", "9090:8080 9091:8081"),
            ("8000-9000:80", "8000-9000:80"),
            ("127.0.0.1:8081:80", "127.0.0.1:8081:80"),
            ("127.0.0.1::80", "127.0.0.1::80"),
            ("::1:6000:6000", "[::1]:6000:6000"),
            ("[::1]::6001", "[::1]::6001"),
        ] {
            let read: Vec<String> = port_rules(text).unwrap().iter().map(ToString::to_string).collect();
            assert_eq!(read.join(" "), rules, "{text}");
        }
    }

    #[test]
    fn other_forms_are_rejected() {
        for text in
            ["", "0", "80:", "80:65536", "80/sctp", "127.0.0.1:80", "localhost:80:80", "9-8", "1-2:1-3", "1-257"]
        {
            assert!(port_rules(text).is_err(), "{text}");
        }
    }
}

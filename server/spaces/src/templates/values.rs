//! Parsers for the values of a job.
//!
//! Each is named for the value that it reads. An error has the form `message: hint`, and follows the name of the key.

use std::net::IpAddr;

/// Linux's limit.
const HOST_NAME_BYTES_MAX: usize = 64;
const HOST_LABEL_BYTES_MAX: usize = 63;
/// Docker's minimum.
const MEMORY_BYTES_MIN: i64 = 6 << 20;
const MOUNT_OPTIONS: [&str; 12] =
    ["ro", "rw", "z", "Z", "U", "nocopy", "private", "rprivate", "shared", "rshared", "slave", "rslave"];

pub(super) fn container_name(text: &str) -> Result<(), String> {
    let is_name = text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_name { Ok(()) } else { Err("is not a valid name: use letters, digits, '.', '_' and '-'".to_owned()) }
}

pub(super) fn is_volume_name(text: &str) -> bool {
    text.len() >= 2 && container_name(text).is_ok()
}

pub(super) fn hostname(text: &str) -> Result<(), String> {
    if text.len() > HOST_NAME_BYTES_MAX {
        return Err(format!(
            "must have at most {HOST_NAME_BYTES_MAX} bytes as a host name, not {}: shorten it",
            text.len()
        ));
    }
    match text.split('.').find(|label| label.len() > HOST_LABEL_BYTES_MAX) {
        Some(label) => Err(format!(
            "must have at most {HOST_LABEL_BYTES_MAX} bytes between two dots, not {}: shorten that part",
            label.len()
        )),
        None => Ok(()),
    }
}

pub(super) fn image(text: &str) -> Result<(), String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte));
    // The name becomes part of a request path.
    if is_plain && !text.contains("..") && text.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        Ok(())
    } else {
        Err("is not a valid image: write `name:tag` or `registry.example/name:tag`".to_owned())
    }
}

pub(super) fn environment(text: &str) -> Result<(), String> {
    match text.split_once('=') {
        Some((name, _)) if !name.is_empty() && !name.contains(char::is_whitespace) => Ok(()),
        _ => Err("is not a valid variable: write `NAME=value`".to_owned()),
    }
}

pub(super) fn capability(text: &str) -> Result<(), String> {
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_') {
        Ok(())
    } else {
        Err("is not a valid capability: write it in capitals, as `CAP_NET_ADMIN`".to_owned())
    }
}

pub(super) fn user(text: &str) -> Result<(), String> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@$".contains(&byte))
    };
    if text.splitn(2, ':').all(is_name) {
        Ok(())
    } else {
        Err("is not a valid user: write a name or id, as `dev` or `1000:1000`".to_owned())
    }
}

pub(super) fn working_dir(text: &str) -> Result<(), String> {
    if text.starts_with('/') { Ok(()) } else { Err("is not an absolute path: write it as `/home/dev`".to_owned()) }
}

pub(super) fn signal(text: &str) -> Result<(), String> {
    let is_part = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'+';
    if text.strip_prefix("SIG").is_some_and(|name| !name.is_empty() && name.bytes().all(is_part)) {
        Ok(())
    } else {
        Err("is not a valid signal: write it as `SIGHUP`".to_owned())
    }
}

pub(super) fn address(text: &str) -> Result<(), String> {
    text.parse::<IpAddr>().map(drop).map_err(|_| "is not a valid address: write it as `10.0.0.53`".to_owned())
}

pub(super) fn extra_host(text: &str) -> Result<(), String> {
    match text.split_once(':') {
        Some((name, to)) if !name.is_empty() && (to == "host-gateway" || to.parse::<IpAddr>().is_ok()) => Ok(()),
        _ => Err("is not a valid host: write `name:10.0.0.5`".to_owned()),
    }
}

/// A port that the runtime publishes, written `host:container[/udp]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortMapping {
    /// The port on the server; not 0.
    pub host: u16,
    /// The port inside the container; not 0.
    pub container: u16,
    /// TCP unless the text ends with `/udp`.
    pub protocol: Protocol,
}

/// The transport of a published port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The default, or the suffix `/tcp`.
    Tcp,
    /// The suffix `/udp`.
    Udp,
}

/// A mount, written `source:target[:options]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bind {
    /// A volume name or host path.
    pub source: String,
    /// An absolute path inside the container.
    pub target: String,
    /// Mount options such as `ro`, separated by commas.
    pub options: Option<String>,
}

impl Bind {
    /// The mount in the form that [`bind`] reads.
    pub(crate) fn to_text(&self) -> String {
        match &self.options {
            Some(options) => format!("{}:{}:{options}", self.source, self.target),
            None => format!("{}:{}", self.source, self.target),
        }
    }
}

/// Reads `name:/path`, `/path:/path` or either with `:ro`.
pub(crate) fn bind(text: &str) -> Result<Bind, String> {
    let invalid = || {
        "is not a valid volume: write `name:/path` or `/path/on/the/server:/path`, with `:ro` to only read".to_owned()
    };

    let mut parts = text.split(':');
    let source = parts.next().unwrap_or_default();
    let target = parts.next().ok_or_else(invalid)?;
    let options = parts.next();

    let is_source = (source.starts_with('/') || is_volume_name(source)) && !has_parent_step(source);
    let is_target = target.starts_with('/') && !has_parent_step(target);
    let are_options = options.is_none_or(|options| options.split(',').all(|option| MOUNT_OPTIONS.contains(&option)));
    if parts.next().is_some() || !is_source || !is_target || !are_options {
        return Err(invalid());
    }
    Ok(Bind { source: source.to_owned(), target: target.to_owned(), options: options.map(str::to_owned) })
}

fn has_parent_step(path: &str) -> bool {
    path.split('/').any(|part| part == "..")
}

/// A device that the container may use, written `host:container`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// Its absolute path on the server.
    pub host: String,
    /// Its absolute path inside the container.
    pub container: String,
}

/// Reads `/dev/a:/dev/b`.
pub(crate) fn device(text: &str) -> Result<Device, String> {
    match text.split_once(':') {
        Some((host, container)) if host.starts_with('/') && container.starts_with('/') && !container.contains(':') => {
            Ok(Device { host: host.to_owned(), container: container.to_owned() })
        }
        _ => Err("is not a valid device: write `/dev/name:/dev/name`".to_owned()),
    }
}

/// Reads `512M`, `2G` or a number of bytes.
pub(crate) fn memory(text: &str) -> Result<i64, String> {
    let units = [("k", 10), ("K", 10), ("m", 20), ("M", 20), ("g", 30), ("G", 30)];
    let unit = units.iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, *shift)));
    let (digits, shift) = unit.unwrap_or((text, 0));

    match digits.parse::<i64>().ok().and_then(|number| number.checked_mul(1 << shift)) {
        Some(bytes) if bytes >= MEMORY_BYTES_MIN => Ok(bytes),
        Some(_) | None => Err("is not a valid amount of memory: write it as `512M` or `2G`, 6M or more".to_owned()),
    }
}

/// Reads `1.5` as billionths of a core.
pub(crate) fn cpus(text: &str) -> Result<i64, String> {
    let invalid = || "is not a valid number of cores: write it as `2` or `0.5`".to_owned();
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if fraction.len() > 9 || !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return Err(invalid());
    }

    let whole: i64 = if whole.is_empty() { 0 } else { whole.parse().map_err(|_| invalid())? };
    let billionths: i64 = format!("{fraction:0<9}").parse().map_err(|_| invalid())?;
    let nano = whole.checked_mul(1_000_000_000).and_then(|whole| whole.checked_add(billionths)).ok_or_else(invalid)?;
    if nano > 0 { Ok(nano) } else { Err(invalid()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_names_or_paths_and_never_climb() {
        for (text, is_read) in [
            ("home:/home", true),
            ("/srv/data:/data:ro", true),
            ("home:/home:rw,Z", true),
            ("home", false),
            ("home:data", false),
            ("./data:/data", false),
            ("~/data:/data", false),
            ("/srv/../etc:/data", false),
            ("home:/home:exec", false),
            ("home:/home:ro:more", false),
            (":/data", false),
            ("h:/data", false),
        ] {
            assert_eq!(bind(text).is_ok(), is_read, "{text}");
        }
        assert_eq!(bind("home:/home:ro").unwrap().options.as_deref(), Some("ro"));
    }

    #[test]
    fn amounts_are_read_exactly() {
        for (text, bytes) in [
            ("512M", Some(512 << 20)),
            ("2g", Some(2 << 30)),
            ("8388608", Some(8 << 20)),
            ("5M", None),
            ("1T", None),
            ("-1G", None),
            ("9223372036854775807G", None),
            ("", None),
        ] {
            assert_eq!(memory(text).ok(), bytes, "{text}");
        }
        for (text, nano) in [
            ("2", Some(2_000_000_000)),
            ("0.5", Some(500_000_000)),
            (".25", Some(250_000_000)),
            ("1.000000001", Some(1_000_000_001)),
            ("0", None),
            ("1.0000000001", None),
            ("-1", None),
            ("9999999999999", None),
            ("two", None),
        ] {
            assert_eq!(cpus(text).ok(), nano, "{text}");
        }
    }

    #[test]
    fn malformed_values_are_rejected() {
        for (rule, good, bad) in [
            (image as fn(&str) -> Result<(), String>, "r.example:5000/a/b:1@sha256:0a", "-a"),
            (image, "php", "php/../containers"),
            (environment, "A=", "=a"),
            (capability, "CAP_NET_ADMIN", "net_admin"),
            (address, "fd00::1", "dns.example"),
            (user, "1000:dev", "a:b:c"),
            (working_dir, "/home", "home"),
            (signal, "SIGRTMIN+3", "hup"),
            (extra_host, "db:10.0.0.5", "db"),
            (container_name, "ann-web.1", "ann web"),
            (hostname, "web_1.dev.example.com", &"a".repeat(64)),
            (hostname, &format!("{}.", "a".repeat(63)), &format!("{}.a", "a".repeat(63))),
        ] {
            assert_eq!(rule(good), Ok(()));
            assert!(rule(bad).is_err(), "{bad}");
        }
        assert!(device("/dev/a:/dev/b").is_ok() && device("/dev/a").is_err());
    }
}

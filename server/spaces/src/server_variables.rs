//! The configurable `.server.*` template variables.

use std::path::Path;

const REGISTRY: &str = "docker.io";
const VALUE_BYTES_MAX: usize = 255;

/// The values of this server's configuration that templates can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerVariables {
    /// `.server.timezone`: an IANA name such as `Europe/Berlin`.
    pub timezone: String,
    /// Such as `.spaces.example.com`; may be empty.
    pub wildcard_domain: String,
    /// A prefix for image names, without a trailing slash; `docker.io` by default.
    pub base_image_registry: String,
}

impl Default for ServerVariables {
    fn default() -> Self {
        Self { timezone: machine_timezone(), wildcard_domain: String::new(), base_image_registry: REGISTRY.to_owned() }
    }
}

/// Reads `*.spaces.example.com` or `spaces.example.com` as `.spaces.example.com`.
///
/// # Errors
/// With what to write instead.
pub fn wildcard_domain(text: &str) -> Result<String, String> {
    let domain = text.trim_start_matches('*').trim_start_matches('.');
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let (name, port) = domain.split_once(':').unwrap_or((domain, "443"));
    if domain.len() <= VALUE_BYTES_MAX && name.split('.').all(is_label) && port.parse::<u16>().is_ok() {
        Ok(format!(".{domain}"))
    } else {
        Err(format!("`{text}` is not a domain such as *.spaces.example.com"))
    }
}

/// Validates a registry prefix and strips trailing slashes.
pub fn base_image_registry(text: &str) -> Result<String, String> {
    let registry = text.trim_end_matches('/');
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:/".contains(&byte);
    if registry.starts_with(|first: char| first.is_ascii_alphanumeric())
        && registry.len() <= VALUE_BYTES_MAX
        && registry.bytes().all(is_part)
        && !registry.contains("//")
    {
        Ok(registry.to_owned())
    } else {
        Err(format!("`{text}` is not a registry such as registry.example:5000/base; leave out https://"))
    }
}

fn machine_timezone() -> String {
    let variable = std::env::var("TZ").ok();
    let file = std::fs::read_to_string("/etc/timezone").ok();
    let link = std::fs::canonicalize("/etc/localtime").ok();
    timezone_of(variable.as_deref(), link.as_deref(), file.as_deref())
}

/// Follows libc's lookup order. Skips rule strings such as `CET-1CEST`.
fn timezone_of(variable: Option<&str>, link: Option<&Path>, file: Option<&str>) -> String {
    let is_name = |name: &&str| {
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b"/_+-".contains(&byte);
        (name.contains('/') || *name == "UTC") && !name.starts_with('/') && name.bytes().all(is_part)
    };
    let variable = variable.map(|text| text.trim_start_matches(':'));
    let linked = link.and_then(Path::to_str).and_then(|path| path.split_once("/zoneinfo/")).map(|(_, name)| name);
    let candidates = [variable, linked, file.map(str::trim)];
    candidates.into_iter().flatten().find(is_name).unwrap_or("UTC").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machines_time_zone_has_its_iana_name() {
        let link = Path::new("/usr/share/zoneinfo/Europe/Berlin");
        assert_eq!(timezone_of(None, Some(link), Some("Etc/UTC\n")), "Europe/Berlin");
        assert_eq!(timezone_of(Some(":Asia/Tokyo"), Some(link), None), "Asia/Tokyo");
        assert_eq!(timezone_of(Some("CET-1CEST"), None, Some("America/New_York\n")), "America/New_York");
        assert_eq!(timezone_of(Some(""), Some(Path::new("/etc/localtime")), None), "UTC");
        assert!(!ServerVariables::default().timezone.is_empty());
    }

    #[test]
    fn domains_and_registries_are_read_as_people_write_them() {
        for text in ["*.spaces.example.com", ".spaces.example.com", "spaces.example.com"] {
            assert_eq!(wildcard_domain(text).unwrap(), ".spaces.example.com");
        }
        assert_eq!(wildcard_domain("*.example.com:3000").unwrap(), ".example.com:3000");
        assert!(wildcard_domain("*.exa mple.com").is_err() && wildcard_domain("*").is_err());
        assert_eq!(base_image_registry("r.example:5000/base/").unwrap(), "r.example:5000/base");
        assert!(base_image_registry("https://r.example").is_err() && base_image_registry("").is_err());
    }
}

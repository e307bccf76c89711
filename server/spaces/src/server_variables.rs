//! The configurable `.server.*` template variables.

use crate::time_zone;

const REGISTRY: &str = "docker.io";
const VALUE_BYTES_MAX: usize = 255;

/// The values of this server's configuration that templates can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerVariables {
    /// `.server.timezone`: an IANA name such as `Europe/Berlin`, or a POSIX rule if the machine names no zone.
    pub timezone: String,
    /// Such as `.spaces.example.com`; may be empty.
    pub wildcard_domain: String,
    /// A prefix for image names, without a trailing slash; `docker.io` by default.
    pub base_image_registry: String,
}

impl Default for ServerVariables {
    fn default() -> Self {
        let timezone = time_zone::of_machine().unwrap_or_else(|_| "UTC".to_owned());
        Self { timezone, wildcard_domain: String::new(), base_image_registry: REGISTRY.to_owned() }
    }
}

/// Reads `*.spaces.example.com` or `spaces.example.com` as `.spaces.example.com`.
///
/// # Errors
/// Fails if the text is not a domain. The message gives an example.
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

#[cfg(test)]
mod tests {
    use super::*;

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

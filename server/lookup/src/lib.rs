//! Resolves host names with the system's resolver, and completes the search where musl ends it early.
//!
//! This crate is internal to knot, and promises no stable API.
//!
//! With `search corp.example` in /etc/resolv.conf, glibc tries both `knot1.au` and `knot1.au.corp.example`. musl, the C
//! library of our static programs, differs in two ways:
//!
//! - It never searches for a name that has at least `ndots` dots.
//! - It gives up at a search domain that answers without an error, but has no address. In Kubernetes, one such domain
//!   hides nearly every public name.
//!
//! A configuration must not stop working when its server is replaced by a static build.

use std::io;
use std::net::SocketAddr;

use resolv_conf::Config;

/// Kubernetes gives a pod at most this many.
const SEARCH_DOMAINS_MAX: usize = 32;

/// Resolves `HOST:PORT`. An IPv6 address stands in brackets.
pub async fn address(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    match address.rsplit_once(':').map(|(name, port)| (name, port.parse())) {
        Some((name, Ok(port))) => host(name, port).await,
        Some((_, Err(_))) | None => Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid socket address")),
    }
}

/// Resolves a host name or an IP address. The caller sets the timeout.
pub async fn host(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let error = match ask_system(name, port).await {
        Ok(found) => return Ok(found),
        Err(error) => error,
    };

    if cfg!(target_env = "musl") {
        let mut candidates = search_order(name, &config());
        // musl has tried the name itself, if that comes first.
        if candidates[0].strip_suffix('.') == Some(name.trim_end_matches('.')) {
            candidates.remove(0);
        }

        for candidate in candidates {
            if let Ok(found) = ask_system(&candidate, port).await {
                return Ok(found);
            }
        }
    }
    Err(error)
}

/// Reads /etc/resolv.conf, and skips the lines that it cannot parse.
#[must_use]
pub fn config() -> Config {
    Config::parse_with_errors(&std::fs::read("/etc/resolv.conf").unwrap_or_default()).0
}

/// The absolute names that glibc tries for `name`, in order. There is at least one, and each ends with a dot.
#[must_use]
pub fn search_order(name: &str, config: &Config) -> Vec<String> {
    if name.ends_with('.') {
        return vec![name.to_owned()];
    }

    let domains = config.get_last_search_or_domain().map(|domain| domain.trim_matches('.'));
    let domains = domains.filter(|domain| !domain.is_empty()).take(SEARCH_DOMAINS_MAX);
    let mut names: Vec<String> = domains.map(|domain| format!("{name}.{domain}.")).collect();

    let is_qualified = name.matches('.').count() >= config.ndots as usize;
    names.insert(if is_qualified { 0 } else { names.len() }, format!("{name}."));
    names
}

async fn ask_system(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok(tokio::net::lookup_host((name, port)).await?.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_covers_the_names_that_glibc_tries() {
        for (name, file, expected) in [
            ("k.au", "search corp.test b.test.", &["k.au.", "k.au.corp.test.", "k.au.b.test."][..]),
            ("s3.example.com", "search svc.test\noptions ndots:5", &["s3.example.com.svc.test.", "s3.example.com."]),
            ("k", "search 1 2 3 4 5 6 7", &["k.1.", "k.2.", "k.3.", "k.4.", "k.5.", "k.6.", "k.7.", "k."]),
            ("k.au.", "search corp.test", &["k.au."]),
            ("k", "search .", &["k."]),
            ("k", "", &["k."]),
        ] {
            assert_eq!(search_order(name, &Config::parse(file).unwrap()), expected, "{name} with {file}");
        }
    }
}

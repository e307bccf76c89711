//! Parses an entry of `cors_origins`.

/// Normalizes an origin to what browsers send: lower case, without a slash and without the scheme's usual port.
pub(super) fn origin(text: &str) -> Result<String, String> {
    if text == "*" {
        return Ok(text.to_owned());
    }

    let lower = text.strip_suffix('/').unwrap_or(text).to_ascii_lowercase();
    let problem = match lower.split_once("://") {
        Some((_, host)) if host.contains('*') => "has a wildcard: list each origin, or write `*` for all",
        Some((_, host)) if host.contains(['/', '?', '#']) => "has a path, which an origin lacks",
        Some((_, host)) if !host.is_ascii() => "has an international name: write its `xn--` form",
        Some((scheme, host)) if is_plain(scheme, "+.-") && is_plain(host, "._-:[]") => {
            return Ok(without_usual_port(&lower, scheme).to_owned());
        }
        _ => "is not an origin such as `https://app.example.com` or `http://localhost:5173`",
    };
    Err(format!("`{text}` {problem}"))
}

/// Whether `part` is not empty, and has only ASCII letters, digits and characters of `punctuation`.
fn is_plain(part: &str, punctuation: &str) -> bool {
    !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn without_usual_port<'a>(origin: &'a str, scheme: &str) -> &'a str {
    match scheme {
        "http" => origin.strip_suffix(":80").unwrap_or(origin),
        "https" => origin.strip_suffix(":443").unwrap_or(origin),
        _ => origin,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_becomes_what_a_browser_sends() {
        for (written, sent) in [
            ("HTTPS://App.Example.com:443/", "https://app.example.com"),
            ("http://localhost:443", "http://localhost:443"),
            ("http://[::1]:8080", "http://[::1]:8080"),
            ("tauri://localhost", "tauri://localhost"),
            ("*", "*"),
        ] {
            assert_eq!(origin(written).as_deref(), Ok(sent));
        }
        for wrong in ["", "null", "localhost:5173", "https://", "https://*.example.com", "https://a/app", "http://a b"]
        {
            assert!(origin(wrong).is_err(), "{wrong}");
        }
    }
}

//! Where the callback may send the code of a login. The receiver can log in as the user, so nothing else is allowed.

use crate::accounts::refusal::Refusal;

/// The client that finishes a login.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Destination {
    /// The callback finishes the login itself, and then shows this path.
    Page(String),
    /// One of the configured URLs.
    Application(String),
    /// A port on the user's machine, as in RFC 8252. Any program can listen there, so the user must agree.
    Command(String),
}

impl Destination {
    /// The longest path of a page. The path travels in the state, whose length providers limit.
    pub const BYTES_MAX: usize = 512;

    pub(super) fn parse(text: &str, applications: &[String]) -> Result<Self, Refusal> {
        if applications.iter().any(|listed| listed == text) {
            Ok(Self::Application(text.to_owned()))
        } else if is_loopback_url(text) {
            Ok(Self::Command(text.to_owned()))
        } else if text.starts_with('/') && text.len() <= Self::BYTES_MAX {
            Ok(Self::Page(text.to_owned()))
        } else {
            Err(Refusal::invalid("return_to", "`applications` in [server.oidc] must list exactly this URL"))
        }
    }
}

/// Whether the text is exactly `http://127.0.0.1:PORT/`, with no sign or leading zero in the port.
fn is_loopback_url(text: &str) -> bool {
    let port = text.strip_prefix("http://127.0.0.1:").and_then(|rest| rest.strip_suffix('/'));
    port.is_some_and(|port| port.parse::<u16>().is_ok_and(|number| number.to_string() == port))
}

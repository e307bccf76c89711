//! Passwords, tokens and session secrets.

use std::fmt;

use data_encoding::{BASE64URL, HEXLOWER};
use serde::Deserialize;

/// Begins every new API token, so that a server can recognize one whose record it lacks.
const TOKEN_PREFIX: &str = "knot_tk_";

/// A secret string that is never logged.
#[derive(Clone, Default, PartialEq, Eq, Deserialize, schemars::JsonSchema)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Wraps a password or token, without validating it.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Encodes random bytes as padded base64url.
    #[must_use]
    pub fn fresh(bytes: [u8; 32]) -> Self {
        Self(BASE64URL.encode(&bytes))
    }

    /// An API token. Its prefix takes the place of 6 of the random bytes, so it has the form of any other secret.
    pub(crate) fn fresh_token(bytes: [u8; 32]) -> Self {
        let mut text = BASE64URL.encode(&bytes);
        text.replace_range(..TOKEN_PREFIX.len(), TOKEN_PREFIX);
        Self(text)
    }

    pub(crate) fn has_token_prefix(&self) -> bool {
        self.0.starts_with(TOKEN_PREFIX)
    }

    /// The clear text. Do not log it.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// The storage key: a 128-bit hash in hexadecimal. Suitable for random secrets only.
    #[must_use]
    pub fn digest(&self) -> String {
        let hash = blake3::derive_key("knot 2026 stored secret", self.0.as_bytes());
        HEXLOWER.encode(&hash[..16])
    }

    /// Whether the text has no characters.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted_and_digests_differ() {
        let secret = Secret::fresh([7; 32]);
        assert_eq!(format!("{secret:?}"), "Secret");
        assert_eq!(secret.reveal().len(), 44);
        assert_eq!(secret.digest().len(), 32);
        assert_ne!(secret.digest(), Secret::fresh([8; 32]).digest());
    }
}

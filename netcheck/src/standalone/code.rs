//! The one-time code. Its 80 bits resist guessing from recorded traffic.

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE32_NOPAD;

use crate::wire::{Key, random};

/// The secret of one check. People see it as four groups of four Base32 characters.
#[derive(Clone)]
pub(super) struct Code([u8; 10]);

#[derive(Debug, thiserror::Error)]
#[error("expected the 16 letters and digits that `netcheck listen` prints")]
pub(super) struct CodeError;

impl Code {
    pub(super) fn generate() -> Self {
        Self(random())
    }

    pub(super) fn key(&self) -> Key {
        Key::derive(&self.0)
    }
}

impl FromStr for Code {
    type Err = CodeError;

    fn from_str(text: &str) -> Result<Self, CodeError> {
        let symbols = text.trim().replace('-', "").to_ascii_uppercase();
        let bytes = BASE32_NOPAD.decode(symbols.as_bytes()).map_err(|_| CodeError)?;
        bytes.try_into().map(Self).map_err(|_| CodeError)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = BASE32_NOPAD.encode(&self.0).to_ascii_lowercase();
        write!(f, "{}-{}-{}-{}", &text[..4], &text[4..8], &text[8..12], &text[12..])
    }
}

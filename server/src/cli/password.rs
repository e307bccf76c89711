//! Password input.

use std::io::{self, BufRead, IsTerminal, Read};

use clap::Args;
use knot_api::SecretText;
use knot_node::text;

use super::client::ClientError;
use super::error::CliError;

/// Password source. Never an argument, which other local users could read.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct PasswordArgs {
    /// Read the password from the first line of standard input
    #[arg(long)]
    password_stdin: bool,
}

impl PasswordArgs {
    pub(super) fn ask(self, prompt: &str) -> Result<SecretText, CliError> {
        if self.password_stdin || !io::stdin().is_terminal() { from_stdin() } else { from_terminal(prompt) }
    }

    /// Asks for a new password. On a terminal, the user types it twice.
    pub(super) fn ask_new(self, prompt: &str) -> Result<SecretText, CliError> {
        let password = self.ask(prompt)?;
        if !self.password_stdin && io::stdin().is_terminal() && from_terminal("Confirm password: ")? != password {
            return Err(CliError::Usage("passwords do not match; nothing was changed".to_owned()));
        }
        Ok(password)
    }
}

/// Asks on the terminal, or else reads the next line of standard input.
pub(super) fn ask_current() -> Result<SecretText, CliError> {
    if io::stdin().is_terminal() {
        return from_terminal("Your current password: ");
    }
    from_stdin().map_err(|_| {
        CliError::Usage(
            "this change of your own account needs your current password on the next line of standard input".to_owned(),
        )
    })
}

/// Like [`ask_current`], for the code of a second factor.
pub(super) fn ask_code(prompt: &str) -> Result<SecretText, CliError> {
    if io::stdin().is_terminal() {
        eprint!("{prompt}: ");
    }
    from_stdin().map_err(|_| ClientError::NeedsCode.into())
}

fn from_terminal(prompt: &str) -> Result<SecretText, CliError> {
    let password = rpassword::prompt_password(prompt)
        .map_err(|source| CliError::Io { what: "cannot read the password".to_owned(), source })?;
    if password.is_empty() {
        Err(CliError::Usage("no password was given; nothing was changed".to_owned()))
    } else {
        Ok(SecretText::new(password))
    }
}

const LINE_BYTES_MAX: u64 = 64 << 10;

fn from_stdin() -> Result<SecretText, CliError> {
    let mut line = Vec::new();
    let read = io::stdin().lock().take(LINE_BYTES_MAX).read_until(b'\n', &mut line);
    read.map_err(|source| CliError::Io { what: "cannot read the password".to_owned(), source })?;
    password_of(line)
}

/// Decodes a line that was read up to its first newline byte.
fn password_of(mut line: Vec<u8>) -> Result<SecretText, CliError> {
    let is_utf16_le = matches!(line[..], [0xFF, 0xFE, ..] | [1..=0xFF, 0, ..]);
    if is_utf16_le && !line.len().is_multiple_of(2) {
        // A UTF-16LE newline has a second byte.
        line.push(0);
    }

    let text = text::decode(&line)
        .map_err(|error| CliError::Usage(format!("cannot read the password on standard input: {error}")))?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(CliError::Usage("no password on standard input".to_owned()));
    }
    Ok(SecretText::new(password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_read_from_text_as_programs_write_it() {
        let password = "correct hors\u{e9}";
        let little: Vec<u8> = format!("\u{feff}{password}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let lines: [Vec<u8>; 4] = [
            format!("{password}\n").into(),
            format!("\u{feff}{password}\r\n").into(),
            password.into(),
            // A line reader stops before the last byte.
            little[..little.len() - 1].to_vec(),
        ];
        for line in lines {
            assert_eq!(password_of(line).unwrap().reveal(), password);
        }
        assert!(password_of(b"\r\n".to_vec()).is_err());
        assert!(password_of(b"hors\xE9\n".to_vec()).is_err());
    }
}

//! Reads the text that an argument gives or names.

use std::fs::File;
use std::io::{self, Read};

use knot_formats::size::BODY_BYTES_MAX;
use knot_node::text;

/// Reads `@file`, stdin or literal text. Checks the size here, since a server's refusal can be lost when it closes the
/// connection mid-upload.
pub(super) fn body_of(argument: Option<&str>) -> io::Result<String> {
    let body = match argument {
        None | Some("-") => read_limited(io::stdin().lock())?,
        Some(text) => match text.strip_prefix('@') {
            Some(path) => read_limited(File::open(path)?)?,
            None => text.as_bytes().to_vec(),
        },
    };
    if body.len() > BODY_BYTES_MAX {
        let why = format!("longer than {BODY_BYTES_MAX} bytes; split the document into several");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }

    let text = text::decode(&body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(text.into_owned())
}

/// Reads at most one byte beyond the limit, which shows the caller that the input is too long.
fn read_limited(from: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(BODY_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

//! Recognizes the header of the PROXY protocol, which some load balancers put before each connection.

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// Version 1 is one line of text that begins with this.
const TEXT: &[u8] = b"PROXY ";
const TEXT_BYTES_MAX: u64 = 107;
/// Version 2 is binary, and begins with this signature.
const BINARY: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// Whether a stream that begins with `first` has the header, in version 1 or 2.
#[doc(hidden)]
#[must_use]
pub fn is_proxy_header(first: &[u8]) -> bool {
    first.starts_with(TEXT) || first.starts_with(BINARY)
}

/// Reads past the header, and returns whether there was one. A sender must write it in one piece.
pub(crate) async fn skip(stream: &mut (impl AsyncBufRead + Unpin)) -> std::io::Result<bool> {
    let first = stream.fill_buf().await?;
    let has_header = is_proxy_header(first);

    if first.starts_with(TEXT) {
        stream.take(TEXT_BYTES_MAX).read_until(b'\n', &mut Vec::new()).await?;
    } else if has_header {
        // Two bytes for the command and the address family follow the signature, and then the length of the rest.
        stream.read_exact(&mut [0; BINARY.len() + 2]).await?;
        let length = stream.read_u16().await?;
        tokio::io::copy_buf(&mut stream.take(length.into()), &mut tokio::io::sink()).await?;
    }
    Ok(has_header)
}

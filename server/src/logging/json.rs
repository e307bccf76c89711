//! Keeps users' text from disguising a line of the JSON log.

use std::io::{self, Write};

use knot_netcheck::printable::printable_lines;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// Escapes the hidden characters that JSON allows in a string. Each write must consist of whole lines.
pub(super) struct PrintableJson<W>(pub(super) W);

impl<W: Write> Write for PrintableJson<W> {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.0.write_all(printable_lines(&String::from_utf8_lossy(lines)).as_bytes())?;
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl<'writer, M: MakeWriter<'writer>> MakeWriter<'writer> for PrintableJson<M> {
    type Writer = PrintableJson<M::Writer>;

    fn make_writer(&'writer self) -> Self::Writer {
        PrintableJson(self.0.make_writer())
    }

    fn make_writer_for(&'writer self, event: &Metadata<'_>) -> Self::Writer {
        PrintableJson(self.0.make_writer_for(event))
    }
}

//! Keeps users' text from forging a line of the text log, or from disguising one.

use std::fmt;

use knot_netcheck::printable::printable;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// Formats a message and its fields as usual, and then escapes line breaks and hidden characters.
pub(super) struct PrintableFields;

impl<'writer> FormatFields<'writer> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_message_and_its_fields_stay_on_one_visible_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().fmt_fields(PrintableFields).with_writer(Arc::new(file.reopen().unwrap()));
        let name = "a\u{202e}\nb";
        tracing::subscriber::with_default(log.finish(), || tracing::warn!(%name, "refused {name}"));

        let text = std::fs::read_to_string(file.path()).unwrap();
        assert!(text.ends_with("refused a\\u202e\\nb name=a\\u202e\\nb\n"), "{text:?}");
    }
}

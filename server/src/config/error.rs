//! Configuration errors.

use std::io;
use std::path::PathBuf;

use knot_domain::excerpt::Excerpt;

/// Why the configuration could not be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A file could not be opened or read.
    #[error("cannot read {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file exceeds the size limit.
    #[error("{} is larger than {bytes_max} bytes", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The limit.
        bytes_max: u64,
    },
    /// The file is neither UTF-8 nor UTF-16.
    #[error("{}: {message}", path.display())]
    Encoding {
        /// The file.
        path: PathBuf,
        /// Names the first invalid byte and its line.
        message: String,
    },
    /// The file has a syntax error or an invalid setting.
    #[error("{excerpt}")]
    File {
        /// The message, with the place in the file that it refers to.
        excerpt: Box<Excerpt>,
    },
    /// The file has several keys that are no setting. A single one gives [`ConfigError::File`].
    #[error("{} has {count} unknown keys:\n  {}", path.display(), listed.join("\n  "))]
    #[non_exhaustive]
    UnknownKeys {
        /// The file.
        path: PathBuf,
        /// The number of these keys.
        count: usize,
        /// The line, the name and a hint for each of the first 200.
        listed: Vec<String>,
    },
    /// An environment variable has an invalid value.
    #[error("variable {name}: {message}")]
    Variable {
        /// The variable, such as `KNOT_LISTEN`.
        name: &'static str,
        /// What is wrong with its value.
        message: String,
    },
}

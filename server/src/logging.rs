//! Text or JSON logs on stderr.

mod fields;
mod journal;
mod json;
mod rate;

use std::io::IsTerminal;
use std::sync::OnceLock;

use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{EnvFilter, Registry, reload};

use self::fields::PrintableFields;
pub(crate) use self::journal::Stderr;
use self::json::PrintableJson;
use self::rate::RateLimit;
use crate::config::LogFormat;
use crate::config::log::LogLimits;

/// Holds a `tracing` filter, such as `knot_server=debug,warn`.
pub const FILTER_VARIABLE: &str = "KNOT_LOG_FILTER";

/// Automerge opens an `info` span per change, which wastes formatting.
const FILTER_DEFAULT: &str = "info,automerge=warn";

/// The crates below `knot_server` that log.
const LAYERS: [&str; 5] = ["knot_node", "knot_spaces", "knot_domain", "knot_routes", "knot_pages"];

/// The parts of the global subscriber that a reload changes. Unset if the program has a subscriber of its own.
static INSTALLED: OnceLock<(reload::Handle<EnvFilter, Registry>, RateLimit)> = OnceLock::new();

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoggingError {
    /// The log filter cannot be parsed.
    #[error("`log_filter` in [server], or the variable {FILTER_VARIABLE}: {0}")]
    Filter(#[from] tracing_subscriber::filter::ParseError),
    /// The process already has a global logger.
    #[error(transparent)]
    Started(#[from] TryInitError),
}

/// Installs the global subscriber.
pub fn start(format: LogFormat, filter: Option<&str>) -> Result<(), LoggingError> {
    let (filter, filter_handle) = reload::Layer::new(parse_filter(filter)?);
    let rate = RateLimit::new(LogLimits::default().lines_per_second);
    let subscriber = tracing_subscriber::registry().with(filter).with(rate.clone());

    let colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
    let lines = tracing_subscriber::fmt::layer().with_writer(Stderr(tracing::Level::INFO)).with_ansi(colours);
    // The subscriber would report a closed stderr on stderr, and panic.
    let lines = lines.log_internal_errors(false);
    match format {
        LogFormat::Text => subscriber.with(lines.fmt_fields(PrintableFields)).try_init()?,
        LogFormat::Json => subscriber.with(lines.json().flatten_event(true).map_writer(PrintableJson)).try_init()?,
    }

    INSTALLED.get_or_init(|| (filter_handle, rate));
    Ok(())
}

/// Changes the limits of the subscriber that [`start`] has installed.
pub(crate) fn apply(limits: &LogLimits) -> Result<(), LoggingError> {
    let filter = parse_filter(limits.filter.as_deref())?;
    if let Some((filter_handle, rate)) = INSTALLED.get() {
        // This fails only without a subscriber, and a global one is never dropped.
        let _ = filter_handle.reload(filter);
        rate.set(limits.lines_per_second);
    }
    Ok(())
}

pub(crate) fn parse_filter(filter: Option<&str>) -> Result<EnvFilter, LoggingError> {
    Ok(EnvFilter::try_new(for_all_layers(filter.unwrap_or(FILTER_DEFAULT)))?)
}

/// Extends directives for `knot_server` to the crates that it consists of. Directives that name a crate win.
fn for_all_layers(filter: &str) -> String {
    let mut extended = String::new();
    for directive in filter.split(',') {
        let Some(suffix) = directive.trim().strip_prefix("knot_server") else { continue };
        for layer in LAYERS {
            extended.extend([layer, suffix, ","]);
        }
    }
    extended + filter
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn a_directive_for_the_server_covers_its_layers() {
        let filter =
            EnvFilter::try_new(for_all_layers("warn,knot_server::driver=debug,knot_server::serve=debug")).unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(tracing::enabled!(target: "knot_node::driver", Level::DEBUG));
            assert!(tracing::enabled!(target: "knot_routes::serve", Level::DEBUG));
            assert!(!tracing::enabled!(target: "knot_node::storage", Level::INFO));
        });
    }
}

//! Retention settings.

use std::time::Duration;

use knot_engine::Retention;
use knot_engine::documents::{COLLECTION_BYTES_MAX, is_label};

use super::raw::RawSettings;
use super::{ConfigError, parse_duration};

/// The default of `[server] history`: 30 days.
pub const HISTORY: Duration = Duration::from_secs(30 * 86_400);
const RETENTION_MIN: Duration = Duration::from_secs(1);
const RETENTION_MAX: Duration = Duration::from_secs(36_500 * 86_400);

pub(super) fn read(settings: &RawSettings<'_>) -> Result<Retention, ConfigError> {
    const COLLECTIONS: &str = "server.collection_history";
    let mut retention = Retention::new(settings.duration("server.history", parse)?.unwrap_or(HISTORY));
    retention.expire_by_clock = settings.flag("server.expire_by_clock")?.unwrap_or(false);
    retention.retire_after =
        settings.get("server.cluster.retire_after").map_or(Ok(None), |raw| raw.check(parse_retire_after))?;

    let Some(raw) = settings.get(COLLECTIONS) else { return Ok(retention) };
    for (collection, duration) in raw.check_each(parse_collection_entry)? {
        if retention.collections.insert(collection.clone(), duration).is_some() {
            return Err(settings.refuse(COLLECTIONS, &format!("names the collection `{collection}` twice")));
        }
    }
    Ok(retention)
}

fn parse_retire_after(text: &str) -> Result<Option<Duration>, String> {
    let text = text.trim();
    match parse_duration(text) {
        Ok(duration) if (RETENTION_MIN..=RETENTION_MAX).contains(&duration) => Ok(Some(duration)),
        _ if text.eq_ignore_ascii_case("never") => Ok(None),
        _ => Err(format!("`{text}` is not a time from \"1s\" to \"36500d\", such as \"24h\", or \"never\"")),
    }
}

fn parse_collection_entry(entry: &str) -> Result<(String, Duration), String> {
    let (name, duration) = entry
        .split_once('=')
        .ok_or_else(|| format!("`{entry}` is not a collection and its retention, as in jobs=1h"))?;
    let name = name.trim();
    if !is_label(name, COLLECTION_BYTES_MAX) {
        return Err(format!(
            "`{name}` is not a collection name: 1 to {COLLECTION_BYTES_MAX} letters, digits, `.`, `_` or `-`"
        ));
    }
    Ok((name.to_owned(), parse(duration)?))
}

/// Parses a retention. `forever` becomes [`Duration::MAX`].
pub(super) fn parse(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("forever") {
        return Ok(Duration::MAX);
    }
    match parse_duration(text) {
        Ok(duration) if (RETENTION_MIN..=RETENTION_MAX).contains(&duration) => Ok(duration),
        Ok(_) => {
            Err(format!("`{text}` is out of range: write \"1s\" to \"36500d\", or \"forever\" to keep everything"))
        }
        Err(_) => Err(format!(
            "`{text}` is not a retention: write \"forever\", or a whole number with d, h, m (minutes) or s, as in \"30d\""
        )),
    }
}

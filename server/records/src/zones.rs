//! Zone lists: `gb` includes a zone and `!gb` excludes it. Exclusions win. A list without inclusions allows every other
//! zone.

use knot_engine::documents::{ZONE_BYTES_MAX, is_label};

use crate::nearest::nearest;

/// The most entries that one list may have.
pub const ZONES_MAX: usize = 256;

/// Whether the list allows `zone`. An empty list allows every zone.
#[must_use]
pub fn allows(zones: &[String], zone: &str) -> bool {
    let mut has_inclusions = false;
    let mut is_included = false;
    for entry in zones {
        match entry.strip_prefix('!') {
            Some(excluded) if excluded == zone => return false,
            Some(_) => {}
            None => {
                has_inclusions = true;
                is_included |= entry == zone;
            }
        }
    }
    is_included || !has_inclusions
}

/// Why a list of zones is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ZonesError {
    /// The list has this many entries, more than [`ZONES_MAX`].
    #[error("a list of zones must have at most {ZONES_MAX} entries, not {0}")]
    TooMany(usize),
    /// An entry is not a zone name.
    #[error(
        "\"{entry}\" is not a valid zone: write 1 to {ZONE_BYTES_MAX} letters, digits, '.', '_' or '-', with a '!' in front to exclude it"
    )]
    NoZone {
        /// The entry's index.
        at: usize,
        /// The entry, cut to the length of a zone name.
        entry: String,
    },
    /// The list both includes and excludes a zone.
    #[error("{zone} is both named and excluded, so it is excluded: remove one of \"{zone}\" and \"!{zone}\"")]
    Both {
        /// The index of the later entry.
        at: usize,
        /// The name without `!`.
        zone: String,
    },
    /// No server is in the zone, but a zone with a similar name exists.
    #[error("no server is in zone {zone}: did you mean {near}?")]
    Unknown {
        /// The entry's index.
        at: usize,
        /// The name without `!`.
        zone: String,
        /// The similar name.
        near: String,
    },
}

impl ZonesError {
    /// The index of the entry at fault. `None` if the error concerns the whole list.
    #[must_use]
    pub fn index(&self) -> Option<usize> {
        match self {
            Self::NoZone { at, .. } | Self::Both { at, .. } | Self::Unknown { at, .. } => Some(*at),
            Self::TooMany(_) => None,
        }
    }
}

/// Finds malformed and contradictory entries. It does not check that the zones exist; see [`misspelt`].
#[must_use]
pub fn check(zones: &[String]) -> Vec<ZonesError> {
    if zones.len() > ZONES_MAX {
        return vec![ZonesError::TooMany(zones.len())];
    }

    let mut wrong = Vec::new();
    for (at, entry) in zones.iter().enumerate() {
        let zone = name(entry);
        if !is_label(zone, ZONE_BYTES_MAX) {
            wrong.push(ZonesError::NoZone { at, entry: entry.chars().take(ZONE_BYTES_MAX).collect() });
        } else if zones[..at].iter().any(|earlier| name(earlier) == zone && earlier != entry) {
            wrong.push(ZonesError::Both { at, zone: zone.to_owned() });
        }
    }
    wrong
}

/// Finds likely typos. An unknown zone alone is valid, because its servers may join later.
#[must_use]
pub fn misspelt(zones: &[String], known: &[String]) -> Vec<ZonesError> {
    let mut typos = Vec::new();
    for (at, entry) in zones.iter().enumerate() {
        let zone = name(entry);
        let exists = known.iter().any(|known| known == zone);
        if !exists && let Some(near) = nearest(zone, known.iter().map(String::as_str)) {
            typos.push(ZonesError::Unknown { at, zone: zone.to_owned(), near: near.to_owned() });
        }
    }
    typos
}

fn name(entry: &str) -> &str {
    entry.strip_prefix('!').unwrap_or(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(zones: &[&str]) -> Vec<String> {
        zones.iter().map(|&zone| zone.to_owned()).collect()
    }

    #[test]
    fn a_zone_is_allowed_if_it_is_not_excluded_and_named_where_any_is() {
        for (zones, zone, expected) in [
            (&[][..], "gb", true),
            (&["gb"], "gb", true),
            (&["gb"], "us", false),
            (&["gb"], "GB", false),
            (&["gb", "us"], "us", true),
            (&["!gb"], "gb", false),
            (&["!gb"], "us", true),
            (&["!gb", "!us"], "us", false),
            (&["!gb", "!us"], "de", true),
            (&["gb", "!us"], "gb", true),
            (&["gb", "!us"], "us", false),
            (&["gb", "!us"], "de", false),
            (&["gb", "!gb"], "gb", false),
            (&["!gb", "gb"], "gb", false),
            (&["!"], "gb", true),
            (&[""], "gb", false),
        ] {
            assert_eq!(allows(&list(zones), zone), expected, "{zones:?} and {zone}");
        }
    }

    #[test]
    fn invalid_entries_are_reported() {
        for (zones, wording) in [
            (&["gb", "!us", "eu-west.1"][..], &[][..]),
            (&["g b"], &["\"g b\" is not a valid zone"]),
            (&["", "!"], &["\"\" is not a valid zone", "\"!\" is not a valid zone"]),
            (&["!!gb"], &["\"!!gb\" is not a valid zone"]),
            (&["gb", "!gb"], &["gb is both named and excluded"]),
        ] {
            let wrong: Vec<String> = check(&list(zones)).iter().map(ToString::to_string).collect();
            assert_eq!(wrong.len(), wording.len(), "{zones:?}: {wrong:?}");
            assert!(
                wrong.iter().zip(wording).all(|(wrong, wording)| wrong.starts_with(wording)),
                "{zones:?}: {wrong:?}"
            );
        }
        assert_eq!(check(&vec!["gb".to_owned(); ZONES_MAX + 1]), [ZonesError::TooMany(ZONES_MAX + 1)]);
    }

    #[test]
    fn only_near_matches_are_typos() {
        let found = misspelt(&list(&["frankfrut", "tokyo", "!london"]), &list(&["frankfurt", "london"]));
        let expected = ZonesError::Unknown { at: 0, zone: "frankfrut".to_owned(), near: "frankfurt".to_owned() };
        assert_eq!(found, [expected]);
    }

    #[test]
    fn order_and_repetition_change_nothing_and_an_exclusion_always_holds() {
        fn property(entries: Vec<(bool, u8)>, zone: u8) -> bool {
            let zone = format!("z{}", zone % 4);
            let mut zones: Vec<String> =
                entries.iter().map(|(out, at)| format!("{}z{}", if *out { "!" } else { "" }, at % 4)).collect();
            let allowed = allows(&zones, &zone);
            let reversed: Vec<String> = zones.iter().chain(&zones).rev().cloned().collect();
            let same = allows(&reversed, &zone) == allowed;
            zones.push(format!("!{zone}"));
            same && !allows(&zones, &zone)
        }
        quickcheck::quickcheck(property as fn(Vec<(bool, u8)>, u8) -> bool);
    }
}

//! The machine's time zone, as `date` finds it.
//!
//! The result is an IANA name, or else a POSIX rule such as `JST-9`. Both are valid in a container's `TZ`. A name counts
//! only if it agrees with the zone's file: a file that is mounted over `/etc/localtime` leaves the link's name as it was.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::Path;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// Finds the machine's time zone. The error says which setting is not understood.
pub fn of_machine() -> Result<String, String> {
    find(std::env::var("TZ").ok().as_deref(), Path::new("/etc"))
}

/// Reads an IANA name or a POSIX rule.
pub(crate) fn parse(text: &str) -> Option<TimeZone> {
    TimeZone::get(text).or_else(|_| TimeZone::posix(text)).ok()
}

/// Finds the zone in `variable`, the value of `TZ`, or else in the folder `etc`.
fn find(variable: Option<&str>, etc: &Path) -> Result<String, String> {
    match variable.map(|text| text.trim_start_matches(':')) {
        Some("") => Ok("UTC".to_owned()),
        Some(path) if path.starts_with('/') => from_file(Path::new(path), ""),
        Some(text) if parse(text).is_some() => Ok(text.to_owned()),
        Some(text) => Err(format!("TZ is `{text}`")),
        None => {
            let file = etc.join("localtime");
            let named = fs::read_to_string(etc.join("timezone")).unwrap_or_default();
            if fs::symlink_metadata(&file).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                return find(Some(named.trim()), etc);
            }
            from_file(&file, named.trim())
        }
    }
}

/// Names the zone that a TZif file describes. `named` is the content of `/etc/timezone`, or empty.
fn from_file(path: &Path, named: &str) -> Result<String, String> {
    let target = fs::canonicalize(path).or_else(|_| fs::read_link(path)).unwrap_or_else(|_| path.to_owned());
    let linked = target.to_str().and_then(|target| target.split_once("/zoneinfo/")).map_or("", |(_, name)| name);

    let mut bytes = Vec::new();
    if let Err(error) = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        // Without the file, nothing contradicts the link's name.
        return match parse(linked) {
            Some(_) => Ok(linked.to_owned()),
            None => Err(format!("{}: {error}", path.display())),
        };
    }

    let unknown = || format!("{} describes no known time zone", path.display());
    let actual = TimeZone::tzif("local", &bytes).map_err(|_| unknown())?;

    // The last line of the file is the rule for the future.
    let rule = bytes.rsplit(|byte| *byte == b'\n').nth(1).and_then(|line| str::from_utf8(line).ok());
    let mut candidates = [linked, named, "UTC"].into_iter().chain(rule);
    let found = candidates.find(|text| parse(text).is_some_and(|zone| agree(&zone, &actual)));
    found.map(str::to_owned).ok_or_else(unknown)
}

/// Compares the offsets on each day of the coming year.
fn agree(one: &TimeZone, other: &TimeZone) -> bool {
    let now = Timestamp::now();
    let mut days = (0..366).filter_map(|day| now.checked_add(SignedDuration::from_hours(24 * day)).ok());
    days.all(|day| one.to_offset(day) == other.to_offset(day))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A zone's file without transitions, nine hours ahead of UTC.
    fn japan() -> Vec<u8> {
        let counts = [0_u32, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
        let block = [&b"TZif2"[..], &[0; 15], &counts, &(9 * 3_600_i32).to_be_bytes(), b"\0\0JST\0"].concat();
        [&block[..], &block, b"\nJST-9\n"].concat()
    }

    #[test]
    fn the_contents_of_the_file_decide() {
        for (name, found) in [("Asia/Tokyo", "Asia/Tokyo"), ("Etc/UTC", "JST-9")] {
            let etc = tempfile::tempdir().unwrap();
            assert_eq!(find(None, etc.path()).unwrap(), "UTC");
            let file = etc.path().join("zoneinfo").join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, japan()).unwrap();
            fs::write(etc.path().join("timezone"), "Europe/Rome\n").unwrap();
            assert_eq!(find(None, etc.path()).unwrap(), "Europe/Rome");
            std::os::unix::fs::symlink(&file, etc.path().join("localtime")).unwrap();
            assert_eq!(find(None, etc.path()).unwrap(), found);
            assert_eq!(find(Some(&format!(":{}", file.display())), Path::new("/none")).unwrap(), found);
            fs::write(&file, "damaged").unwrap();
            assert!(find(None, etc.path()).is_err());
        }
    }

    #[test]
    fn the_variable_holds_a_name_or_a_rule() {
        for text in ["Asia/Tokyo", "Japan", "JST-9", "CET-1CEST,M3.5.0,M10.5.0/3"] {
            assert_eq!(find(Some(text), Path::new("/none")).unwrap(), text);
        }
        assert!(find(Some("Asia/Tokio"), Path::new("/none")).is_err());
    }
}

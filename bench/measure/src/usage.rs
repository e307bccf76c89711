//! What a process has used, from Linux's `/proc`.

use std::{fs, io};

/// One tick of Linux's `USER_HZ`.
const TICK_MS: u64 = 10;

/// The kernel's counters of one process. Each read fails if the process has ended, or if the system is not Linux.
#[derive(Clone, Copy, Debug)]
pub struct Counters {
    pid: Option<u32>,
}

impl Counters {
    /// The counters of the calling process.
    pub const OWN: Self = Self { pid: None };

    /// The counters of another process.
    pub fn from_pid(pid: u32) -> Self {
        Self { pid: Some(pid) }
    }

    /// User and system time of all threads, in steps of 10 ms.
    pub fn cpu_ms(self) -> io::Result<u64> {
        Ok(self.read("stat", cpu_ticks)? * TICK_MS)
    }

    /// What the process has caused to be sent to the disk, in whole pages.
    pub fn written_bytes(self) -> io::Result<u64> {
        self.read("io", |text| field(text, "write_bytes:"))
    }

    /// Resident memory, including mapped files.
    pub fn resident_bytes(self) -> io::Result<u64> {
        self.memory_bytes("VmRSS:")
    }

    /// The most resident memory so far.
    pub fn peak_resident_bytes(self) -> io::Result<u64> {
        self.memory_bytes("VmHWM:")
    }

    /// Resident memory without mapped files.
    pub fn anonymous_bytes(self) -> io::Result<u64> {
        self.memory_bytes("RssAnon:")
    }

    fn memory_bytes(self, name: &str) -> io::Result<u64> {
        let kibibytes = self.read("status", |text| field(text, name))?;
        Ok(kibibytes << 10)
    }

    fn read(self, name: &str, parse: impl Fn(&str) -> Option<u64>) -> io::Result<u64> {
        let path = self.pid.map_or_else(|| format!("/proc/self/{name}"), |pid| format!("/proc/{pid}/{name}"));
        let text =
            fs::read_to_string(&path).map_err(|error| io::Error::other(format!("cannot read {path}: {error}")))?;
        parse(&text).ok_or_else(|| io::Error::other(format!("cannot parse {path}")))
    }
}

/// The sum of the fields 14 and 15 of `stat`. The name before them may contain any character.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// The number on the line that begins with `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    let after_name = text.lines().find_map(|line| line.strip_prefix(name))?;
    after_name.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_proc_are_parsed() {
        assert_eq!(cpu_ticks("7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 120 34 5 6 20 0"), Some(154));
        assert_eq!(field("wchar: 1\ncancelled_write_bytes: 2\nwrite_bytes: 4096\n", "write_bytes:"), Some(4096));
        assert_eq!(field("VmHWM:\t 9 kB\nVmRSS:\t    1234 kB\n", "VmRSS:"), Some(1234));
    }
}

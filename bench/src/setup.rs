//! Describes the builds and the machine of a run.

use std::{fs, io};

use knot_measure::millis;

use crate::disk;
use crate::options::Options;
use crate::system::Program;

/// Returns the Markdown that precedes the tables. Fails with a hint if a program does not run.
pub(crate) fn describe(options: &Options) -> io::Result<String> {
    let mut versions = options.programs.iter().map(Program::version).collect::<io::Result<Vec<_>>>()?;
    versions.dedup();

    let mut rows = vec![format!("| Machine | {} |", machine()?)];
    if !versions.is_empty() {
        rows.push(format!("| Builds | {} |", versions.join(", ")));
        rows.push(format!("| An fsync takes | {:.2} ms |", millis(disk::fsync_time(&options.dir)?)));
        rows.push(format!("| A load runs for | {} s |", options.time.as_secs_f64()));
    }
    rows.push(format!("| Command | `knot-bench {}` |", options.command_line));
    Ok(format!("| This run | |\n|---|---|\n{}\n\nA ratio above 1 favours knot.", rows.join("\n")))
}

fn machine() -> io::Result<String> {
    let cores = std::thread::available_parallelism()?;
    let processors = fs::read_to_string("/proc/cpuinfo")?;
    let model = field(&processors, "model name").unwrap_or(std::env::consts::ARCH);
    // knot hashes every change with SHA-256.
    let has_sha = processors.split_whitespace().any(|flag| matches!(flag, "sha_ni" | "sha2"));
    let sha = if has_sha { "with" } else { "without" };

    let memory = fs::read_to_string("/proc/meminfo")?;
    let kibibytes = field(&memory, "MemTotal").and_then(|total| total.strip_suffix(" kB")?.parse::<u64>().ok());
    let gibibytes = kibibytes.ok_or_else(|| io::Error::other("cannot parse /proc/meminfo"))? >> 20;
    Ok(format!("{cores} cores of {model}, {sha} SHA instructions; {gibibytes} GiB of memory"))
}

/// The value on the first line of the form `name: value`.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, value) = text.lines().find(|line| line.starts_with(name))?.split_once(':')?;
    Some(value.trim())
}

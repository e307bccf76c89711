//! The command line.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::contended::{GROUPS, Group};
use crate::documents::{DOCUMENTS_MAX, SMALL_DOCUMENTS};
use crate::system::{Program, System};
use crate::updates::Case;

pub const USAGE: &str = "\
Measures knot beside etcd and Redis, and prints a Markdown table for each section

Usage: knot-bench [OPTIONS] [SECTION]...

Sections [default: all]:
  writes     Durable writes on three servers
  zones      The same on five servers, 40 ms apart
  updates    Updates of existing documents on three servers, and YCSB
  contended  Writers on all three servers, conflicts, concurrent appends and a hot counter
  large      Import, reads, memory, disk, restarts, catch-up and edits of a large store
  imports    Imports with shuffled keys, into three servers, with a schema, and of existing documents
  merges     The engine beside the Automerge library and Loro; runs only with --merges

Cases of the section `updates`:
  {1kB,10kB,100kB}/{cached,uncached}/{put-field,put-element,merge,increment,append}
  real/uncached/{put-element,merge}
  ycsb/{a,b}

Options:
  --knot <FILE>             The knot binary [default: knot, from PATH]
  --etcd <FILE>             The etcd binary [default: etcd, from PATH]
  --redis <FILE>            The Redis binary [default: redis-server, from PATH]
  --merges <FILE>           The binary of the package in bench/merges
  --no-etcd                 Leave out etcd
  --no-gateway              Leave out etcd's JSON gateway, but keep its gRPC
  --no-redis                Leave out Redis
  --only <PARTS>            Run only the cases with all these parts, such as 10kB/uncached; may be repeated
  --group <NAME>            Run only this group of `contended`: 10kB, 100kB, append or counter; may be repeated
  --documents <N>           Documents in `large` and `imports` [default: 1000000]
  --uncached-bytes <N>      Total size of the documents of a case that is not cached [default: 20000000]
  --update-connections <N>  Connections in `updates`; a cached case uses at most 8 [default: 16]
  --seconds <S>             Duration of each load [default: 2]
  --update-seconds <S>      Duration of each load in `updates` [default: half of --seconds]
  --repetitions <N>         Repetitions of each load [default: 3]
  --large-repetitions <N>   Repetitions of the whole sections `large` and `imports` [default: 1]
  --dir <FOLDER>            Where the servers keep their data; must be on a disk [default: the temporary folder]
  --page <FILE>             Also write the results into this Markdown page, and their chart beside it
  --verbose                 Print the figure of every repetition to stderr
  -h, --help                Print help";

const REPETITIONS: RangeInclusive<u64> = 1..=100;
const CONNECTIONS: RangeInclusive<u64> = 1..=256;
/// The client holds these documents in memory, once for each system.
const UNCACHED_BYTES: RangeInclusive<usize> = 1..=1_000_000_000;
const SECONDS: RangeInclusive<f64> = 0.01..=600.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Section {
    Writes,
    Zones,
    Updates,
    Contended,
    Large,
    Imports,
    Merges,
}

/// What to measure, and how. [`USAGE`] describes each option.
#[derive(Debug)]
pub struct Options {
    /// knot, then the rivals that the sections use.
    pub(crate) programs: Vec<Program>,
    pub(crate) sections: Vec<Section>,
    pub(crate) cases: Vec<Case>,
    pub(crate) groups: Vec<Group>,
    pub(crate) documents: u64,
    pub(crate) uncached_bytes: usize,
    pub(crate) update_connections: u64,
    /// The duration of each load.
    pub(crate) time: Duration,
    pub(crate) update_time: Option<Duration>,
    pub(crate) repetitions: u64,
    pub(crate) large_repetitions: u64,
    pub(crate) dir: PathBuf,
    pub(crate) verbose: bool,
    /// The program of the section `merges`.
    pub(crate) merges: Option<PathBuf>,
    pub(crate) page: Option<PathBuf>,
    /// The arguments, which the results quote.
    pub(crate) command_line: String,
}

/// The binaries that the command line names. `None` leaves a rival out.
struct Binaries<'a> {
    knot: &'a str,
    etcd: Option<&'a str>,
    redis: Option<&'a str>,
    has_gateway: bool,
}

impl Options {
    /// If an option is repeated, the last value counts, so arguments of `just bench` override those of the recipe.
    /// Only the values of `--only` and `--group` add up.
    pub fn parse(arguments: &[String]) -> Result<Self, String> {
        let mut options = Self { command_line: arguments.join(" "), ..Self::with_defaults() };
        let mut binaries =
            Binaries { knot: "knot", etcd: Some("etcd"), redis: Some("redis-server"), has_gateway: true };
        let mut filters = Vec::new();

        let mut arguments = arguments.iter().map(String::as_str);
        while let Some(argument) = arguments.next() {
            // A value is either attached with `=`, or the next argument.
            let (name, attached) = match argument.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (argument, None),
            };
            let mut value = || attached.or_else(|| arguments.next()).ok_or_else(|| format!("{name} needs a value"));

            match (name, attached) {
                ("writes", None) => options.sections.push(Section::Writes),
                ("zones", None) => options.sections.push(Section::Zones),
                ("updates", None) => options.sections.push(Section::Updates),
                ("contended", None) => options.sections.push(Section::Contended),
                ("large", None) => options.sections.push(Section::Large),
                ("imports", None) => options.sections.push(Section::Imports),
                ("merges", None) => options.sections.push(Section::Merges),
                ("--no-etcd", None) => binaries.etcd = None,
                ("--no-gateway", None) => binaries.has_gateway = false,
                ("--no-redis", None) => binaries.redis = None,
                ("--verbose", None) => options.verbose = true,
                ("--knot", _) => binaries.knot = value()?,
                ("--etcd", _) => binaries.etcd = Some(value()?),
                ("--redis", _) => binaries.redis = Some(value()?),
                ("--merges", _) => options.merges = Some(existing_file(name, value()?)?),
                ("--page", _) => options.page = Some(value()?.into()),
                ("--group", _) => options.groups.push(group(value()?)?),
                ("--only", _) => filters.push(value()?),
                ("--uncached-bytes", _) => options.uncached_bytes = number(name, value()?, UNCACHED_BYTES)?,
                ("--update-connections", _) => options.update_connections = number(name, value()?, CONNECTIONS)?,
                ("--dir", _) => options.dir = value()?.into(),
                ("--documents", _) => options.documents = number(name, value()?, SMALL_DOCUMENTS..=DOCUMENTS_MAX)?,
                ("--update-seconds", _) => {
                    options.update_time = Some(Duration::from_secs_f64(number(name, value()?, SECONDS)?))
                }
                ("--seconds", _) => options.time = Duration::from_secs_f64(number(name, value()?, SECONDS)?),
                ("--repetitions", _) => options.repetitions = number(name, value()?, REPETITIONS)?,
                ("--large-repetitions", _) => options.large_repetitions = number(name, value()?, REPETITIONS)?,
                _ => return Err(format!("unknown argument `{argument}`")),
            }
        }

        options.select_work(&filters)?;
        options.programs = binaries.programs(&options.sections);
        Ok(options)
    }

    /// Completes the sections, cases and groups. A filter or a group also selects its section.
    fn select_work(&mut self, filters: &[&str]) -> Result<(), String> {
        self.cases = Case::select(filters)?;
        if !filters.is_empty() && !self.sections.contains(&Section::Updates) {
            self.sections.push(Section::Updates);
        }

        if self.groups.is_empty() {
            self.groups = GROUPS.to_vec();
        } else if !self.sections.contains(&Section::Contended) {
            self.sections.push(Section::Contended);
        }

        if self.sections.is_empty() {
            self.sections = vec![
                Section::Writes,
                Section::Zones,
                Section::Updates,
                Section::Contended,
                Section::Large,
                Section::Imports,
            ];
            if self.merges.is_some() {
                self.sections.push(Section::Merges);
            }
        }
        if self.sections.contains(&Section::Merges) && self.merges.is_none() {
            return Err("the section `merges` needs --merges, which `just bench-merges` passes".to_owned());
        }
        Ok(())
    }

    fn with_defaults() -> Self {
        Self {
            programs: Vec::new(),
            sections: Vec::new(),
            cases: Vec::new(),
            groups: Vec::new(),
            documents: 1_000_000,
            // knot caches 48 MiB, and each of these documents takes several times its JSON when it is open.
            uncached_bytes: 20_000_000,
            update_connections: 16,
            time: Duration::from_secs(2),
            update_time: None,
            repetitions: 3,
            large_repetitions: 1,
            dir: std::env::temp_dir(),
            verbose: false,
            merges: None,
            page: None,
            command_line: String::new(),
        }
    }
}

impl Binaries<'_> {
    /// Lists knot, and then the rivals that `sections` use.
    fn programs(&self, sections: &[Section]) -> Vec<Program> {
        if sections == [Section::Merges] {
            return Vec::new();
        }

        let mut programs = vec![Program { system: System::Knot, path: self.knot.into() }];
        if let Some(etcd) = self.etcd {
            if self.has_gateway {
                programs.push(Program { system: System::EtcdGateway, path: etcd.into() });
            }
            programs.push(Program { system: System::EtcdGrpc, path: etcd.into() });
        }

        let uses_redis = sections.iter().any(|section| matches!(section, Section::Writes | Section::Updates));
        if uses_redis && let Some(redis) = self.redis {
            programs.push(Program { system: System::Redis, path: redis.into() });
        }
        programs
    }
}

fn group(name: &str) -> Result<Group, String> {
    let found = GROUPS.into_iter().find(|group| group.name.eq_ignore_ascii_case(name));
    found.ok_or_else(|| format!("--group `{name}` matches no group"))
}

/// Makes the path absolute, because a command would look for a bare name in `PATH`.
fn existing_file(name: &str, path: &str) -> Result<PathBuf, String> {
    std::fs::canonicalize(path).map_err(|error| format!("{name} `{path}`: {error}"))
}

/// Parses the value of the option `name`. Commas and underscores may group its digits.
fn number<T: FromStr + PartialOrd + std::fmt::Display>(
    name: &str,
    text: &str,
    range: RangeInclusive<T>,
) -> Result<T, String> {
    let parsed = text.replace([',', '_'], "").parse().ok().filter(|number| range.contains(number));
    parsed.ok_or_else(|| format!("{name} takes a number from {} to {}, not `{text}`", range.start(), range.end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, String> {
        Options::parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn the_default_is_every_section_with_all_systems() {
        let options = parse("").unwrap();
        assert_eq!(
            options.sections,
            [Section::Writes, Section::Zones, Section::Updates, Section::Contended, Section::Large, Section::Imports]
        );
        assert_eq!((options.programs.len(), options.documents), (4, 1_000_000));
    }

    #[test]
    fn later_arguments_override_earlier_ones() {
        let options = parse("--knot a large --no-etcd --documents 5,000,000 --knot=b --seconds 0.5").unwrap();
        assert_eq!(options.sections, [Section::Large]);
        assert_eq!(
            options.programs.iter().map(|program| program.path.clone()).collect::<Vec<_>>(),
            [PathBuf::from("b")]
        );
        assert_eq!((options.documents, options.time), (5_000_000, Duration::from_millis(500)));
    }

    #[test]
    fn a_filter_alone_runs_only_its_cases() {
        let options = parse("--only ycsb --only real/merge").unwrap();
        assert_eq!((options.sections, options.cases.len()), (vec![Section::Updates], 3));
    }

    #[test]
    fn invalid_arguments_are_named() {
        for line in [
            "--documents 99",
            "--seconds NaN",
            "--repetitions 0",
            "--dir",
            "--no-etcd=1",
            "small",
            "--only 2kB",
            "--group 2kB",
            "merges",
            "--merges /nonexistent",
        ] {
            let name = line.split(' ').next().unwrap();
            assert!(parse(line).unwrap_err().contains(name), "{line}");
        }
    }
}

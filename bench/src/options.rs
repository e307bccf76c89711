//! The command line.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::documents::{DOCUMENTS_MAX, SMALL_DOCUMENTS};
use crate::system::{Program, System};

pub const USAGE: &str = "\
Measures knot beside etcd, and prints a Markdown table for each section

Usage: knot-bench [OPTIONS] [SECTION]...

Sections [default: all]:
  writes  Durable writes on three servers
  zones   The same on five servers, 40 ms apart
  large   Import, reads, memory, disk, restarts, catch-up and edits of a large store

Options:
  --knot <FILE>            The knot binary [default: knot, from PATH]
  --etcd <FILE>            The etcd binary [default: etcd, from PATH]
  --no-etcd                Measure only knot
  --documents <N>          Documents in the large store [default: 1000000]
  --seconds <S>            Duration of each load [default: 2]
  --repetitions <N>        Repetitions of each load [default: 3]
  --large-repetitions <N>  Repetitions of the whole section `large` [default: 1]
  --dir <FOLDER>           Where the servers keep their data; must be on a disk [default: the temporary folder]
  --verbose                Print the figure of every repetition to stderr
  -h, --help               Print help";

const REPETITIONS: RangeInclusive<u64> = 1..=100;
const SECONDS: RangeInclusive<f64> = 0.01..=600.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Section {
    Writes,
    Zones,
    Large,
}

#[derive(Debug)]
pub struct Options {
    /// knot, then etcd unless it is left out.
    pub(crate) programs: Vec<Program>,
    pub(crate) sections: Vec<Section>,
    pub(crate) documents: u64,
    /// The duration of each load.
    pub(crate) time: Duration,
    pub(crate) repetitions: u64,
    pub(crate) large_repetitions: u64,
    pub(crate) dir: PathBuf,
    pub(crate) verbose: bool,
}

impl Options {
    /// If an option is repeated, the last value counts, so arguments of `just bench` override those of the recipe.
    pub fn parse(arguments: &[String]) -> Result<Self, String> {
        let (mut knot, mut etcd) = ("knot", Some("etcd"));
        let mut options = Self {
            programs: Vec::new(),
            sections: Vec::new(),
            documents: 1_000_000,
            time: Duration::from_secs(2),
            repetitions: 3,
            large_repetitions: 1,
            dir: std::env::temp_dir(),
            verbose: false,
        };
        let mut arguments = arguments.iter().map(String::as_str);
        while let Some(argument) = arguments.next() {
            let (name, attached) =
                argument.split_once('=').map_or((argument, None), |(name, value)| (name, Some(value)));
            let mut value = || attached.or_else(|| arguments.next()).ok_or_else(|| format!("{name} needs a value"));
            match (name, attached) {
                ("writes", None) => options.sections.push(Section::Writes),
                ("zones", None) => options.sections.push(Section::Zones),
                ("large", None) => options.sections.push(Section::Large),
                ("--no-etcd", None) => etcd = None,
                ("--verbose", None) => options.verbose = true,
                ("--knot", _) => knot = value()?,
                ("--etcd", _) => etcd = Some(value()?),
                ("--dir", _) => options.dir = value()?.into(),
                ("--documents", _) => options.documents = number(name, value()?, SMALL_DOCUMENTS..=DOCUMENTS_MAX)?,
                ("--seconds", _) => options.time = Duration::from_secs_f64(number(name, value()?, SECONDS)?),
                ("--repetitions", _) => options.repetitions = number(name, value()?, REPETITIONS)?,
                ("--large-repetitions", _) => options.large_repetitions = number(name, value()?, REPETITIONS)?,
                _ => return Err(format!("unknown argument `{argument}`")),
            }
        }
        if options.sections.is_empty() {
            options.sections = vec![Section::Writes, Section::Zones, Section::Large];
        }
        options.programs.push(Program { system: System::Knot, path: knot.into() });
        options.programs.extend(etcd.map(|etcd| Program { system: System::Etcd, path: etcd.into() }));
        Ok(options)
    }
}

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
    fn the_default_is_every_section_with_both_systems() {
        let options = parse("").unwrap();
        assert_eq!(options.sections, [Section::Writes, Section::Zones, Section::Large]);
        assert_eq!((options.programs.len(), options.documents), (2, 1_000_000));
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
    fn invalid_arguments_are_named() {
        for line in ["--documents 99", "--seconds NaN", "--repetitions 0", "--dir", "--no-etcd=1", "small"] {
            let name = line.split(' ').next().unwrap();
            assert!(parse(line).unwrap_err().contains(name), "{line}");
        }
    }
}

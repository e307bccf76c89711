//! Writes the results of a run into a Markdown page, between two marker lines, and their chart beside the page.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fmt, fs, io};

use knot_measure::number;

use crate::chart::Chart;
use crate::report::{Ratio, Table};

const BEGIN: &str = "<!-- knot-bench: begin of the results -->\n";
const END: &str = "<!-- knot-bench: end of the results -->\n";

/// The text between the markers.
struct Results<'a> {
    setup: &'a str,
    chart_name: &'a str,
    tables: &'a [Table],
}

/// Fails unless the page has both markers. A run checks that first, because it takes minutes.
pub(crate) fn check(page: &Path) -> io::Result<()> {
    read_surroundings(page).map(drop)
}

/// Replaces the results and the chart. `setup` describes the machine, the builds and the options.
pub(crate) fn write(page: &Path, setup: &str, tables: &[Table]) -> io::Result<()> {
    let (before, after) = read_surroundings(page)?;
    let chart = page.with_extension("svg");
    fs::write(&chart, Chart::new(tables).to_string())?;

    let results = Results { setup, chart_name: &chart.file_name().unwrap_or_default().to_string_lossy(), tables };
    fs::write(page, format!("{before}{BEGIN}\n{results}\n{END}{after}"))
}

/// Returns the text before the first marker, and the text after the second.
fn read_surroundings(page: &Path) -> io::Result<(String, String)> {
    let name = page.display();
    let text = fs::read_to_string(page).map_err(|error| io::Error::other(format!("cannot read {name}: {error}")))?;
    let missing = |marker: &str| io::Error::other(format!("{name} lacks the line `{}`", marker.trim_end()));

    let (before, rest) = text.split_once(BEGIN).ok_or_else(|| missing(BEGIN))?;
    let (_, after) = rest.split_once(END).ok_or_else(|| missing(END))?;
    Ok((before.to_owned(), after.to_owned()))
}

impl Results<'_> {
    /// Writes the best and the worst ratio of speed to each rival.
    fn write_extremes(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut ratios: Vec<_> = self.tables.iter().flat_map(Table::ratios).filter(|ratio| ratio.is_speed).collect();
        ratios.sort_by(|one, other| one.value.total_cmp(&other.value));
        let describe = |ratio: &Ratio<'_>| format!("**{}** ({}; {})", number(ratio.value), ratio.table, ratio.row);

        writeln!(out, "| Rival | Best ratio of speed | Worst ratio of speed |\n|---|---|---|")?;
        for rival in ratios.iter().map(|ratio| ratio.rival).collect::<BTreeSet<_>>() {
            let ascending: Vec<_> = ratios.iter().filter(|ratio| ratio.rival == rival).collect();
            writeln!(out, "| {rival} | {} | {} |", describe(ascending[ascending.len() - 1]), describe(ascending[0]))?;
        }
        Ok(())
    }
}

impl fmt::Display for Results<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{}\n", self.setup)?;
        self.write_extremes(out)?;
        writeln!(out, "\n![The ratios of speed in the tables below]({})", self.chart_name)?;
        for table in self.tables {
            write!(out, "\n{table}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Unit;
    use crate::system::System;

    #[test]
    fn a_run_replaces_only_the_results_and_names_its_extremes() {
        let mut table = Table::new("Title".to_owned(), false);
        for (row, knot, unit) in
            [("a<b", 300.0, Unit::PerSecond), ("start", 4.0, Unit::Seconds), ("size", 9.0, Unit::Megabytes)]
        {
            table.record(System::Knot, row, knot, unit);
            table.record(System::Redis, row, 1.0, unit);
        }
        let folder = tempfile::tempdir().unwrap();
        let page = folder.path().join("page.md");
        fs::write(&page, format!("before\n{BEGIN}stale\n{END}after\n")).unwrap();

        write(&page, "setup", &[table]).unwrap();

        let text = fs::read_to_string(&page).unwrap();
        assert!(
            text.starts_with(&format!("before\n{BEGIN}\nsetup\n")) && text.ends_with(&format!("|\n\n{END}after\n"))
        );
        assert!(text.contains("| Redis | **300** (Title; a<b) | **0.25** (Title; start) |"), "{text}");
        let chart = fs::read_to_string(folder.path().join("page.svg")).unwrap();
        assert!(chart.contains(">a&lt;b<") && chart.contains(">1000<") && !chart.contains(">size<"), "{chart}");
    }

    #[test]
    fn only_a_page_with_markers_takes_results() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        check(&root.join("docs/reference/benchmarks.md")).unwrap();
        assert!(check(&root.join("README.md")).unwrap_err().to_string().contains("lacks the line"));
    }
}

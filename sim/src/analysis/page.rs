//! Renders a run as a self-contained HTML page.

mod data;
mod thin;

use std::path::PathBuf;

use knot_engine::Faults;

use self::data::{Budget, Data};
use crate::analysis::plan::Plan;
use crate::results::report::Report;
use crate::scenario::{Scenario, Tuning};
use crate::search::input::Input;
use crate::search::level::Level;

/// The size limit of a page.
pub const BYTES_MAX: usize = 1_000_000;

const TEMPLATE: &str = include_str!("page/page.html");
const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str =
    concat!(include_str!("page/model.js"), include_str!("page/lanes.js"), include_str!("page/page.js"));

/// Where the pages of failures go unless the user names a folder.
pub(crate) fn default_folder() -> PathBuf {
    std::env::temp_dir().join("knot-sim-failures")
}

/// The file name of a run's page, such as `knot-sim-seed-17.html` for "seed 17".
pub(crate) fn file_name(run: &str) -> String {
    let words = run.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    format!("knot-sim-{}.html", words.collect::<Vec<_>>().join("-"))
}

/// The input for a page.
#[derive(Clone, Copy, Debug)]
pub struct Page<'a> {
    /// The page's title.
    pub name: &'a str,
    /// The level at which the run was played.
    pub level: Level,
    /// The input of the run.
    pub scenario: &'a Scenario,
    /// The bugs that were planted in it.
    pub planted: Faults,
    /// The result, whose recording supplies the timeline.
    pub report: &'a Report,
    /// Measurements over several runs, if any.
    pub plan: Option<&'a Plan>,
    /// The replay command.
    pub replay: &'a str,
    /// The shrink command, if the run failed.
    pub shrink: Option<&'a str>,
}

impl Page<'_> {
    /// Renders the page, sampling events to fit [`BYTES_MAX`].
    #[must_use]
    pub fn html(&self) -> String {
        self.render(self.scenario.to_toml().ok().as_deref(), &Tuning::default())
    }

    /// Like [`Self::html`], for a run whose input has more than its [`Scenario`], such as knobs.
    pub(crate) fn html_with_input(&self, input: &Input) -> String {
        self.render(input.to_toml().ok().as_deref(), input.tuning())
    }

    fn render(&self, file: Option<&str>, tuning: &Tuning) -> String {
        let data = self.json_that_fits(file, tuning);

        // Fill the template in one pass, in template order, so that inserted text is never expanded.
        let mut rest = TEMPLATE;
        let mut page = String::with_capacity(BYTES_MAX);
        let title = escape_html(self.name);
        for (placeholder, content) in
            [("{{title}}", title.as_str()), ("{{style}}", STYLE), ("{{data}}", &data), ("{{script}}", SCRIPT)]
        {
            let (before, after) = rest.split_once(placeholder).unwrap_or((rest, ""));
            page.push_str(before);
            page.push_str(content);
            rest = after;
        }
        page.push_str(rest);
        page
    }

    /// Serializes the run with ever fewer events, until it fits into the page or too few would remain.
    fn json_that_fits(&self, file: Option<&str>, tuning: &Tuning) -> String {
        let room = BYTES_MAX.saturating_sub(TEMPLATE.len() + STYLE.len() + SCRIPT.len() + 4 * self.name.len());
        let mut budget = Budget::default();
        let mut data = json(&Data::new(self, file, tuning, budget));
        while data.len() > room
            && let Some(smaller) = budget.smaller()
        {
            budget = smaller;
            data = json(&Data::new(self, file, tuning, budget));
        }
        data
    }
}

/// Serializes the data and escapes `<`, so that no name can close the script element.
fn json(data: &Data<'_>) -> String {
    // Cannot fail: all map keys are strings or numbers.
    serde_json::to_string(data).unwrap_or_default().replace('<', "\\u003c")
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

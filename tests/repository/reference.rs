//! Generates the reference pages of the manual, and fails if one is stale.
//!
//! Each page starts with a written introduction. Everything after the line [`MARKER`] is generated.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const MARKER: &str = "<!-- tests/repository/reference.rs generates the rest of this page. -->\n";
const REGENERATE: &str = "UPDATE_DOCS=1 cargo test --workspace --test server reference::";

#[test]
fn the_cli_reference_is_current() {
    let server_options = help(&["ping"]).into_iter().find(|section| section.starts_with("Server:")).unwrap();
    let text = format!("\n## Server options\n\n```text\n{server_options}\n```\n");
    let mut reference = CliReference { text, server_options, examples: BTreeSet::new() };
    reference.add(&[]);
    Page::read("docs/reference/cli.md").expect(&reference.text);
}

/// The source gives the events. Their descriptions are written in the page, and survive its regeneration.
#[test]
fn the_list_of_audit_events_is_current() {
    let page = Page::read("docs/reference/audit-events.md");
    let rows = page.generated.lines().filter_map(|row| row.strip_prefix("| `")?.strip_suffix('|')?.split_once("` |"));
    let descriptions: BTreeMap<&str, &str> = rows.map(|(event, text)| (event, text.trim())).collect();
    let mut table = String::from("\n| Event | The server records it when |\n|---|---|\n");
    let mut undescribed = Vec::new();
    for event in audit_events() {
        let description = descriptions.get(event.as_str()).copied().unwrap_or_default();
        table += &format!("| `{event}` | {description} |\n");
        if description.is_empty() {
            undescribed.push(event);
        }
    }
    page.expect(&table);
    assert!(undescribed.is_empty(), "describe {undescribed:?} in {}", page.name);
}

struct Page {
    name: &'static str,
    introduction: String,
    generated: String,
}

impl Page {
    fn read(name: &'static str) -> Self {
        let text = fs::read_to_string(root().join(name)).unwrap();
        let (introduction, generated) = text.split_once(MARKER).unwrap_or_else(|| panic!("{name} lacks {MARKER}"));
        Self { name, introduction: introduction.to_owned(), generated: generated.to_owned() }
    }

    /// With `UPDATE_DOCS` set, it writes the page instead of failing.
    fn expect(&self, wanted: &str) {
        let Self { name, introduction, generated } = self;
        if std::env::var_os("UPDATE_DOCS").is_some() {
            fs::write(root().join(name), format!("{introduction}{MARKER}{wanted}")).unwrap();
        } else if generated != wanted {
            let equal = generated.lines().zip(wanted.lines()).take_while(|(old, new)| old == new).count();
            let [old, new] = [generated.as_str(), wanted].map(|text| text.lines().nth(equal).unwrap_or("(the end)"));
            panic!("{name} is stale. Its first difference:\n- {old}\n+ {new}\nTo regenerate it, run: {REGENERATE}");
        }
    }
}

/// The help of all commands, without what they repeat.
struct CliReference {
    text: String,
    /// The section of the help that most commands share.
    server_options: String,
    /// The examples so far. A subcommand may repeat those of its parent.
    examples: BTreeSet<String>,
}

impl CliReference {
    /// Adds the command and its subcommands. An empty `path` stands for `knot` itself.
    fn add(&mut self, path: &[&str]) {
        let (mut shown, mut subcommands, mut takes_server_options) = (Vec::new(), Vec::new(), false);
        for section in help(path) {
            if let Some(list) = section.strip_prefix("Commands:\n") {
                let names = list.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
                subcommands = names.filter(|name| !["", "help"].contains(name)).map(str::to_owned).collect();
            }
            let is_omitted = match section.split([':', ' ']).next().unwrap() {
                "Server" if section == self.server_options => {
                    takes_server_options = true;
                    true
                }
                "Commands" => !path.is_empty(),
                "Options" => section == "Options:",
                "EXAMPLES" => !self.examples.insert(section.clone()),
                // configuration.md lists them, so a new key does not change this page.
                "SETTINGS" => true,
                _ => false,
            };
            if !is_omitted {
                shown.push(section);
            }
        }
        let title = [&["knot"], path].concat().join(" ");
        let level = if path.len() > 1 { "###" } else { "##" };
        self.text += &format!("\n{level} {title}\n\n```text\n{}\n```\n", shown.join("\n\n"));
        if takes_server_options {
            self.text += "\nTakes the [server options](#server-options).\n";
        }
        for subcommand in subcommands {
            self.add(&[path, &[subcommand.as_str()]].concat());
        }
    }
}

/// The sections of a command's short help, without the line about `--help`.
fn help(path: &[&str]) -> Vec<String> {
    // The help shows the values of variables. Without a terminal, it has a fixed width.
    let output = Command::new(support::knot()).args(path).arg("-h").env_clear().output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap().replace("=]", "]");
    let lines: Vec<&str> = text.lines().map(str::trim_end).filter(|line| !line.starts_with("  -h, --help")).collect();
    lines.join("\n").split("\n\n").map(str::to_owned).collect()
}

/// Every string like `"user.create"` in the production code of a file that deals with the audit log.
fn audit_events() -> BTreeSet<String> {
    const SIGNS: [&str; 3] = ["audit", "note_about(", ".note("];
    let mut events = BTreeSet::new();
    for file in production_files() {
        let text = fs::read_to_string(file).unwrap();
        let code = text.lines().take_while(|line| *line != "mod tests {");
        let code: Vec<&str> = code.filter(|line| !line.trim_start().starts_with("//")).collect();
        if code.iter().any(|line| SIGNS.iter().any(|sign| line.contains(sign))) {
            let strings = code.iter().flat_map(|line| line.split('"').skip(1).step_by(2));
            events.extend(strings.filter(|string| is_event(string)).map(str::to_owned));
        }
    }
    events
}

fn is_event(string: &str) -> bool {
    /// They start the names of system collections and of configuration keys.
    const OTHER_NOUNS: [&str; 2] = ["knot", "server"];
    const EXTENSIONS: [&str; 7] = ["css", "html", "js", "json", "svg", "token", "toml"];
    let is_word = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || "-_".contains(c));
    let Some((noun, verb)) = string.split_once('.') else { return false };
    is_word(noun) && is_word(verb) && !OTHER_NOUNS.contains(&noun) && !EXTENSIONS.contains(&verb)
}

/// The Rust files of all crates below `server`, without those of tests.
fn production_files() -> Vec<PathBuf> {
    let is_production = |file: &PathBuf| {
        let has = |name: &str| file.strip_prefix(root()).unwrap().iter().any(|part| part == name);
        file.extension().is_some_and(|extension| extension == "rs") && has("src") && !has("tests") && !has("tests.rs")
    };
    support::files_in(&root().join("server")).into_iter().filter(is_production).collect()
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

//! Mutants as cargo-mutants lists them.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use serde::Deserialize;

use crate::Failed;

/// One change to the engine's source: `replacement` takes the place of the text at `span`.
#[derive(Debug)]
pub(crate) struct Mutant {
    /// The value of `KNOT_MUTANT` that selects this mutant. It starts at 1, because 0 is the unmutated engine.
    pub(crate) number: usize,
    pub(crate) file: String,
    pub(crate) span: Span,
    name: String,
    replacement: String,
    function: Option<Function>,
    /// The function body that contains the mutant; `None` in a constant.
    pub(crate) body: Option<Body>,
}

/// The body of the outermost function that contains a mutant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Body {
    pub(crate) span: Span,
    /// The whole function, including its signature.
    pub(crate) function: Span,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Function {
    #[serde(rename = "function_name")]
    name: String,
    return_type: String,
    span: Span,
}

/// A range of source text. The end is exclusive.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    start: Position,
    end: Position,
}

/// A position in a source file. Lines and columns count from 1, and columns count characters.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    line: usize,
    column: usize,
}

/// An entry of `cargo mutants --list --json`.
#[derive(Debug, Deserialize)]
struct Listed {
    file: String,
    function: Option<Function>,
    genre: String,
    replacement: String,
    span: Span,
}

impl Span {
    /// The bytes that the span covers in `text`, the content of its file.
    pub(crate) fn byte_range(self, text: &str) -> Range<usize> {
        self.start.byte_offset(text)..self.end.byte_offset(text)
    }

    pub(crate) fn contains(self, other: Self) -> bool {
        self.start <= other.start && other.end <= self.end
    }
}

impl Position {
    fn byte_offset(self, text: &str) -> usize {
        let line_start: usize = text.split_inclusive('\n').take(self.line - 1).map(str::len).sum();
        let rest = &text[line_start..];
        line_start + rest.char_indices().nth(self.column - 1).map_or(rest.len(), |(offset, _)| offset)
    }
}

impl Mutant {
    /// Whether the mutant can be one arm of a `match` on the switch. Constants cannot read the switch, and `impl Trait`
    /// needs the same type in all arms.
    pub(crate) fn is_switchable(&self) -> bool {
        let Some(function) = &self.function else { return false };
        self.body.is_some() && !function.return_type.contains("impl ")
    }

    /// The name of the mutated function, without its type.
    pub(crate) fn function_name(&self) -> Option<&str> {
        let name = &self.function.as_ref()?.name;
        Some(name.rsplit("::").next().unwrap_or(name))
    }

    /// `text[part]` with the mutation applied.
    pub(crate) fn apply(&self, text: &str, part: Range<usize>) -> String {
        let span = self.span.byte_range(text);
        [&text[part.start..span.start], &self.replacement, " ", &text[span.end..part.end]].concat()
    }
}

impl fmt::Display for Mutant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, span, name, .. } = self;
        write!(f, "{file}:{}:{}: {name}", span.start.line, span.start.column)
    }
}

impl Listed {
    /// Whether the mutant replaces the whole body of a function with a value.
    fn replaces_body(&self) -> bool {
        self.genre == "FnValue"
    }

    /// Whether the mutant lies in a planted bug. The campaign disables those, so mutating them has no effect.
    fn is_planted_bug(&self, text: &str) -> bool {
        let span = self.span.byte_range(text);
        let statement_start = text[..span.start].rfind(';').map_or(0, |end| end + 1);
        !self.replaces_body() && text[statement_start..span.start].contains("planted!(")
    }

    fn name(&self, text: &str) -> String {
        let Self { function, replacement, span, .. } = self;
        let function = function.as_ref().map_or("a constant", |function| &function.name);
        if self.replaces_body() {
            return format!("replace {function} with {replacement}");
        }

        let replaced = text[span.byte_range(text)].split_whitespace().collect::<Vec<_>>().join(" ");
        match &replacement[..] {
            "" => format!("delete {replaced} in {function}"),
            _ => format!("replace {replaced} with {replacement} in {function}"),
        }
    }
}

/// Lists all mutants of the engine, except those in planted bugs.
pub(crate) fn list(workspace: &Path) -> Result<Vec<Mutant>, Failed> {
    let listed = run_cargo_mutants(workspace)?;
    let bodies = Bodies::new(&listed);

    let mut mutants = Vec::new();
    for (listed, number) in listed.into_iter().zip(1..) {
        let text = std::fs::read_to_string(workspace.join(&listed.file))?;
        if listed.is_planted_bug(&text) {
            continue;
        }

        let name = listed.name(&text);
        let Listed { file, function, span, replacement, .. } = listed;
        let body = function.as_ref().and_then(|function| bodies.outermost(&file, function));
        mutants.push(Mutant { number, file, span, name, replacement, function, body });
    }
    Ok(mutants)
}

fn run_cargo_mutants(workspace: &Path) -> Result<Vec<Listed>, Failed> {
    let arguments = ["mutants", "--list", "--json", "--package", "knot-engine"];
    let output = Command::new("cargo").args(arguments).current_dir(workspace).output()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{stderr}(to install it: cargo install --locked cargo-mutants)").into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// The span of each function's body, by the file and the span of the whole function.
struct Bodies(BTreeMap<(String, Span), Span>);

impl Bodies {
    /// Finds the bodies without parsing Rust: a mutant that replaces a whole body has that body's span.
    fn new(listed: &[Listed]) -> Self {
        let mut bodies = BTreeMap::new();
        for entry in listed {
            if entry.replaces_body()
                && let Some(function) = &entry.function
            {
                bodies.insert((entry.file.clone(), function.span), entry.span);
            }
        }
        Self(bodies)
    }

    /// The body of `function`, or of the outermost function in which it is nested.
    fn outermost(&self, file: &str, function: &Function) -> Option<Body> {
        let own = *self.0.get(&(file.to_owned(), function.span))?;
        let enclosing = self.0.iter().filter(|((other_file, _), body)| other_file == file && body.contains(own));
        let ((_, function), body) = enclosing.min_by_key(|(_, body)| (body.start, std::cmp::Reverse(body.end)))?;
        Some(Body { span: *body, function: *function })
    }
}

/// Draws `count` of the selected mutants. With the same seed, a larger sample extends a smaller one.
pub(crate) fn sample_mutants(
    known: &[Mutant],
    seed: u64,
    is_selected: impl Fn(&str) -> bool,
    count: usize,
) -> Vec<&Mutant> {
    let rank = |mutant: &Mutant| *blake3::hash(format!("{seed} {mutant}").as_bytes()).as_bytes();
    let mut selected: Vec<_> = known.iter().filter(|mutant| is_selected(&mutant.to_string())).collect();
    selected.sort_by_key(|mutant| rank(mutant));
    selected.truncate(count);
    selected
}

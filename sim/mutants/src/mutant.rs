//! Mutants as cargo-mutants lists them.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use serde::Deserialize;

use crate::Failed;

#[derive(Debug)]
pub(crate) struct Mutant {
    /// Starts at 1; 0 is the unmutated engine.
    pub(crate) number: usize,
    pub(crate) file: String,
    pub(crate) span: Span,
    name: String,
    replacement: String,
    function: Option<Function>,
    /// `None` in a constant.
    pub(crate) place: Option<Body>,
}

/// The outermost function that contains a mutant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Body {
    pub(crate) span: Span,
    pub(crate) function: Span,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Function {
    #[serde(rename = "function_name")]
    name: String,
    return_type: String,
    span: Span,
}

/// One-based; the end is exclusive.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    start: Place,
    end: Place,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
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
    pub(crate) fn of(self, text: &str) -> Range<usize> {
        let offset = |place: Place| {
            let before: usize = text.split_inclusive('\n').take(place.line - 1).map(str::len).sum();
            let line = &text[before..];
            before + line.char_indices().nth(place.column - 1).map_or(line.len(), |(offset, _)| offset)
        };
        offset(self.start)..offset(self.end)
    }

    pub(crate) fn holds(self, other: Self) -> bool {
        self.start <= other.start && other.end <= self.end
    }
}

impl Mutant {
    /// Constants cannot read the switch, and `impl Trait` needs the same type in all arms.
    pub(crate) fn is_switchable(&self) -> bool {
        let function = self.function.as_ref().filter(|_| self.place.is_some());
        function.is_some_and(|function| !function.return_type.contains("impl "))
    }

    pub(crate) fn function_name(&self) -> Option<&str> {
        let name = &self.function.as_ref()?.name;
        Some(name.rsplit("::").next().unwrap_or(name))
    }

    /// `text[part]` with the mutation applied.
    pub(crate) fn changed(&self, text: &str, part: Range<usize>) -> String {
        let span = self.span.of(text);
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
    /// Planted bugs are disabled in the campaign, so mutating them has no effect.
    fn is_planted_bug(&self, text: &str) -> bool {
        let span = self.span.of(text);
        let statement = text[..span.start].rfind(';').map_or(0, |end| end + 1);
        self.genre != "FnValue" && text[statement..span.start].contains("planted!(")
    }

    fn name(&self, text: &str) -> String {
        let Self { function, genre, replacement, span, .. } = self;
        let function = function.as_ref().map_or("a constant", |function| &function.name);
        if genre == "FnValue" {
            return format!("replace {function} with {replacement}");
        }
        let replaced = text[span.of(text)].split_whitespace().collect::<Vec<_>>().join(" ");
        match &replacement[..] {
            "" => format!("delete {replaced} in {function}"),
            _ => format!("replace {replaced} with {replacement} in {function}"),
        }
    }
}

pub(crate) fn listed(workspace: &Path) -> Result<Vec<Mutant>, Failed> {
    let arguments = ["mutants", "--list", "--json", "--package", "knot-engine"];
    let output = Command::new("cargo").args(arguments).current_dir(workspace).output()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{stderr}(to install it: cargo install --locked cargo-mutants)").into());
    }
    let listed: Vec<Listed> = serde_json::from_slice(&output.stdout)?;
    let mut bodies: BTreeMap<(String, Span), Span> = BTreeMap::new();
    for Listed { file, function, genre, span, .. } in &listed {
        if let (Some(function), "FnValue") = (function, &genre[..]) {
            bodies.insert((file.clone(), function.span), *span);
        }
    }
    // A nested function belongs to the outer body.
    let place = |file: &str, function: &Function| {
        let all = bodies.iter().filter(|((other, _), _)| other == file);
        let own = bodies.get(&(file.to_owned(), function.span))?;
        let holding = all.filter(|(_, body)| body.holds(*own));
        let outermost = holding.min_by_key(|(_, body)| (body.start, std::cmp::Reverse(body.end)));
        outermost.map(|((_, function), body)| Body { span: *body, function: *function })
    };
    let mut mutants = Vec::new();
    for (listed, number) in listed.into_iter().zip(1..) {
        let text = std::fs::read_to_string(workspace.join(&listed.file))?;
        if listed.is_planted_bug(&text) {
            continue;
        }
        let name = listed.name(&text);
        let Listed { file, function, span, replacement, .. } = listed;
        let place = function.as_ref().and_then(|function| place(&file, function));
        mutants.push(Mutant { number, file, span, name, replacement, function, place });
    }
    Ok(mutants)
}

/// A seeded sample. A larger `count` extends a smaller one.
pub(crate) fn drawn(known: &[Mutant], seed: u64, is_selected: impl Fn(&str) -> bool, count: usize) -> Vec<&Mutant> {
    let draw = |mutant: &Mutant| *blake3::hash(format!("{seed} {mutant}").as_bytes()).as_bytes();
    let mut selected: Vec<_> = known.iter().filter(|mutant| is_selected(&mutant.to_string())).collect();
    selected.sort_by_key(|mutant| draw(mutant));
    selected.truncate(count);
    selected
}

//! Rewrites function bodies into a `match` with one arm per mutant.
//!
//! If mutant 7 replaces `+` with `-`, the body `a + b` becomes:
//!
//! ```text
//! match crate::mutants::active() {
//!     7 => { a - b }
//!     _ => { a + b }
//! }
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use crate::Failed;
use crate::mutant::{Body, Mutant};
use crate::tree::Tree;

const ROOT: &str = "engine/src/lib.rs";
/// The source of the module that tells the engine which mutant is active.
const SWITCH: &str = r#"
/// The active mutant, or 0.
pub(crate) fn active() -> usize {
    static ACTIVE: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| {
        std::env::var("KNOT_MUTANT").map_or(0, |number| number.parse().expect("the number of a change"))
    });
    *ACTIVE
}
"#;

/// Where the code of a mutant lies in the rewritten source, so that a compile error can be traced to it.
#[derive(Debug)]
pub(crate) struct Arm {
    pub(crate) mutant: usize,
    pub(crate) file: String,
    /// The line numbers, counted from 1.
    pub(crate) lines: Range<usize>,
}

/// Writes the mutants into the workspace copy.
pub(crate) fn write(tree: &Tree, mutants: &[&Mutant]) -> Result<Vec<Arm>, Failed> {
    let mut files: BTreeMap<&str, BTreeMap<Body, Vec<&Mutant>>> = BTreeMap::new();
    for mutant in mutants {
        if let Some(body) = mutant.body {
            files.entry(&mutant.file).or_default().entry(body).or_default().push(mutant);
        }
    }

    let mut changed = BTreeMap::new();
    let mut arms = Vec::new();
    for (file, bodies) in files {
        let text = rewrite_file(file, tree.original(file)?, &bodies, &mut arms);
        changed.insert(file.to_owned(), text);
    }

    // Add the switch as a module of the engine, whose root file may have mutants too.
    changed.insert("engine/src/mutants.rs".to_owned(), SWITCH.to_owned());
    let root = match changed.remove(ROOT) {
        Some(rewritten) => rewritten,
        None => tree.original(ROOT)?.to_owned(),
    };
    changed.insert(ROOT.to_owned(), format!("{root}\nmod mutants;\n"));

    tree.write(&changed)?;
    Ok(arms)
}

/// Returns `text` with a `match` in each of the `bodies`, and appends the location of each mutant to `arms`.
fn rewrite_file(file: &str, text: &str, bodies: &BTreeMap<Body, Vec<&Mutant>>, arms: &mut Vec<Arm>) -> String {
    let mut new = String::new();
    let mut copied_up_to = 0;
    for (Body { span, function }, mutants) in bodies {
        let body = span.byte_range(text);
        let signature_start = function.byte_range(text).start;
        new.push_str(&text[copied_up_to..signature_start]);
        // A `const fn` cannot read the switch. The build fails if a constant needs the function.
        new.push_str(&text[signature_start..body.start].replacen("const fn", "fn", 1));

        new.push_str("match crate::mutants::active() {\n");
        for mutant in mutants {
            let first = next_line_number(&new);
            new.push_str(&format!("{} => {{\n{}\n}}\n", mutant.number, mutant.apply(text, body.clone())));
            arms.push(Arm { mutant: mutant.number, file: file.to_owned(), lines: first..next_line_number(&new) });
        }
        new.push_str(&format!("_ => {{\n{}\n}}\n}}\n", &text[body.clone()]));
        copied_up_to = body.end;
    }

    new.push_str(&text[copied_up_to..]);
    new
}

fn next_line_number(text: &str) -> usize {
    text.matches('\n').count() + 1
}

//! Repository lints.

use std::fs;
use std::path::{Path, PathBuf};

/// Generated content.
const SKIPPED: [&str; 6] = [".git", "target", "node_modules", "corpus", "artifacts", "knot-data"];
/// Sources of I/O and nondeterminism.
const NOT_IN_ENGINE: [&str; 12] = [
    "HashMap",
    "HashSet",
    "Instant::now",
    "SystemTime",
    "getrandom",
    "rand::",
    "std::env",
    "std::fs",
    "std::net",
    "std::process",
    "std::thread",
    "tokio",
];

struct Source {
    path: PathBuf,
    text: String,
}

impl Source {
    fn is(&self, extension: &str) -> bool {
        self.path.extension().is_some_and(|found| found == extension)
    }

    /// Numbered lines without comments.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let numbered = self.text.lines().enumerate().map(|(at, line)| (at + 1, line));
        numbered.filter(|(_, line)| !line.trim_start().starts_with("//"))
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Excludes this file, which contains the banned patterns.
fn sources() -> Vec<Source> {
    let mut found = Vec::new();
    let mut folders = vec![root().to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() && !SKIPPED.contains(&name.as_str()) {
                folders.push(path);
            } else if path.is_file()
                && name != "tidy.rs"
                && let Ok(text) = fs::read_to_string(&path)
            {
                found.push(Source { path: path.strip_prefix(root()).unwrap().to_owned(), text });
            }
        }
    }
    assert!(found.len() > 50, "the repository is not where it was expected: {}", root().display());
    found.sort_by(|one, other| one.path.cmp(&other.path));
    found
}

fn check(broken: impl Fn(&Source, &mut Vec<String>)) {
    let mut complaints = Vec::new();
    for source in sources() {
        let mut found = Vec::new();
        broken(&source, &mut found);
        complaints.extend(found.into_iter().map(|complaint| format!("{}:{complaint}", source.path.display())));
    }
    assert!(complaints.is_empty(), "\n{}\n", complaints.join("\n"));
}

/// Checks that each module of `folder` uses only the modules before it in `layers`. `path` is the folder's path in
/// Rust. `reexported` lists the released names that a lower module re-exports, each with the module that defines it.
fn check_import_order(folder: &str, path: &str, layers: &[&str], reexported: &[(&str, &str)]) {
    let order: Vec<&str> = layers.iter().flat_map(|layer| layer.split(' ')).collect();
    check(|source, complaints| {
        let Some(inside) = source.path.strip_prefix(folder).ok().filter(|_| source.is("rs")) else { return };
        let (depth, first) = (inside.components().count(), inside.iter().next().unwrap().to_string_lossy());
        let Some(own) = order.iter().position(|module| *module == first.trim_end_matches(".rs")) else {
            return complaints.push("1: belongs to no layer".to_owned());
        };
        let higher = &order[own + 1..];
        // A `pub use` keeps a released name in its place.
        let code = source.code().take_while(|(_, line)| *line != "mod tests {");
        for (number, line) in code.filter(|(_, line)| !line.trim_start().starts_with("pub use crate::")) {
            for (at, path) in [path, &"super::".repeat(depth)].into_iter().flat_map(|path| line.match_indices(path)) {
                let rest = &line[at + path.len()..];
                let names = rest.split(|c: char| !c.is_alphanumeric());
                let mut modules = names.take(if rest.starts_with('{') { usize::MAX } else { 1 });
                if modules.any(|name| higher.contains(&name)) {
                    complaints.push(format!("{number}: {} may not use {path}{rest}", order[own]));
                }
            }
            for (name, home) in reexported.iter().filter(|(name, home)| higher.contains(home) && line.contains(name)) {
                complaints.push(format!("{number}: {} may not use {name}, which belongs to {home}", order[own]));
            }
        }
    });
}

#[test]
fn no_placeholders_remain() {
    const LEFT: [&str; 6] = ["todo!", "unimplemented!", "dbg!", "#[ignore", "TODO", "FIXME"];
    check(|source, complaints| {
        if !source.is("rs") {
            return;
        }
        for (number, line) in source.text.lines().enumerate() {
            for left in LEFT.iter().filter(|left| line.contains(**left)) {
                complaints.push(format!("{}: {left}", number + 1));
            }
        }
    });
}

#[test]
fn assertions_hold_in_every_build() {
    check(|source, complaints| {
        for (number, line) in source.code() {
            if source.is("rs") && line.trim_start().starts_with("debug_assert") {
                complaints.push(format!("{number}: no profile checks debug assertions; use assert!"));
            }
        }
    });
}

#[test]
fn lints_are_silenced_with_a_reason() {
    check(|source, complaints| {
        if !source.is("rs") {
            return;
        }
        for opening in ["[allow(", "[expect("] {
            for (at, _) in source.text.match_indices(opening) {
                let attribute = &source.text[at..];
                let attribute = &attribute[..attribute.find(")]").unwrap_or(attribute.len())];
                if !attribute.contains("reason = \"") {
                    let number = source.text[..at].lines().count();
                    complaints.push(format!("{number}: {opening}..)] without a reason"));
                }
            }
        }
    });
}

#[test]
fn the_engine_reads_no_clock_and_iterates_over_no_hash_map() {
    check(|source, complaints| {
        if !source.is("rs") || !source.path.starts_with("engine/src") {
            return;
        }
        for (number, line) in source.code() {
            for banned in NOT_IN_ENGINE.iter().filter(|banned| line.contains(**banned)) {
                complaints.push(format!("{number}: {banned} in the engine"));
            }
        }
    });
}

/// Without `biased`, tokio picks among ready branches at random, so a seed would have several traces.
#[test]
fn simulated_code_selects_in_a_fixed_order() {
    const SIMULATED: [&str; 7] = [
        "embed/src",
        "server/node/src",
        "server/domain/src",
        "server/routes/src",
        "server/client/src",
        "server/src/run",
        "sim/src",
    ];
    /// Streams into real containers, real processes, and tests.
    const NOT_SIMULATED: [&str; 5] = ["/inside/", "/web_ports/", "/processes", "sim/src/exec", "/tests.rs"];

    check(|source, complaints| {
        let path = source.path.to_string_lossy();
        let is_in = |parts: &[&str]| parts.iter().any(|part| path.contains(part));
        if !source.is("rs") || !is_in(&SIMULATED) || is_in(&NOT_SIMULATED) {
            return;
        }

        let code: Vec<_> = source.code().take_while(|(_, line)| *line != "mod tests {").collect();
        for [(number, line), (_, next)] in code.array_windows() {
            if line.ends_with("select! {") && next.trim() != "biased;" {
                complaints.push(format!("{number}: select! without `biased;`"));
            }
        }
    });
}

#[test]
fn the_parts_of_the_replica_import_in_one_direction() {
    const PARTS: [&str; 9] =
        ["store", "open", "readers", "rebase", "retention", "recovery", "leaf", "archive", "replica"];
    check(|source, complaints| {
        let Ok(inside) = source.path.strip_prefix("engine/src/replication") else { return };
        let (depth, first) = (inside.components().count(), inside.iter().next().unwrap().to_string_lossy());
        let Some(own) = PARTS.iter().position(|part| *part == first.trim_end_matches(".rs")) else {
            return complaints.push("1: belongs to no part".to_owned());
        };
        for (number, line) in source.code() {
            for (at, path) in
                ["replication::", &"super::".repeat(depth)].into_iter().flat_map(|path| line.match_indices(path))
            {
                let name = line[at + path.len()..].split(|c: char| !c.is_alphanumeric()).next().unwrap();
                // Names that the root exports would hide their part.
                let is_root = path == "replication::" && !PARTS.contains(&name);
                if is_root || PARTS[own + 1..].contains(&name) {
                    complaints.push(format!("{number}: {} may not use {path}{name}", PARTS[own]));
                }
            }
        }
    });
}

#[test]
fn the_modules_of_the_simulator_import_in_one_direction() {
    const LAYERS: [&str; 5] = [
        "draw scenario library",
        "primitives models observation checker compat results",
        "engines harness swarm servers store references machine exec processes search",
        "analysis application",
        "cli main lib",
    ];
    const FOLDERS: [(&str, &str); 7] = [
        ("primitives", "histogram jobs shared"),
        ("models", "later wire disk network workload edits ledger tap hostile node triggers"),
        ("observation", "state watch trace spread coverage"),
        ("compat", "costs parts"),
        ("results", "recording report panics"),
        ("search", "netcheck level input campaign recorder shrink chaos matrix"),
        ("swarm", "scenario draw history clients checkers features timeline outcome"),
    ];

    check_import_order("sim/src", "crate::", &LAYERS, &[]);
    for (folder, order) in FOLDERS {
        check_import_order(&format!("sim/src/{folder}"), &format!("crate::{folder}::"), &[order], &[]);
    }

    // A re-export of the crate root, or a group of imports, would hide a module from the checks above.
    let modules: Vec<&str> = LAYERS.iter().flat_map(|layer| layer.split(' ')).collect();
    check(|source, complaints| {
        if !source.is("rs") || !source.path.starts_with("sim/src") {
            return;
        }
        for (number, line) in source.code() {
            for rest in line.split("crate::").skip(1) {
                let name = rest.split(|c: char| !c.is_alphanumeric()).next().unwrap();
                if !modules.contains(&name) {
                    complaints.push(format!("{number}: crate::{rest} must begin with the module that defines it"));
                }
            }
        }
    });
}

#[test]
fn the_layers_of_the_domain_import_in_one_direction() {
    const LAYERS: [&str; 7] = [
        "defects durations excerpt marks unicode",
        "clock records audit elapsed",
        "accounts",
        "collections documents",
        "coordinator leaves backup certificates",
        "templates spaces",
        "registry service wiring compat fixture lib",
    ];
    const REEXPORTED: [(&str, &str); 6] = [
        ("records::kind", "accounts"),
        ("TEMPLATES_MAX", "templates"),
        ("records::registry", "registry"),
        ("Accounts", "service"),
        ("coordinator::coordinate", "wiring"),
        ("leaves::attach", "wiring"),
    ];
    check_import_order("server/domain/src", "crate::", &LAYERS, &REEXPORTED);
}

/// The order of the layers keeps the store from the modules `templates` and `spaces`. This keeps it from their crate.
#[test]
fn the_store_does_not_use_the_crate_of_the_spaces() {
    /// The modules above the store.
    const ABOVE: [&str; 6] = ["templates", "spaces", "registry", "service", "wiring", "compat"];
    /// Released variants of `Refusal` contain these two types.
    const ALLOWED: [(&str, &str); 2] = [
        ("accounts/refusal.rs", "use knot_spaces::placement::Unplaceable;"),
        ("accounts/refusal.rs", "use knot_spaces::templates::Complaint;"),
    ];

    check(|source, complaints| {
        let Ok(inside) = source.path.strip_prefix("server/domain/src") else { return };
        if ABOVE.iter().any(|module| inside.with_extension("").starts_with(module)) {
            return;
        }
        for (number, line) in source.code() {
            let is_allowed = ALLOWED.iter().any(|(file, import)| inside == Path::new(file) && line == *import);
            if line.contains("knot_spaces") && !is_allowed {
                complaints.push(format!("{number}: the store may not use knot_spaces"));
            }
        }
    });
}

#[test]
fn the_layers_of_a_document_import_in_one_direction() {
    const FOLDER: &str = "engine/src/documents/automerge";
    const PATH: &str = "crate::documents::automerge::";
    const LAYERS: [&str; 10] =
        ["format", "trees", "read", "state", "creations", "legacy", "write", "corrections", "document", "replay"];
    const REEXPORTED: [(&str, &str); 5] = [
        ("Plan", "write"),
        ("AutomergeDocument", "document"),
        ("documents::replay", "replay"),
        ("Additions", "replay"),
        ("Branch", "replay"),
    ];
    check_import_order(FOLDER, PATH, &LAYERS, &REEXPORTED);

    // A group of imports that spans lines would hide a layer from the check above.
    check(|source, complaints| {
        if !source.path.starts_with(FOLDER) {
            return;
        }
        for (number, line) in source.code() {
            if line.ends_with("automerge::{") && line.contains(PATH) {
                complaints.push(format!("{number}: each import must begin with its layer"));
            }
        }
    });
}

#[test]
fn linux_only_calls_stay_in_the_os_modules() {
    const LINUX_ONLY: [&str; 7] =
        ["cfg(target_os", "cfg!(target_os", "os::linux", "\"/proc/", "\"/sys/", "set_tcp_user_timeout", "fadvise"];
    check(|source, complaints| {
        let is_shipped = ["server", "netcheck"].iter().any(|folder| source.path.starts_with(folder))
            && source.path.iter().any(|part| part == "src");
        if !source.is("rs") || !is_shipped || source.path.iter().any(|part| part == "os.rs" || part == "os") {
            return;
        }
        for (number, line) in source.code() {
            for call in LINUX_ONLY.iter().filter(|call| line.contains(**call)) {
                complaints.push(format!("{number}: {call} outside os.rs, which gives it a fallback"));
            }
        }
    });
}

#[test]
fn redb_is_pinned_because_we_read_its_private_layout() {
    let manifest: toml::Table = fs::read_to_string(root().join("Cargo.toml")).unwrap().parse().unwrap();
    let wanted = manifest["workspace"]["dependencies"]["redb"].as_str().unwrap();
    assert!(wanted.starts_with('=') && wanted.split('.').count() == 3, "redb = {wanted:?} allows other versions");
}

/// Every public item is released for good, so a change to their number must be a decision. Prefer a private item, or
/// `#[doc(hidden)]` for one that only our own crates need. Internal crates are not listed.
#[test]
fn the_public_surface_does_not_grow_unnoticed() {
    const ITEMS: [(&str, usize); 13] = [
        ("embed/src", 31),
        ("engine/src", 613),
        ("engine/testkit/src", 214),
        ("netcheck/src", 108),
        ("server/api/src", 300),
        ("server/client/src", 186),
        ("server/commit/src", 1),
        ("server/domain/src", 703),
        ("server/http/src", 6),
        ("server/node/src", 374),
        ("server/spaces/src", 234),
        ("server/src", 73),
        ("sim/src", 270),
    ];

    let sources = sources();
    let count = |folder| {
        sources.iter().filter(|source| source.is("rs") && source.path.starts_with(folder)).map(public_items).sum()
    };
    let mut complaints = Vec::new();
    for (folder, recorded) in ITEMS {
        let found: usize = count(folder);
        if found != recorded {
            complaints.push(format!("{folder} has {found} public items, and tidy.rs records {recorded}"));
        }
    }
    assert!(complaints.is_empty(), "\n{}\n", complaints.join("\n"));
}

/// Counts the `pub` types, functions, constants and modules that are not themselves hidden. The lint `unreachable_pub`
/// keeps `pub` off items that no other crate can name.
fn public_items(source: &Source) -> usize {
    const KINDS: [&str; 9] = ["fn", "async", "const", "static", "struct", "enum", "trait", "type", "mod"];
    let mut count = 0;
    let mut is_hidden = false;
    for line in source.code().map(|(_, line)| line.trim_start()) {
        let kind = line.strip_prefix("pub ").and_then(|rest| rest.split(' ').next());
        if !is_hidden && kind.is_some_and(|kind| KINDS.contains(&kind)) {
            count += 1;
        }
        is_hidden = line == "#[doc(hidden)]" || (is_hidden && line.starts_with("#["));
    }
    count
}

#[test]
fn no_trailing_whitespace() {
    const WRITTEN: [&str; 4] = ["rs", "md", "toml", "sh"];
    check(|source, complaints| {
        if !WRITTEN.iter().any(|extension| source.is(extension)) {
            return;
        }
        for (number, line) in source.text.split('\n').enumerate() {
            if line.ends_with([' ', '\t', '\r']) {
                complaints.push(format!("{}: whitespace at the end", number + 1));
            }
        }
        if !source.text.ends_with('\n') || source.text.ends_with("\n\n") {
            complaints.push("the file does not end with one line break".to_owned());
        }
    });
}

#[test]
fn links_between_documents_lead_somewhere() {
    check(|source, complaints| {
        if !source.is("md") {
            return;
        }
        let ends = [("](", ')'), ("src=\"", '"'), ("srcset=\"", '"')];
        let begun = ends.iter().flat_map(|(begins, ends)| {
            source.text.match_indices(begins).map(|(at, begins)| (at, &source.text[at + begins.len()..], *ends))
        });
        for (at, target, ends) in begun {
            let target = &target[..target.find(ends).unwrap_or(0)];
            let path = target.split('#').next().unwrap_or_default();
            let folder = root().join(&source.path);
            if !path.is_empty() && !path.contains("://") && !folder.with_file_name(path).exists() {
                complaints.push(format!("{}: no {path}", source.text[..at].lines().count()));
            }
        }
    });
}

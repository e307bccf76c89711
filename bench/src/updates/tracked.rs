//! Documents whose present value the client knows.
//!
//! The client keeps each document as text, and overwrites a few bytes for an update. Serializing 100 kB for every
//! request would take processor time from the servers.

use std::fmt::Write as _;
use std::io;
use std::ops::Range;
use std::sync::LazyLock;

use serde_json::Value;

use super::cases::{Edit, Shape};
use crate::documents::mix;
use crate::knot::Patch;

/// `bench/data/README.md` has the source and the licence.
const REAL_LINES: &str = include_str!("../../data/browser-compat.jsonl");
/// The field of a real document that updates change.
const REAL_FIELD: &str = "version_added";
static REAL: LazyLock<Vec<RealDocument>> = LazyLock::new(|| REAL_LINES.lines().map(RealDocument::parse).collect());

/// Numbers start here, so that they keep their width.
const FIRST_NUMBER: u64 = 1_000_000_000;
/// The byte ranges of the two numbers in `{"count":1000000000,"version":1000000000,`, with which a generated document
/// begins.
const COUNT: Range<usize> = 9..19;
const VERSION: Range<usize> = 30..40;
const NAME_BYTES: usize = 24;
const YCSB_FIELDS: u64 = 10;
const YCSB_FIELD_BYTES: usize = 100;

/// A document with the value that the servers must hold.
#[derive(Debug)]
pub(super) struct Tracked {
    /// The document's name, as `collection/key`.
    pub(super) name: String,
    pub(super) json: String,
    shape: Shape,
    /// The text in the middle of `json` that [`Edit::PutElement`] changes.
    element: Range<usize>,
    /// In a real document, the fields that lead to `element`.
    path: &'static [String],
    increments: u64,
    updates: u64,
    rng: Rng,
}

/// Random numbers that follow from a seed.
#[derive(Debug)]
pub(super) struct Rng(pub(super) u64);

/// A document of the public set, with the initial values for the same fields of [`Tracked`].
#[derive(Debug)]
struct RealDocument {
    json: String,
    element: Range<usize>,
    path: Vec<String>,
}

impl Tracked {
    pub(super) fn new(shape: Shape, number: u64) -> Self {
        let mut rng = Rng(number);
        // As in YCSB, the order of the keys is unrelated to the order of their use.
        let name = format!("updates/k{:016x}", rng.next());

        let (json, element, path) = match shape {
            Shape::Generated { kilobytes } => {
                let (json, element) = generate(kilobytes * 1_000, &mut rng);
                (json, element, &[][..])
            }
            Shape::Real => {
                let real = &REAL[usize::try_from(number % REAL.len() as u64).expect("an index fits")];
                (real.json.clone(), real.element.clone(), real.path.as_slice())
            }
            Shape::Ycsb => (generate_ycsb(&mut rng), 0..0, &[][..]),
        };
        Self { name, json, shape, element, path, increments: 0, updates: 0, rng }
    }

    /// Changes `json`. Returns the patch that does the same, unless `edit` is a PUT.
    pub(super) fn update(&mut self, edit: Edit) -> Option<Patch> {
        self.updates += 1;
        match edit {
            Edit::PutField => {
                self.change_version();
                None
            }
            Edit::PutElement => {
                self.change_text(self.element.clone());
                None
            }
            Edit::Merge => Some(Patch::Merge(self.change_one_field())),
            Edit::Append => {
                let digit = self.updates % 10;
                self.json.insert_str(self.json.len() - "]}".len(), &format!(",{digit}"));
                Some(Patch::Json(format!(r#"[{{"op":"add","path":"/items/-","value":{digit}}}]"#)))
            }
            Edit::Increment => {
                self.increments += 1;
                self.json.replace_range(COUNT, &(FIRST_NUMBER + self.increments).to_string());
                Some(Patch::Increment(r#"{"pointer":"/count","by":1}"#.to_owned()))
            }
        }
    }

    /// Fails unless `found` is the present value. Spacing and the order of fields may differ.
    pub(super) fn check(&self, found: &[u8]) -> io::Result<()> {
        let parse = |json| serde_json::from_slice::<Value>(json).ok();
        if found == self.json.as_bytes() || parse(found).is_some_and(|found| Some(found) == parse(self.json.as_bytes()))
        {
            return Ok(());
        }
        Err(io::Error::other(format!("{} has a wrong value after {} updates", self.name, self.updates)))
    }

    /// Changes one field, and returns the merge patch that does the same.
    fn change_one_field(&mut self) -> String {
        match self.shape {
            Shape::Generated { .. } => format!(r#"{{"version":{}}}"#, self.change_version()),
            Shape::Real => {
                let mut patch = Value::from(self.change_text(self.element.clone()));
                for field in self.path.iter().rev() {
                    patch = Value::from_iter([(field.as_str(), patch)]);
                }
                patch.to_string()
            }
            Shape::Ycsb => {
                let start = format!(r#""field{}":""#, self.rng.next() % YCSB_FIELDS);
                let at = self.json.find(&start).expect("a record has all fields") + start.len();
                let text = self.change_text(at..at + YCSB_FIELD_BYTES);
                format!(r#"{{{start}{text}"}}"#)
            }
        }
    }

    fn change_version(&mut self) -> u64 {
        let version = FIRST_NUMBER + self.updates;
        self.json.replace_range(VERSION, &version.to_string());
        version
    }

    /// Overwrites `range` with random letters, and returns them.
    fn change_text(&mut self, range: Range<usize>) -> String {
        let text = self.rng.letters(range.len());
        self.json.replace_range(range, &text);
        text
    }
}

impl Rng {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = mix(self.0);
        self.0
    }

    fn letters(&mut self, length: usize) -> String {
        const LETTERS: &[u8; 52] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
        let bytes = std::iter::repeat_with(|| self.next()).flat_map(u64::to_le_bytes).take(length);
        bytes.map(|byte| char::from(LETTERS[usize::from(byte) % LETTERS.len()])).collect()
    }
}

impl RealDocument {
    /// Gives the middle [`REAL_FIELD`] a text of fixed width.
    fn parse(line: &str) -> Self {
        let mut value: Value = serde_json::from_str(line).expect("the real documents are JSON");
        let mut paths = find_paths(&value);
        let path = paths.swap_remove(paths.len() / 2);
        let marker = "#".repeat(NAME_BYTES);
        let target = path.iter().fold(&mut value, |value, field| &mut value[field]);
        *target = marker.as_str().into();

        let json = value.to_string();
        let at = json.find(&marker).expect("the marker was just set");
        Self { json, element: at..at + NAME_BYTES, path }
    }
}

/// The path of every [`REAL_FIELD`] that a merge patch can reach, which excludes those in lists.
fn find_paths(value: &Value) -> Vec<Vec<String>> {
    let mut paths = Vec::new();
    for (field, inner) in value.as_object().into_iter().flatten() {
        let rests = if field == REAL_FIELD { vec![Vec::new()] } else { find_paths(inner) };
        paths.extend(rests.into_iter().map(|rest| [vec![field.clone()], rest].concat()));
    }
    paths
}

/// A document of at least `bytes`, and the place of the name of its middle record.
fn generate(bytes: usize, rng: &mut Rng) -> (String, Range<usize>) {
    let mut json = format!(r#"{{"count":{FIRST_NUMBER},"version":{FIRST_NUMBER},"items":["#);
    let mut names = Vec::new();
    while json.len() < bytes {
        let _ = write!(json, r#"{{"id":{},"name":""#, names.len());
        names.push(json.len()..json.len() + NAME_BYTES);
        let name = rng.letters(NAME_BYTES);
        // A price never ends in zero, so every system returns it as it was written.
        let whole = rng.next() % 100;
        let tenths = rng.next() % 10;
        let _ = write!(json, r#"{name}","tags":["a","b"],"price":{whole}.{tenths}5,"ok":true}},"#);
    }

    // No comma may follow the last record.
    json.pop();
    (json + "]}", names.swap_remove(names.len() / 2))
}

fn generate_ycsb(rng: &mut Rng) -> String {
    let mut fields = Vec::new();
    for field in 0..YCSB_FIELDS {
        fields.push(format!(r#""field{field}":"{}""#, rng.letters(YCSB_FIELD_BYTES)));
    }
    format!("{{{}}}", fields.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(document: &Tracked) -> Value {
        serde_json::from_str(&document.json).unwrap()
    }

    #[test]
    fn generated_documents_have_their_sizes() {
        for kilobytes in [1, 10, 100] {
            let bytes = Tracked::new(Shape::Generated { kilobytes }, 7).json.len();
            assert!((kilobytes * 1_000..kilobytes * 1_000 + 100).contains(&bytes), "{bytes}");
        }
    }

    #[test]
    fn each_edit_changes_only_its_place() {
        for (edit, pointer) in [
            (Edit::PutField, "/version"),
            (Edit::PutElement, "/items/6/name"),
            (Edit::Merge, "/version"),
            (Edit::Append, "/items"),
            (Edit::Increment, "/count"),
        ] {
            let mut document = Tracked::new(Shape::Generated { kilobytes: 1 }, 7);
            let mut before = value(&document);
            document.update(edit);
            assert!(document.check(before.to_string().as_bytes()).is_err(), "{edit:?}");
            *before.pointer_mut(pointer).unwrap() = value(&document).pointer(pointer).unwrap().clone();
            document.check(format!("{before:#}").as_bytes()).unwrap();
        }
    }

    #[test]
    fn the_merge_patch_of_every_real_document_names_the_changed_field() {
        for number in 0..REAL.len() as u64 {
            let mut document = Tracked::new(Shape::Real, number);
            let Some(Patch::Merge(patch)) = document.update(Edit::Merge) else { panic!("no merge patch") };
            let leaf = |value: Value| document.path.iter().fold(&value, |value, field| &value[field]).clone();
            let sent = leaf(serde_json::from_str(&patch).unwrap());
            assert!(sent.is_string() && sent == leaf(value(&document)), "{patch}");
        }
    }
}

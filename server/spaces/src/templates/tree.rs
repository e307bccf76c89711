//! A common syntax tree for YAML and TOML, with byte spans.
//!
//! YAML anchors, aliases, merge keys and tags are unsupported, so a short input cannot expand into a large tree.

use std::borrow::Cow;
use std::ops::Range;

use saphyr_parser::{Event, Parser, ScalarStyle};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::lookalike;

const NODES_MAX: usize = 8_192;
const DEPTH_MAX: usize = 32;
/// Each closing bracket without indentation costs one more pass over the text.
const OUTDENTED_BRACKETS_MAX: usize = 32;

/// A value, and its bytes in the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) span: Range<usize>,
    pub(crate) value: Value,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Scalar {
        text: String,
        is_quoted: bool,
    },
    List(Vec<Node>),
    /// In source order, without duplicates.
    Map(Vec<(Name, Node)>),
}

/// A key of a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) span: Range<usize>,
    pub(crate) text: String,
}

/// An error at some bytes of the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Diagnostic {
    pub(crate) span: Range<usize>,
    /// Such as `ports[2].name`; empty for the root.
    pub(crate) path: String,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
}

impl Diagnostic {
    pub(crate) fn new(span: Range<usize>, message: impl Into<String>, hint: Option<&str>) -> Self {
        Self { span, path: String::new(), message: message.into(), hint: hint.map(str::to_owned) }
    }
}

impl Node {
    /// Whether this is YAML's null.
    pub(crate) fn is_nothing(&self) -> bool {
        match &self.value {
            Value::Scalar { text, is_quoted } => !is_quoted && matches!(text.as_str(), "" | "~" | "null"),
            Value::List(_) | Value::Map(_) => false,
        }
    }

    /// What the node is, in the words of an error.
    pub(crate) fn kind(&self) -> &'static str {
        match &self.value {
            Value::Scalar { .. } if self.is_nothing() => "nothing",
            Value::Scalar { .. } => "a single value",
            Value::List(_) => "a list",
            Value::Map(_) => "a table",
        }
    }
}

/// An unfinished YAML list or map.
struct Open {
    node: Node,
    /// The key awaiting its value.
    name: Option<Name>,
}

/// Parses YAML. Empty input yields an empty map.
pub(crate) fn yaml(text: &str) -> Result<Node, Diagnostic> {
    let mut text = Cow::Borrowed(text);
    for _ in 0..OUTDENTED_BRACKETS_MAX {
        let parsed = strict_yaml(&text);
        match parsed.as_ref().err().and_then(|error| with_bracket_joined(&text, error.span.start)) {
            Some(joined) => text = joined.into(),
            None => return parsed,
        }
    }
    strict_yaml(&text)
}

/// Moves a closing bracket at the start of a line up to the line before. All bytes keep their offsets.
///
/// YAML wants such a bracket indented further than its key. Most parsers do not, and people write it as in JSON.
fn with_bracket_joined(text: &str, at: usize) -> Option<String> {
    let (before, after) = text.split_at_checked(at)?;
    let content = before.trim_end_matches([' ', '\r', '\n']);
    let gap = &before[content.len()..];

    let may_have_comment = content.lines().last()?.contains(" #");
    if !after.starts_with([']', '}']) || !gap.contains('\n') || may_have_comment {
        return None;
    }
    Some([content, &" ".repeat(gap.len()), after].concat())
}

fn strict_yaml(text: &str) -> Result<Node, Diagnostic> {
    let offsets = Offsets::new(text);
    let mut builder = Builder::default();
    for event in Parser::new_from_str(text) {
        let (event, span) =
            event.map_err(|error| syntax_diagnostic(text, offsets.byte(error.marker().index()), error.info()))?;
        builder.handle_event(event, offsets.byte(span.start.index())..offsets.byte(span.end.index()))?;
    }

    let mut root = builder.root.unwrap_or(Node { span: 0..0, value: Value::Map(Vec::new()) });
    if root.is_nothing() {
        root.value = Value::Map(Vec::new());
    }
    Ok(root)
}

/// Builds a tree from the events of the YAML parser.
#[derive(Default)]
struct Builder {
    /// The lists and maps that have begun and not ended, the outermost first.
    open: Vec<Open>,
    root: Option<Node>,
    nodes: usize,
}

impl Builder {
    fn handle_event(&mut self, event: Event<'_>, span: Range<usize>) -> Result<(), Diagnostic> {
        match event {
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentEnd => Ok(()),
            Event::DocumentStart(_) if self.root.is_some() => {
                Err(Diagnostic::new(span, "only one document is allowed", Some("remove it and the `---`")))
            }
            Event::DocumentStart(_) => Ok(()),

            Event::Alias(_) => Err(alias_diagnostic(span)),
            Event::Scalar(_, _, anchor, _) | Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _)
                if anchor != 0 =>
            {
                Err(alias_diagnostic(span))
            }
            Event::Scalar(_, _, _, Some(_)) | Event::SequenceStart(_, Some(_)) | Event::MappingStart(_, Some(_)) => {
                Err(Diagnostic::new(span, "tags are not supported", Some("remove the `!` and what belongs to it")))
            }

            Event::Scalar(text, style, ..) => {
                self.begin(span, Value::Scalar { text: text.into_owned(), is_quoted: style != ScalarStyle::Plain })
            }
            Event::SequenceStart(..) => self.begin(span, Value::List(Vec::new())),
            Event::MappingStart(..) => self.begin(span, Value::Map(Vec::new())),
            Event::SequenceEnd | Event::MappingEnd => {
                let closed = self.open.pop().expect("what ends has begun");
                self.attach(closed.node)
            }
        }
    }

    /// Begins a node. A scalar is complete at once.
    fn begin(&mut self, span: Range<usize>, value: Value) -> Result<(), Diagnostic> {
        self.nodes += 1;
        if self.nodes > NODES_MAX || self.open.len() >= DEPTH_MAX {
            return Err(too_large(span));
        }

        let node = Node { span, value };
        match node.value {
            Value::List(_) | Value::Map(_) => self.open.push(Open { node, name: None }),
            Value::Scalar { .. } => self.attach(node)?,
        }
        Ok(())
    }

    /// Adds a complete node to its parent, or makes it the root. In a map, keys and values alternate.
    fn attach(&mut self, node: Node) -> Result<(), Diagnostic> {
        let Some(Open { node: parent, name }) = self.open.last_mut() else {
            self.root = Some(node);
            return Ok(());
        };

        parent.span.end = parent.span.end.max(node.span.end);
        match (&mut parent.value, name.take()) {
            (Value::List(items), _) => items.push(node),
            (Value::Map(entries), Some(name)) => entries.push((name, node)),
            (Value::Map(entries), None) => match node.value {
                Value::Scalar { text, .. } if entries.iter().any(|(earlier, _)| earlier.text == text) => {
                    let message = format!("`{text}` is a duplicate");
                    return Err(Diagnostic::new(node.span, message, Some("remove one of the two")));
                }
                Value::Scalar { text, .. } => *name = Some(Name { span: node.span, text }),
                Value::List(_) | Value::Map(_) => {
                    return Err(Diagnostic::new(node.span, "a name is a single word", Some("write `name: value`")));
                }
            },
            (Value::Scalar { .. }, _) => unreachable!("a single value is never open"),
        }
        Ok(())
    }
}

/// The diagnostic for an error of the YAML parser at the byte `at`.
fn syntax_diagnostic(text: &str, at: usize, message: &str) -> Diagnostic {
    let usual = "a value that contains `{`, `}`, `[`, `]`, `#` or `: ` has to be in quotes";
    let found = likely_cause(text, at);
    Diagnostic::new(at..at + 1, format!("invalid YAML: {message}"), Some(found.as_deref().unwrap_or(usual)))
}

/// Looks for a lookalike or tab near a syntax error. Parsers often report an adjacent line.
fn likely_cause(text: &str, at: usize) -> Option<String> {
    let before = text.get(..at).unwrap_or(text);
    let start = before.rfind('\n').map_or(0, |end| end + 1);
    let mut lines = text.get(start..).unwrap_or_default().lines();
    let line = lines.next();
    let next = lines.next().filter(|next| next.trim_start_matches(' ').starts_with('\t'));
    let previous = text.get(..start).and_then(|before| before.lines().last());
    [line, previous, next].into_iter().flatten().find_map(lookalike::line_hint)
}

fn alias_diagnostic(span: Range<usize>) -> Diagnostic {
    Diagnostic::new(span, "anchors and aliases are not supported", Some("write the value out wherever it is needed"))
}

fn too_large(span: Range<usize>) -> Diagnostic {
    let message = format!("more than {NODES_MAX} values, or more than {DEPTH_MAX} levels of nesting");
    Diagnostic::new(span, message, Some("simplify the file"))
}

/// The span of a path such as `ports[2].name`: that of its last key or list entry.
pub(crate) fn find(root: &Node, path: &str) -> Option<Range<usize>> {
    let mut node = root;
    let mut found = None;
    for word in path.split(['.', '[']) {
        match &node.value {
            Value::Map(entries) => {
                let (name, value) = entries.iter().find(|(name, _)| name.text == word)?;
                found = Some(name.span.clone());
                node = value;
            }
            Value::List(items) => {
                // The list stands in for an entry that it lacks.
                let item = word.strip_suffix(']').and_then(|at| items.get(at.parse::<usize>().ok()?));
                node = item.unwrap_or(node);
                found = Some(node.span.clone());
            }
            Value::Scalar { .. } => break,
        }
    }
    found
}

/// The value of the key `name`, if `root` is a map that has it.
pub(crate) fn value<'a>(root: &'a Node, name: &str) -> Option<&'a Node> {
    match &root.value {
        Value::Map(entries) => entries.iter().find(|(found, _)| found.text == name).map(|(_, node)| node),
        Value::Scalar { .. } | Value::List(_) => None,
    }
}

/// Converts JSON to a tree, in which all spans are empty.
pub(crate) fn json(value: &serde_json::Value) -> Node {
    let plain = |text: String| Value::Scalar { text, is_quoted: false };
    let value = match value {
        serde_json::Value::Null => plain(String::new()),
        serde_json::Value::Bool(flag) => plain(flag.to_string()),
        serde_json::Value::Number(number) => plain(number.to_string()),
        serde_json::Value::String(text) => Value::Scalar { text: text.clone(), is_quoted: true },
        serde_json::Value::Array(items) => Value::List(items.iter().map(json).collect()),
        serde_json::Value::Object(fields) => {
            let entry =
                |(name, value): (&String, &serde_json::Value)| (Name { span: 0..0, text: name.clone() }, json(value));
            Value::Map(fields.iter().map(entry).collect())
        }
    };
    Node { span: 0..0, value }
}

pub(crate) fn toml(text: &str) -> Result<Node, Diagnostic> {
    let table = DeTable::parse(text).map_err(|error| {
        let span = error.span().unwrap_or(0..0);
        let found = likely_cause(text, span.start);
        Diagnostic::new(span, format!("invalid TOML: {}", error.message()), found.as_deref())
    })?;
    let mut nodes = 0;
    from_toml_table(table.get_ref(), 0..text.len(), 0, &mut nodes)
}

fn from_toml_table(
    table: &DeTable<'_>,
    span: Range<usize>,
    depth: usize,
    nodes: &mut usize,
) -> Result<Node, Diagnostic> {
    let mut entries = Vec::new();
    for (name, value) in table.iter() {
        let name = Name { span: name.span(), text: name.get_ref().clone().into_owned() };
        entries.push((name, from_toml(value, depth + 1, nodes)?));
    }
    entries.sort_by_key(|(name, _)| name.span.start);
    Ok(Node { span, value: Value::Map(entries) })
}

fn from_toml(value: &Spanned<DeValue<'_>>, depth: usize, nodes: &mut usize) -> Result<Node, Diagnostic> {
    let span = value.span();
    *nodes += 1;
    if *nodes > NODES_MAX || depth > DEPTH_MAX {
        return Err(too_large(span));
    }

    let plain = |text: String| Value::Scalar { text, is_quoted: false };
    let value = match value.get_ref() {
        DeValue::String(text) => Value::Scalar { text: text.clone().into_owned(), is_quoted: true },
        DeValue::Integer(number) => {
            let number = i64::from_str_radix(&number.as_str().replace('_', ""), number.radix());
            plain(number.map_err(|_| Diagnostic::new(span.clone(), "this number is too large", None))?.to_string())
        }
        DeValue::Float(number) => plain(number.as_str().to_owned()),
        DeValue::Boolean(flag) => plain(flag.to_string()),
        DeValue::Datetime(time) => plain(time.to_string()),
        DeValue::Array(items) => {
            Value::List(items.iter().map(|item| from_toml(item, depth + 1, nodes)).collect::<Result<_, _>>()?)
        }
        DeValue::Table(table) => return from_toml_table(table, span, depth, nodes),
    };
    Ok(Node { span, value })
}

/// Maps character indexes to byte offsets.
struct Offsets {
    /// The offset of each character. It is empty for ASCII, where index and offset are equal.
    bytes: Vec<usize>,
    end: usize,
}

impl Offsets {
    fn new(text: &str) -> Self {
        let bytes = if text.is_ascii() { Vec::new() } else { text.char_indices().map(|(at, _)| at).collect() };
        Self { bytes, end: text.len() }
    }

    fn byte(&self, character: usize) -> usize {
        let at = if self.bytes.is_empty() { Some(character) } else { self.bytes.get(character).copied() };
        at.unwrap_or(self.end).min(self.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(node: &Node) -> String {
        match &node.value {
            Value::Scalar { text, is_quoted: true } => format!("{text:?}"),
            Value::Scalar { text, is_quoted: false } => text.clone(),
            Value::List(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(" ")),
            Value::Map(entries) => {
                let entries = entries.iter().map(|(name, value)| format!("{}={}", name.text, shown(value)));
                format!("{{{}}}", entries.collect::<Vec<_>>().join(" "))
            }
        }
    }

    #[test]
    fn yaml_and_toml_become_the_same_tree() {
        let from_yaml = yaml("name: \"a\"\nlist:\n  - 1\n  - \"two\"\ndeep: {on: true}\n").unwrap();
        let from_toml = toml("name = 'a'\nlist = [1, 'two']\ndeep = { on = true }\n").unwrap();
        assert_eq!(shown(&from_yaml), r#"{name="a" list=[1 "two"] deep={on=true}}"#);
        assert_eq!(shown(&from_toml), shown(&from_yaml));
        assert_eq!(shown(&yaml("").unwrap()), "{}");
        assert_eq!(shown(&yaml("# nothing\n").unwrap()), "{}");
    }

    #[test]
    fn a_closing_bracket_needs_no_indentation() {
        let text = "a: [\r\n  1,\r\n  2\r\n]\r\nb:\n  c: {\n    d: 3,\n  }\ne: 4\n";
        let root = yaml(text).unwrap();
        assert_eq!(shown(&root), "{a=[1 2] b={c={d=3}} e=4}");
        assert_eq!(&text[find(&root, "e").unwrap()], "e");
    }

    #[test]
    fn spans_are_byte_offsets() {
        let text = "é: ü\nimage: \"x\"\n";
        let Value::Map(entries) = yaml(text).unwrap().value else { panic!("no map") };
        let places: Vec<_> =
            entries.iter().map(|(name, node)| (&text[name.span.clone()], &text[node.span.clone()])).collect();
        assert_eq!(places, [("é", "ü"), ("image", "\"x\"")]);
    }

    #[test]
    fn unsupported_syntax_is_rejected() {
        for (text, place, wording) in [
            ("a: &x 1\nb: *x\n", "&x", "anchors and aliases"),
            ("a: !!str 1\n", "!!str", "tags"),
            ("a: 1\nb: 2\na: 3\n", "a", "duplicate"),
            ("a: 1\n---\nb: 2\n", "---", "one document"),
            ("[a]: 1\n", "[", "single word"),
            ("a: [1\n", "", "invalid YAML"),
            ("a: b: c\n", "", "invalid YAML"),
        ] {
            let diagnostic = yaml(text).unwrap_err();
            assert!(diagnostic.message.contains(wording), "{text}: {diagnostic:?}");
            assert!(place.is_empty() || text[diagnostic.span.clone()].starts_with(place), "{text}: {diagnostic:?}");
        }
        assert!(yaml(&"[".repeat(DEPTH_MAX + 2)).is_err());
        assert!(yaml(&"- 1\n".repeat(NODES_MAX + 1)).unwrap_err().message.contains("more than"));
        assert!(toml("a = 1\na = 2\n").unwrap_err().message.contains("invalid TOML"));
        assert!(toml("a = 99999999999999999999\n").unwrap_err().message.contains("too large"));
    }
}

//! The declarations in a template's `volumes`.
//!
//! They have two forms. A map has only names. A list has the settings of Nomad's volumes too:
//!
//! ```yaml
//! volumes:
//!   - {name: home, type: host, plugin_id: mkdir, parameters: {uid: 1000}}
//! ```

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::record::{Complaint, NAME_BYTES_MAX, VALUE_BYTES_MAX};
use super::schema::{Key, Kind, any};
use super::tree::{self, Diagnostic, Node};
use super::variables::has_references;

/// The plugin that Nomad has built in. Its volumes are plain folders.
pub(crate) const MKDIR: &str = "mkdir";
const ENTRIES_MAX: usize = 64;
const TEXT_BYTES_MAX: usize = 1024;

const MAP_FORM: [Key; 1] = [Key { name: "volumes", kind: Kind::Named(ENTRIES_MAX, &MAP_ENTRY) }];
/// `size` is accepted for other platforms and ignored.
const MAP_ENTRY: [Key; 1] = [Key { name: "size", kind: Kind::Any }];

const LIST_FORM: [Key; 1] = [Key { name: "volumes", kind: Kind::Tables(ENTRIES_MAX, &LIST_ENTRY) }];
const LIST_ENTRY: [Key; 11] = [
    Key { name: "name", kind: Kind::Text(TEXT_BYTES_MAX, any) },
    Key { name: "id", kind: Kind::Text(TEXT_BYTES_MAX, any) },
    Key { name: "type", kind: Kind::Text(TEXT_BYTES_MAX, volume_type) },
    Key { name: "plugin_id", kind: Kind::Text(TEXT_BYTES_MAX, any) },
    Key { name: "namespace", kind: Kind::Text(TEXT_BYTES_MAX, any) },
    Key { name: "capacity_min", kind: Kind::Text(TEXT_BYTES_MAX, |text| capacity_bytes(text).map(drop)) },
    Key { name: "capacity_max", kind: Kind::Text(TEXT_BYTES_MAX, |text| capacity_bytes(text).map(drop)) },
    Key { name: "capabilities", kind: Kind::Tables(ENTRIES_MAX, &CAPABILITY) },
    Key { name: "parameters", kind: Kind::Pairs(ENTRIES_MAX, VALUE_BYTES_MAX) },
    Key { name: "secrets", kind: Kind::Pairs(ENTRIES_MAX, VALUE_BYTES_MAX) },
    Key { name: "mount_options", kind: Kind::Table(&MOUNT_OPTIONS) },
];
const CAPABILITY: [Key; 2] = [
    Key { name: "access_mode", kind: Kind::Text(NAME_BYTES_MAX, any) },
    Key { name: "attachment_mode", kind: Kind::Text(NAME_BYTES_MAX, any) },
];
const MOUNT_OPTIONS: [Key; 2] = [
    Key { name: "fs_type", kind: Kind::Text(NAME_BYTES_MAX, any) },
    Key { name: "mount_flags", kind: Kind::Texts(ENTRIES_MAX, TEXT_BYTES_MAX, any) },
];

/// One volume of a template. Empty values select defaults.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Declaration {
    name: String,
    /// A second name by which a job file may request the volume.
    id: String,
    #[serde(rename = "type")]
    kind: String,
    plugin_id: String,
    pub(crate) namespace: String,
    capacity_min: String,
    capacity_max: String,
    pub(crate) capabilities: Vec<Capability>,
    pub(crate) parameters: BTreeMap<String, String>,
    pub(crate) secrets: BTreeMap<String, String>,
    pub(crate) mount_options: Option<MountOptions>,
}

/// One way in which a job may use a volume.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Capability {
    pub(crate) access_mode: String,
    pub(crate) attachment_mode: String,
}

/// How a CSI plugin mounts a volume.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct MountOptions {
    pub(crate) fs_type: String,
    pub(crate) mount_flags: Vec<String>,
}

/// Where Nomad keeps a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum VolumeType {
    /// On one node.
    #[default]
    Host,
    /// In a storage system, through a plugin of the Container Storage Interface.
    Csi,
}

impl VolumeType {
    /// The type as Nomad spells it.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::Csi => "csi",
        }
    }
}

impl Declaration {
    /// A volume with the default settings.
    pub(crate) fn from_name(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    pub(crate) fn name(&self) -> &str {
        if self.name.is_empty() { &self.id } else { &self.name }
    }

    /// Whether a job that requests `source` means this volume.
    pub(crate) fn is_called(&self, source: &str) -> bool {
        !source.is_empty() && (source == self.name || source == self.id)
    }

    /// Without a `type`, any plugin but [`MKDIR`] is a CSI plugin, as in upstream's templates.
    pub(crate) fn volume_type(&self) -> VolumeType {
        let is_csi = if self.kind.is_empty() { self.plugin() != MKDIR } else { self.kind == "csi" };
        if is_csi { VolumeType::Csi } else { VolumeType::Host }
    }

    pub(crate) fn plugin(&self) -> &str {
        if self.plugin_id.is_empty() { MKDIR } else { &self.plugin_id }
    }

    /// The least and the greatest size in bytes; 0 for a size that is not given.
    pub(crate) fn capacity_bytes(&self) -> (i64, i64) {
        (capacity_bytes(&self.capacity_min).unwrap_or(0), capacity_bytes(&self.capacity_max).unwrap_or(0))
    }

    /// Why Nomad cannot create the volume as it is declared: a message and a hint.
    pub(super) fn problem_on_nomad(&self) -> Option<(&'static str, &'static str)> {
        let (min_bytes, max_bytes) = self.capacity_bytes();
        if max_bytes > 0 && min_bytes > max_bytes {
            return Some(("has a `capacity_min` above its `capacity_max`", "swap them"));
        }
        // The other rules depend on the type.
        if has_references(&self.kind) || has_references(&self.plugin_id) {
            return None;
        }

        let is_mkdir_parameter = |name: &String| matches!(name.as_str(), "uid" | "gid" | "mode");
        match self.volume_type() {
            VolumeType::Csi if self.plugin() == MKDIR => {
                Some(("has no CSI plugin", "name one in `plugin_id`, or write `type: host`"))
            }
            VolumeType::Host if !self.secrets.is_empty() || self.mount_options.is_some() => {
                Some(("is a host volume, for which Nomad takes no `secrets` or `mount_options`", "remove them"))
            }
            VolumeType::Host if self.plugin() == MKDIR && !self.parameters.keys().all(is_mkdir_parameter) => {
                Some(("has a parameter that the plugin mkdir refuses", "use only `uid`, `gid` and `mode`"))
            }
            VolumeType::Host | VolumeType::Csi => None,
        }
    }

    /// Why a container's job cannot have the volume: a message and a hint.
    pub(super) fn problem_in_container(&self) -> Option<(&'static str, &'static str)> {
        if *self == Self::from_name(&self.name) {
            return None;
        }
        Some((
            "has settings that only a Nomad job file can use",
            "set `platform: nomad`, or declare it as `NAME: {}` without the list",
        ))
    }
}

/// The schema for the form that `root` has.
pub(super) fn schema(root: &Node) -> &'static [Key] {
    if is_list(root) { &LIST_FORM } else { &MAP_FORM }
}

pub(super) fn is_list(root: &Node) -> bool {
    tree::value(root, "volumes").is_some_and(|node| matches!(node.value, tree::Value::List(_)))
}

/// Converts the value of the key `volumes`, which has passed the [`schema`].
pub(super) fn declarations(volumes: Option<&Value>) -> Vec<Declaration> {
    match volumes {
        Some(Value::Object(named)) => named.keys().map(|name| Declaration::from_name(name)).collect(),
        Some(list) => Vec::deserialize(list).expect("the schema gives each key the type it has in a declaration"),
        None => Vec::new(),
    }
}

/// The names in either form, with their references unresolved.
pub(super) fn written_names(root: &Node) -> Vec<String> {
    match tree::value(root, "volumes").map(|node| &node.value) {
        Some(tree::Value::Map(entries)) => entries.iter().map(|(key, _)| key.text.clone()).collect(),
        Some(tree::Value::List(entries)) => {
            let names = entries.iter().filter_map(|entry| text_of(entry, "name").or_else(|| text_of(entry, "id")));
            names.map(str::to_owned).collect()
        }
        Some(tree::Value::Scalar { .. }) | None => Vec::new(),
    }
}

/// Whether a template's `volumes` gives a capacity to a plain folder.
pub(super) fn has_unenforced_capacity(text: &str) -> bool {
    let Ok(root) = tree::yaml(text) else { return false };
    let Some(Node { value: tree::Value::List(entries), .. }) = tree::value(&root, "volumes") else { return false };
    let mut folders = entries.iter().filter(|entry| text_of(entry, "plugin_id").is_none_or(|plugin| plugin == MKDIR));
    folders.any(|entry| text_of(entry, "capacity_min").or_else(|| text_of(entry, "capacity_max")).is_some())
}

/// Checks the rules that the schema cannot express. `text` is the template's `volumes`, and `problem_of` has the rules
/// of its platform.
pub(super) fn check(
    text: &str,
    declared: &[Declaration],
    problem_of: fn(&Declaration) -> Option<(&'static str, &'static str)>,
) -> Vec<Complaint> {
    let mut complaints = Vec::new();
    for (at, volume) in declared.iter().enumerate() {
        let is_repeated =
            declared[..at].iter().any(|earlier| earlier.is_called(&volume.name) || earlier.is_called(&volume.id));
        let problem = if is_repeated { Some(("is declared twice", "remove one")) } else { problem_of(volume) };
        let Some((message, hint)) = problem else { continue };

        let path = format!("volumes[{at}]");
        let span = tree::yaml(text).ok().and_then(|root| tree::find(&root, &path)).unwrap_or(0..0);
        let message = format!("the volume \"{}\" {message}", volume.name());
        let diagnostic = Diagnostic { path, ..Diagnostic::new(span, message, Some(hint)) };
        complaints.push(Complaint::in_text("volumes", text, diagnostic));
    }
    complaints
}

/// The single value of a key in a map, unless it is empty.
pub(super) fn text_of<'a>(entry: &'a Node, key: &str) -> Option<&'a str> {
    let node = tree::value(entry, key)?;
    let tree::Value::Scalar { text, .. } = &node.value else { return None };
    if text.is_empty() || node.is_nothing() { None } else { Some(text) }
}

fn volume_type(text: &str) -> Result<(), String> {
    if matches!(text, "host" | "csi") { Ok(()) } else { Err("is not a type of volume: write host or csi".to_owned()) }
}

/// Reads `10G`, `10GiB`, `10GB` or a number of bytes. Only a unit such as `GB` is a power of 1,000.
fn capacity_bytes(text: &str) -> Result<i64, String> {
    let invalid = || "is not a valid size: write it as `512M` or `10G`".to_owned();
    let (digits, unit) = text.split_at(text.find(|char: char| !char.is_ascii_digit()).unwrap_or(text.len()));
    let unit = unit.trim_start().to_ascii_uppercase();

    let (prefix, base): (&str, i64) = match (unit.strip_suffix("IB"), unit.strip_suffix('B')) {
        (Some(prefix), _) => (prefix, 1024),
        (None, Some(prefix)) => (prefix, 1000),
        (None, None) => (&unit, 1024),
    };
    let (_, power) =
        ["", "K", "M", "G", "T"].into_iter().zip(0..).find(|(known, _)| *known == prefix).ok_or_else(invalid)?;
    digits.parse::<i64>().ok().and_then(|number| number.checked_mul(base.pow(power))).ok_or_else(invalid)
}

//! Templates for spaces. A template's `job` describes a container in YAML, with `${{ }}` references that are resolved
//! when a space starts.
//!
//! [`knot_spaces::templates`] defines the language and its checks. This module reads files and stores templates.

mod access;
mod file;
mod index;
pub(crate) mod kinds;
pub(crate) mod leaf_records;
pub(crate) mod library;
pub(crate) mod starter;

pub use knot_spaces::templates::{
    Bind, Complaint, CustomField, DESCRIPTION_BYTES_MAX, Device, Facts, JOB_BYTES_MAX, Known, LIST_MAX, NAME_BYTES_MAX,
    NAMES, Platform, Port, PortMapping, Protocol, ScheduleDay, TEMPLATE_VARIABLES, TEMPLATES, Template,
    TemplateVariable, URL_BYTES_MAX, VALUE_BYTES_MAX, check, check_variable, effective, names_in, to_toml, to_yaml,
};
#[doc(hidden)]
pub use knot_spaces::templates::{FileFormat, definition};

pub use self::access::{may_see, may_use};
#[doc(hidden)]
pub use self::file::read_definition;
pub use self::file::{FILE_BYTES_MAX, FileError, read_file};
pub use self::index::{TemplateIndex, template_index};
#[doc(hidden)]
pub use self::library::Library;

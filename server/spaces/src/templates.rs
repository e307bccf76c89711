//! Templates for spaces. A template's `job` describes a container in YAML, with `${{ }}` references that are resolved
//! when a space starts.

mod check;
#[doc(hidden)]
pub mod definition;
mod file;
mod job;
mod job_file;
mod lookalike;
mod ports;
mod record;
mod schema;
mod secrets;
mod tree;
mod user_values;
mod values;
mod variables;
mod volume_names;
mod volumes;
mod warnings;

pub use knot_records::collections::{TEMPLATE_VARIABLES, TEMPLATES};

pub use self::check::{check, check_variable};
pub(crate) use self::definition::{NOMAD, Rules};
pub use self::file::{FileFormat, Mistake, TemplateFile, to_toml, to_yaml};
pub(crate) use self::job::Job;
pub(crate) use self::job_file::JobFile;
pub use self::ports::PortRule;
pub(crate) use self::ports::{PORTS_MAX, port_rules, range_text};
pub use self::record::{
    Complaint, CustomField, DESCRIPTION_BYTES_MAX, JOB_BYTES_MAX, LIST_MAX, NAME_BYTES_MAX, Platform, Port,
    ScheduleDay, Template, TemplateVariable, URL_BYTES_MAX, VALUE_BYTES_MAX, effective,
};
pub(crate) use self::secrets::HIDDEN;
pub use self::values::{Bind, Device, PortMapping, Protocol};
pub(crate) use self::values::{bind, cpus, device, memory};
pub use self::variables::{Facts, Known, NAMES, names_in};
pub(crate) use self::volume_names::{ExistingVolume, VolumeNames};
pub(crate) use self::volumes::{Capability, Declaration, MKDIR, VolumeType};

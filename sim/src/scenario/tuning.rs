//! What a scenario file can say beyond a [`Scenario`]: the table `[knobs]`, and the options of single faults.
//!
//! ```toml
//! knobs = { push_bytes = 300 }
//! faults = [{ at_ms = 900, for_ms = 500, kind = "crash", node = 1, power = true, at_mark = "repair started", hit = 2 }]
//! ```
//!
//! The fields of `Scenario` and `Fault` are released, and programs build both with literals. So these keys are kept in
//! a [`Tuning`] beside the scenario.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Defaults, Fault, FaultKind, Scenario, ScenarioError, is_default, knobs, marks, writer};

const KNOBS: &str = "knobs";
const FAULTS: &str = "faults";

/// The knobs and the fault options of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tuning {
    pub(crate) knobs: BTreeMap<String, u32>,
    /// By the start and the kind of their fault, so a fault that moves needs its options set again.
    options: BTreeMap<(u64, &'static str), FaultOptions>,
}

/// The optional keys of an entry of `[[faults]]` that [`Fault`] has no field for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FaultOptions {
    /// From `at_ms` on, the fault waits until one of its machines reaches this coverage mark. It ends at the same time
    /// as without a mark.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) at_mark: Option<String>,
    /// Which hit of the mark, counted from 1. The default is the first.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) hit: Option<u32>,
    /// With `disk_full`: the disk gets the capacity at which the files can grow by this much.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) room_bytes: Option<u64>,
    /// With `bit_rot`: what happens to the file.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) damage: Damage,
    /// With `misdirected_write`: a read is misdirected instead.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) reads: bool,
}

/// What happens to a file behind the store's back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Damage {
    #[default]
    Flipped,
    Truncated,
    Missing,
}

impl FaultOptions {
    /// The keys in a file.
    pub(super) const KEYS: &[&str] = &["at_mark", "hit", "room_bytes", "damage", "reads"];

    /// The keys that concern files, each with the kind of fault that takes it.
    const DISK_KEYS: [(&str, &str); 3] =
        [("room_bytes", "disk_full"), ("damage", "bit_rot"), ("reads", "misdirected_write")];

    /// The keys that a fault of this kind takes.
    fn keys_of(kind: &FaultKind) -> Vec<&'static str> {
        let own = Self::DISK_KEYS.into_iter().filter(|(_, name)| *name == kind.name());
        own.map(|(key, _)| key).chain(["at_mark", "hit"]).collect()
    }

    /// Those of [`Self::DISK_KEYS`] that are set.
    pub(super) fn disk_keys(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let are_set = [self.room_bytes.is_some(), !is_default(&self.damage), self.reads];
        Self::DISK_KEYS.into_iter().zip(are_set).filter(|(_, is_set)| *is_set).map(|(key, _)| key)
    }

    fn check(&self, fault: &Fault) -> Result<(), String> {
        if let Some((key, kind)) = self.disk_keys().find(|(_, kind)| *kind != fault.kind.name()) {
            return Err(format!("{key} requires the kind {kind}"));
        }

        let Some(mark) = &self.at_mark else {
            return if self.hit.is_some() { Err("hit requires at_mark".to_owned()) } else { Ok(()) };
        };

        if marks::all().all(|known| known.name != mark) {
            return Err(format!("there is no mark {mark:?}; `knot-sim list --marks` shows them"));
        }
        if self.hit == Some(0) {
            return Err("hit counts from 1".to_owned());
        }
        if fault.for_ms.is_none() || fault.every_ms != 0 || matches!(fault.kind, FaultKind::Evict { .. }) {
            return Err("at_mark needs for_ms, and suits neither every_ms nor evict".to_owned());
        }
        Ok(())
    }
}

impl Tuning {
    /// Parses a scenario file, and validates the tuning. It does not validate the values of the scenario.
    pub(crate) fn parse(text: &str) -> Result<(Scenario, Self), ScenarioError> {
        Self::from_table(text.parse().map_err(Box::new)?).map_err(|error| error.with_line_in(text))
    }

    /// Like [`Self::parse`], but its errors name no line.
    pub(crate) fn from_table(mut file: toml::Table) -> Result<(Scenario, Self), ScenarioError> {
        let knobs = file.remove(KNOBS).map(toml::Value::try_into).transpose().map_err(Box::new)?.unwrap_or_default();
        let options = take_options(&mut file)?;
        let scenario = Scenario::from_table(file, FaultOptions::keys_of)?;

        let mut tuning = Self { knobs, options: BTreeMap::new() };
        for (fault, options) in scenario.faults.iter().zip(&options) {
            tuning.set_options(fault, options.clone());
        }
        for (index, (fault, options)) in scenario.faults.iter().zip(&options).enumerate() {
            if tuning.options(fault) != options {
                let why = "two faults of one kind with different options must differ in at_ms";
                return Err(ScenarioError::Invalid(format!("[[faults]] number {index}: {why}")));
            }
        }

        tuning.check(&scenario).map_err(ScenarioError::Invalid)?;
        Ok((scenario, tuning))
    }

    /// The inverse of [`Self::parse`].
    pub(crate) fn to_toml(&self, scenario: &Scenario, defaults: Defaults) -> Result<String, toml::ser::Error> {
        writer::write(scenario, self, defaults)
    }

    pub(crate) fn options(&self, fault: &Fault) -> &FaultOptions {
        static NONE: std::sync::LazyLock<FaultOptions> = std::sync::LazyLock::new(FaultOptions::default);
        self.options.get(&(fault.at_ms, fault.kind.name())).unwrap_or(&NONE)
    }

    pub(crate) fn set_options(&mut self, fault: &Fault, options: FaultOptions) {
        let key = (fault.at_ms, fault.kind.name());
        if is_default(&options) {
            self.options.remove(&key);
        } else {
            self.options.insert(key, options);
        }
    }

    /// Checks the knobs, and the options against their faults.
    pub(crate) fn check(&self, scenario: &Scenario) -> Result<(), String> {
        knobs::check(&self.knobs)?;
        for (index, fault) in scenario.faults.iter().enumerate() {
            self.options(fault).check(fault).map_err(|why| format!("[[faults]] number {index}: {why}"))?;
        }
        Ok(())
    }

    /// Calls `run` with the knobs set for this thread.
    pub(crate) fn with_knobs<T>(&self, run: impl FnOnce() -> T) -> T {
        /// Resets the knobs after a panic too.
        struct Reset;
        impl Drop for Reset {
            fn drop(&mut self) {
                knot_engine::knobs::set(BTreeMap::new());
            }
        }

        knot_engine::knobs::set(self.knobs.clone());
        let _reset = Reset;
        run()
    }
}

/// Removes the options from each entry of `[[faults]]`, and returns them in the same order.
fn take_options(file: &mut toml::Table) -> Result<Vec<FaultOptions>, ScenarioError> {
    let Some(toml::Value::Array(entries)) = file.get_mut(FAULTS) else { return Ok(Vec::new()) };

    let mut all = Vec::new();
    for entry in entries.iter_mut().filter_map(toml::Value::as_table_mut) {
        let options: toml::Table = FaultOptions::KEYS.iter().filter_map(|key| entry.remove_entry(*key)).collect();
        all.push(options.try_into().map_err(Box::new)?);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TUNED: &str = "
        quiet_at_ms = 5000
        knobs = { push_bytes = 300 }
        nodes = [{ name = 'a', zone = 'gb' }, { name = 'b', zone = 'us' }]
        faults = [
          { at_ms = 900, for_ms = 500, kind = 'crash', node = 1, power = true, at_mark = 'repair started', hit = 2 },
          { at_ms = 901, for_ms = 500, kind = 'crash', node = 0, power = true },
        ]";

    #[test]
    fn a_tuned_file_round_trips() {
        let (scenario, tuning) = Tuning::parse(TUNED).unwrap();
        assert_eq!(tuning.knobs["push_bytes"], 300);
        assert_eq!(tuning.options(&scenario.faults[0]).hit, Some(2));
        assert_eq!(tuning.options(&scenario.faults[1]), &FaultOptions::default());
        assert_eq!(Tuning::parse(&tuning.to_toml(&scenario, Defaults::Omitted).unwrap()).unwrap(), (scenario, tuning));
    }

    #[test]
    fn errors_name_the_invalid_entry() {
        for (from, to, expected) in [
            ("push_bytes", "push_bites", "there is no knob `push_bites`"),
            ("= 300", "= 0", "push_bytes must be at least 1"),
            ("repair started", "repair begun", "number 0: there is no mark \"repair begun\""),
            ("hit = 2", "hit = 0", "hit counts from 1"),
            ("at_mark = 'repair started', ", "", "hit requires at_mark"),
            ("900, for_ms = 500", "900", "at_mark needs for_ms"),
            ("hit = 2", "room_bytes = 9", "room_bytes requires the kind disk_full"),
            ("901", "900", "must differ in at_ms"),
            ("node = 0, ", "", "number 1: missing field `node`"),
            ("hit = 2", "hits = 2", "node, power, at_mark, hit"),
        ] {
            let error = Tuning::parse(&TUNED.replacen(from, to, 1)).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected:?} is not in {error}");
        }
    }
}

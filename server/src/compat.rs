//! Released names that [`Settings`] has replaced. Each wraps the current function, and is re-exported at its old path.

#![expect(deprecated, reason = "the deprecated items refer to each other")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use knot_node::Stop;
use knot_node::net::Network;
use tokio::sync::{oneshot, watch};

use crate::config::{Config, ConfigError, HostDefaults, Settings};
use crate::run::{Platform, RunError, Running, run_server};
use crate::start::{StartError, start_server};

/// A configuration, with what was learned while loading it.
#[derive(Clone, Debug)]
#[deprecated = "use `Settings`, which holds every key"]
pub struct Loaded {
    /// The validated settings, after environment variables have overridden the file.
    pub config: Config,
    /// The file that was read, if any.
    pub source: Option<PathBuf>,
    /// Messages for the operator that do not prevent a start.
    pub warnings: Vec<String>,
    /// Which settings fell back to the host name.
    pub host_defaults: HostDefaults,
}

impl Config {
    /// Like [`Settings::load`]. A key that `Config` has no field for is dropped, with an entry in [`Loaded::warnings`].
    #[deprecated = "use `Settings::load`, which keeps every key"]
    pub fn load(file: Option<&Path>) -> Result<Loaded, ConfigError> {
        Settings::load(file).map(into_loaded)
    }

    /// Like [`Settings::parse`]. A key that `Config` has no field for is dropped, with an entry in [`Loaded::warnings`].
    #[deprecated = "use `Settings::parse`, which keeps every key"]
    pub fn parse(
        file: Option<(&Path, &str)>,
        variables: &BTreeMap<String, String>,
        host: &str,
    ) -> Result<Loaded, ConfigError> {
        Settings::parse(file, variables, host).map(into_loaded)
    }
}

/// Like [`run_server`], with the defaults of the keys that [`Config`] has no field for.
#[deprecated = "use `run_server`"]
pub async fn run<N: Network>(
    config: Config,
    platform: Platform<N>,
    ready: oneshot::Sender<Running>,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, RunError> {
    run_server(config.into(), platform, ready, shutdown).await
}

/// Like [`start_server`], with the defaults of the keys that [`Config`] has no field for.
#[deprecated = "use `start_server`"]
pub fn start(
    config: Config,
    reload: impl Fn() -> Result<Config, ConfigError> + Send + 'static,
) -> Result<Stop, StartError> {
    start_server(config.into(), move || reload().map(Settings::from))
}

/// Like [`start`], but an unset zone or name keeps its stored value.
#[deprecated = "use `start_server`"]
pub fn start_loaded(
    loaded: Loaded,
    reload: impl Fn() -> Result<Loaded, ConfigError> + Send + 'static,
) -> Result<Stop, StartError> {
    start_server(into_settings(loaded), move || reload().map(into_settings))
}

/// Drops the keys that [`Config`] has no field for, with a warning for each.
fn into_loaded(settings: Settings) -> Loaded {
    let warning =
        |key| format!("`{key}` has no effect: this program must use `Settings` instead of `Config` to apply it");
    let dropped: Vec<String> = settings.keys_beyond_config().map(warning).collect();
    let Settings { config, source, warnings, host_defaults, .. } = settings;
    Loaded { config, source, warnings: [warnings, dropped].concat(), host_defaults }
}

fn into_settings(Loaded { config, source, warnings, host_defaults }: Loaded) -> Settings {
    Settings { source, warnings, host_defaults, ..config.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_embedder_gets_a_key_or_a_warning_about_it() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("knot.toml");
        std::fs::write(&file, "[server]\ncors_origins = ['https://app.example.com']\n").unwrap();
        let (settings, loaded) = (Settings::load(Some(&file)).unwrap(), Config::load(Some(&file)).unwrap());
        assert_eq!(settings.cors_origins, ["https://app.example.com"]);
        assert_eq!(loaded.config, settings.config);
        let (last, others) = loaded.warnings.split_last().unwrap();
        assert!(last.starts_with("`cors_origins` has no effect"), "{last}");
        assert_eq!(others, settings.warnings);
    }

    #[test]
    fn a_file_whose_keys_all_have_fields_loses_nothing() {
        let file = Some((Path::new("knot.toml"), "[server]\nzone = 'au'\ncors_origins = []\n"));
        let loaded = Config::parse(file, &BTreeMap::new(), "box").unwrap();
        assert_eq!(into_settings(loaded), Settings::parse(file, &BTreeMap::new(), "box").unwrap());
    }
}

//! `knot server` and `knot downgrade`.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::Args;
use knot_node::quiet;

use super::error::CliError;
use crate::config::{LogFormat, SETTINGS, Settings};
use crate::logging;
use crate::start::start_server;

/// The arguments of `knot server`.
#[derive(Args, Clone, Debug)]
pub struct ServerArgs {
    /// The configuration [env: KNOT_CONFIG] [default: knot.toml in ., ~, ~/.config/knot or /etc/knot]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Force JSON logs
    #[arg(long)]
    pub json: bool,
}

/// The arguments of `knot downgrade`.
#[derive(Args, Clone, Debug)]
pub(super) struct DowngradeArgs {
    /// The configuration [env: KNOT_CONFIG] [default: knot.toml in ., ~, ~/.config/knot or /etc/knot]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The data format to write: 2 for commit 4524b05, 3 for commit 4847fd2
    #[arg(long, value_name = "NUMBER", default_value_t = 2, value_parser = clap::value_parser!(u32).range(2..=3))]
    format: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) const DOWNGRADE_EXAMPLES: &str = "EXAMPLES:
  knot downgrade --format 3
  knot downgrade --config /etc/knot/knot.toml

Stop the server first. Format 2 is possible until the server first drops history.
Two releases have the version 0.1.0, so --format names their commits.
Release 0.1.1 reads the current format, and needs no downgrade.";

pub(super) fn after_help() -> String {
    let mut text = String::from(
        "EXAMPLES:
  knot server                        on 127.0.0.1:3000, data in ./knot-data
  knot server --config knot.toml
  KNOT_LISTEN=0.0.0.0:3000 KNOT_ZONE=au knot server

SETTINGS of knot.toml, the variable that overrides each, and its default:
",
    );

    let mut current_section = "";
    for setting in SETTINGS {
        let (section, key) = setting.path.rsplit_once('.').unwrap_or(("", setting.path));
        if section != current_section {
            text.push_str(&format!("[{section}]\n"));
            current_section = section;
        }
        text.push_str(&format!("  {key:<17} {:<30} {}\n", setting.variable, setting.help));
    }
    text.trim_end().to_owned()
}

/// Loads the configuration and runs the server.
pub fn main(args: &ServerArgs) -> Result<(), CliError> {
    quiet::install();
    let mut settings = Settings::load(args.config.as_deref())?;
    if args.json {
        settings.config.log = LogFormat::Json;
    }

    logging::start(settings.config.log, None)?;
    logging::apply(&settings.log_limits)?;
    match &settings.source {
        Some(path) => tracing::info!(file = %path.display(), "read the configuration"),
        None => tracing::info!("no knot.toml found: running standalone"),
    }
    for warning in &settings.warnings {
        tracing::warn!("{warning}");
    }

    return_free_memory();
    let config_file = args.config.clone();
    let stop = start_server(settings, move || Settings::load(config_file.as_deref()))?;
    tracing::info!(?stop, "stopped");
    Ok(())
}

/// The allocator gives memory back to the system a few seconds after it was freed, but only when it next frees a page.
/// Without this thread, a server that falls idle would keep the buffers of its last import.
fn return_free_memory() {
    const INTERVAL: Duration = Duration::from_secs(1);

    let collect = || {
        loop {
            thread::sleep(INTERVAL);
            mimalloc::collect(false);
        }
    };
    if let Err(error) = thread::Builder::new().name("free-memory".to_owned()).spawn(collect) {
        tracing::warn!(%error, "cannot start the thread that returns free memory");
    }
}

pub(super) fn downgrade(args: &DowngradeArgs) -> Result<(), CliError> {
    quiet::install();
    let data_dir = Settings::load(args.config.as_deref())?.config.data_dir;
    knot_node::storage::downgrade_to(&data_dir, args.format)?;

    let data_dir = data_dir.display().to_string();
    let format = args.format;
    if args.json {
        super::output::print(serde_json::json!({ "data_dir": data_dir, "format": format }))
    } else {
        super::output::print(format!("The data in {data_dir} has format {format}. Start release 0.1.0 now."))
    }
}

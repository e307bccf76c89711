//! `knot init`: writes a commented configuration file.

mod changes;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, BufRead, IsTerminal, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use knot_node::storage::write_private;
use serde_json::json;
use toml_edit::Value;

use super::error::CliError;
use super::output::print;
use crate::config::{ClusterKey, FILE_NAME, SETTINGS, Settings, host_name, replace_file};
use crate::genkey::generate_key;

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot init                          asks a few questions
  knot init --zone au --new-cluster
  KNOT_CLUSTER_KEY=... knot init --zone gb --peers knot1.internal:3100";

const ANSWER_BYTES_MAX: u64 = 4 << 10;
const OLD_FILES_MAX: u32 = 100;

#[derive(Args, Debug)]
pub(super) struct InitArgs {
    /// The file to write
    #[arg(long, value_name = "FILE", default_value = FILE_NAME)]
    config: PathBuf,
    /// Replace the file, list the settings that change, and keep the old one as FILE.old-N
    #[arg(long)]
    force: bool,
    /// Ask questions [default: on a terminal, without settings]
    #[arg(long, short)]
    interactive: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    choices: Choices,
}

#[derive(Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Settings")]
struct Choices {
    /// Server name [default: host name]
    #[arg(long)]
    name: Option<String>,
    /// Zone [default: host name]
    #[arg(long)]
    zone: Option<String>,
    /// HTTP address [default: 127.0.0.1:3000, or 0.0.0.0:3000 in a cluster]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// Public URL
    #[arg(long)]
    url: Option<String>,
    /// Data folder [default: knot-data beside the file, or /var/lib/knot for a file in /etc]
    #[arg(long, value_name = "PATH")]
    data_dir: Option<String>,
    /// Generate a cluster key
    #[arg(long, conflicts_with = "key")]
    new_cluster: bool,
    /// Key of an existing cluster [env: KNOT_CLUSTER_KEY]
    #[arg(long)]
    key: Option<String>,
    /// Seed servers, comma-separated
    #[arg(long, value_name = "ADDRESSES")]
    peers: Option<String>,
    /// The address that other servers use
    #[arg(long, value_name = "ADDRESS")]
    advertise_addr: Option<String>,
    /// Cluster address to bind [default: 0.0.0.0:3100]
    #[arg(long, value_name = "ADDRESS")]
    bind_addr: Option<String>,
}

pub(super) fn run(args: InitArgs) -> Result<(), CliError> {
    let InitArgs { config: path, force, interactive, json, mut choices } = args;
    let file = path.display().to_string();
    let unwritable = |source| CliError::Io { what: format!("cannot write {file}"), source };
    if path.exists() && !force {
        return Err(CliError::Usage(format!("{file} exists: pass --force to replace it")));
    }

    let is_interactive = interactive || (io::stdin().is_terminal() && choices == Choices::default());
    let has_zone = choices.zone.is_some();
    choices.fill_defaults(&path).map_err(unwritable)?;
    if is_interactive {
        choices.ask()?;
    }
    choices.ensure_key()?;
    // A standalone server may become a leaf, which ignores `zone`, so its file leaves the default zone out. The data
    // folder remembers that zone anyway.
    if !has_zone && !choices.is_clustered() {
        choices.zone.take_if(|zone| *zone == host_name());
    }

    let text = choices.render();
    validate(&path, &text)?;

    let changes =
        if path.exists() { changes::describe(&fs::read(&path).map_err(unwritable)?, &text) } else { Vec::new() };
    write(&path, &text).map_err(unwritable)?;
    for change in &changes {
        eprintln!("warning: {change}");
    }

    if json {
        return print(json!({"config": file, "changes": changes}));
    }
    let advice = if choices.new_cluster { "; give its `key` to the other servers" } else { "" };
    print(format_args!("wrote {file}{advice}\nnext: knot server --check --config {file}"))
}

/// Parses a configuration before it is written, and prints its warnings. No `KNOT_` variable overrides the text.
pub(super) fn validate(path: &Path, text: &str) -> Result<Settings, CliError> {
    let mut variables = BTreeMap::new();
    if let Ok(home) = std::env::var("HOME") {
        variables.insert("HOME".to_owned(), home);
    }

    let settings = Settings::parse(Some((path, text)), &variables, &host_name())?;
    for warning in &settings.warnings {
        eprintln!("warning: {warning}");
    }
    Ok(settings)
}

impl Choices {
    fn fill_defaults(&mut self, config: &Path) -> io::Result<()> {
        if !self.new_cluster && self.key.is_none() {
            self.key = std::env::var("KNOT_CLUSTER_KEY").ok().filter(|key| !key.trim().is_empty());
        }
        self.data_dir.get_or_insert(default_data_dir(config)?);
        self.name.get_or_insert_with(host_name);
        self.zone.get_or_insert_with(host_name);
        Ok(())
    }

    fn ask(&mut self) -> Result<(), CliError> {
        ask("Server name", &mut self.name)?;
        ask("Zone", &mut self.zone)?;
        ask("Data folder", &mut self.data_dir)?;

        if self.key.is_none() && !self.new_cluster {
            ask("Cluster key (`new` to generate one, empty for a standalone server)", &mut self.key)?;
            self.new_cluster = self.key.take_if(|key| key == "new").is_some();
        }
        if self.is_clustered() {
            ask("Other servers (host:port, comma-separated)", &mut self.peers)?;
            ask("This server's address for them (empty to detect it)", &mut self.advertise_addr)?;
        }

        self.listen = Some(self.listen().to_owned());
        ask("HTTP address", &mut self.listen)
    }

    fn is_clustered(&self) -> bool {
        self.new_cluster || self.key.is_some()
    }

    fn listen(&self) -> &str {
        if let Some(listen) = &self.listen {
            return listen;
        }
        if !self.is_clustered() {
            return "127.0.0.1:3000";
        }
        if crate::config::first_address().is_ipv6() { "[::]:3000" } else { "0.0.0.0:3000" }
    }

    /// Generates the key of a new cluster. Fails if the key is invalid, or if other choices need one and there is none.
    fn ensure_key(&mut self) -> Result<(), CliError> {
        if self.new_cluster {
            self.key = Some(generate_key()?);
        }
        match &self.key {
            Some(key) => ClusterKey::new(key.trim()).map(drop).map_err(|error| CliError::Usage(error.to_string())),
            None if self.peers.is_some() || self.advertise_addr.is_some() || self.bind_addr.is_some() => {
                Err(CliError::Usage("a cluster needs a key: set KNOT_CLUSTER_KEY, or pass --new-cluster".to_owned()))
            }
            None => Ok(()),
        }
    }

    /// Returns the text of the file. An unset key becomes a comment with an example.
    fn render(&self) -> String {
        // Each row has the section, the key, the chosen value and the example.
        let rows = [
            ("server", "name", self.name.as_deref().map(toml_text), ""),
            ("server", "zone", self.zone.as_deref().map(toml_text), r#""au""#),
            ("server", "data_dir", self.data_dir.as_deref().map(toml_text), ""),
            ("server", "listen", Some(self.listen().into()), ""),
            ("server", "url", self.url.as_deref().map(toml_text), r#""https://knot1.internal:3000""#),
            ("server", "history", None, r#""30d""#),
            ("server", "shutdown_delay", None, r#""5s""#),
            ("server.tls", "cert_file", None, r#""/etc/knot/cert.pem""#),
            ("server.tls", "key_file", None, r#""/etc/knot/key.pem""#),
            ("server.tls", "shared", None, "true"),
            ("server.backup", "dir", None, r#""/var/backups/knot""#),
            ("server.cluster", "key", self.key.as_deref().map(toml_text), r#""""#),
            ("server.cluster", "peers", self.peers.as_deref().map(toml_list), r#"["knot2.internal:3100"]"#),
            (
                "server.cluster",
                "advertise_addr",
                self.advertise_addr.as_deref().map(toml_text),
                r#""knot1.internal:3100""#,
            ),
            ("server.cluster", "bind_addr", self.bind_addr.as_deref().map(toml_text), r#""0.0.0.0:3100""#),
        ];

        let mut file = String::from("# Defaults are in parentheses. `knot server --help` lists all settings.\n");
        let mut current = "";
        for (section, key, value, example) in rows {
            if section != current {
                current = section;
                let _ = write!(file, "\n[{section}]");
            }
            let path = format!("{section}.{key}");
            let help = SETTINGS.iter().find(|setting| setting.path == path).map_or("", |setting| setting.help);
            let line = value.map_or_else(|| format!("#{key} = {example}"), |value| format!("{key} = {value}"));
            let _ = writeln!(file, "\n# {help}\n{line}");
        }
        file
    }
}

fn toml_text(text: &str) -> Value {
    Value::from(text.trim())
}

fn toml_list(comma_separated: &str) -> Value {
    comma_separated.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

/// An empty answer keeps `value`.
fn ask(question: &str, value: &mut Option<String>) -> Result<(), CliError> {
    eprint!("{question}{}: ", value.as_ref().map(|value| format!(" [{value}]")).unwrap_or_default());
    let mut line = String::new();
    let read = io::stdin().lock().take(ANSWER_BYTES_MAX).read_line(&mut line);
    read.map_err(|source| CliError::Io { what: "cannot read the answer".to_owned(), source })?;

    if !line.ends_with('\n') {
        return Err(CliError::Usage("the answer is incomplete or too long; nothing was written".to_owned()));
    }
    if !line.trim().is_empty() {
        *value = Some(line.trim().to_owned());
    }
    Ok(())
}

/// Absolute, so that the server finds its data from any working directory.
fn default_data_dir(config: &Path) -> io::Result<String> {
    let config = std::path::absolute(config)?;
    let data_dir = if config.starts_with("/etc") { "/var/lib/knot".into() } else { config.with_file_name("knot-data") };
    Ok(data_dir.display().to_string())
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    if !path.exists() {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        return write_private(path, text.as_bytes());
    }

    // The old file may hold the only copy of a cluster key.
    let mut names = (1..=OLD_FILES_MAX).map(|number| path.with_added_extension(format!("old-{number}")));
    let old = names.find(|old| !old.exists()).ok_or_else(|| io::Error::other("too many old copies; delete some"))?;
    write_private(&old, &fs::read(path)?)?;
    eprintln!("kept the old file as {}", old.display());

    // The service's group keeps its access. Other users must not read the key.
    fs::set_permissions(path, fs::Permissions::from_mode(fs::metadata(path)?.permissions().mode() & 0o770))?;
    replace_file(path, text)
}

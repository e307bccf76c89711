//! `knot leaf service`: keeps a leaf running as a service of its user, under systemd or launchd.

mod definition;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use clap::Subcommand;
use knot_node::os::HAS_LAUNCHD;
use knot_node::storage::write_private;

use self::definition::{LABEL, Service};
use super::connect::default_config;
use crate::cli::error::CliError;
use crate::cli::output::{print, printable};
use crate::config::{SETTINGS, Settings, host_name, read_file};

const UNIT: &str = "knot-leaf.service";
/// A service does not get the shell's variables, so its definition repeats those that a leaf needs.
const PASSED_ON: [&str; 9] = [
    "https_proxy",
    "HTTPS_PROXY",
    "all_proxy",
    "ALL_PROXY",
    "no_proxy",
    "NO_PROXY",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "DOCKER_HOST",
];

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum ServiceCommand {
    /// Start the leaf now and at every login, and after a crash; repeat it to apply a change
    Install {
        /// The leaf's configuration
        #[arg(long, env = "KNOT_CONFIG", value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// Stop the leaf and remove its service; its data stays
    Uninstall,
}

/// The program that runs this user's services.
struct Supervisor {
    home: PathBuf,
}

pub(super) fn run(command: &ServiceCommand) -> Result<(), CliError> {
    let home = env::home_dir().ok_or_else(|| CliError::Usage("set the variable HOME".to_owned()))?;
    let supervisor = Supervisor { home };
    match command {
        ServiceCommand::Install { config } => {
            let service = describe(&config.clone().unwrap_or_else(default_config), &supervisor.home)?;
            supervisor.install(&service)?;
            print(format_args!("installed {}; see `knot leaf status`", supervisor.file().display()))?;
            print(format_args!("the leaf's log: {}", supervisor.log()))
        }
        ServiceCommand::Uninstall => {
            if !supervisor.file().exists() {
                return print("no service is installed");
            }
            supervisor.uninstall()?;
            print("stopped the leaf and removed its service; its data stays")
        }
    }
}

/// Describes the service that runs the leaf of a configuration.
fn describe(config: &Path, home: &Path) -> Result<Service, CliError> {
    let config = in_real_folder(config)?;
    let folder = config.parent().unwrap_or(home);
    let settings = read_leaf_settings(&config, home)?;
    check_data_dir(&settings.config.data_dir, folder, &config)?;
    let program = own_path()?;

    let mut variables = Vec::new();
    for name in PASSED_ON {
        if let Some(value) = env::var_os(name) {
            variables.push((name, plain_text(Path::new(&value))?));
        }
    }
    Ok(Service { program: plain_text(&program)?, config: plain_text(&config)?, folder: plain_text(folder)?, variables })
}

/// Reads the configuration as the service will, without the shell's variables. Fails unless it describes a leaf.
fn read_leaf_settings(config: &Path, home: &Path) -> Result<Settings, CliError> {
    let file = config.display();
    let not_a_leaf = || CliError::Usage(format!("{file} is not a leaf's: run `knot leaf connect` first"));
    if !config.exists() {
        return Err(not_a_leaf());
    }

    let text = read_file(config)?;
    let variables = BTreeMap::from([("HOME".to_owned(), home.display().to_string())]);
    let settings = Settings::parse(Some((config, &text)), &variables, &host_name())?;
    if settings.config.origin.is_none() {
        return Err(not_a_leaf());
    }

    if let Some(variable) = SETTINGS.iter().map(|setting| setting.variable).find(|name| env::var_os(name).is_some()) {
        return Err(CliError::Usage(format!("the service would not get {variable}: move it into {file}, or unset it")));
    }
    Ok(settings)
}

/// Fails if a relative `data_dir` leads to other data from here than from the `folder` in which the service runs.
///
/// That data may be the leaf's, with unsent edits. Or it may be another server's, which the leaf would upload.
fn check_data_dir(data_dir: &Path, folder: &Path, config: &Path) -> Result<(), CliError> {
    let Ok(from_here) = data_dir.canonicalize() else { return Ok(()) };
    let from_service = folder.join(data_dir);
    if from_service.canonicalize().is_ok_and(|real| real == from_here) {
        return Ok(());
    }

    let [here, service, config] = [&from_here, &from_service, config].map(Path::display);
    Err(CliError::Usage(format!(
        "the leaf's data may be in {here} or in {service}: set data_dir in {config} to an absolute path"
    )))
}

/// The path by which the user has called this program. It may be a link, which an upgrade points at the new version.
fn own_path() -> Result<PathBuf, CliError> {
    let real = env::current_exe().and_then(fs::canonicalize);
    let real = real.map_err(|source| CliError::cannot("find", Path::new("knot"), source))?;

    let called = PathBuf::from(env::args_os().next().unwrap_or_default());
    let candidates = if called.components().count() > 1 {
        vec![called]
    } else {
        env::split_paths(&env::var_os("PATH").unwrap_or_default()).map(|folder| folder.join(&called)).collect()
    };
    match candidates.iter().find(|path| path.canonicalize().is_ok_and(|found| found == real)) {
        Some(path) => in_real_folder(path),
        None => Ok(real),
    }
}

/// The absolute path of a file, without the `..` that systemd refuses. The file itself may remain a link.
fn in_real_folder(file: &Path) -> Result<PathBuf, CliError> {
    let cannot_find = |source| CliError::cannot("find", file, source);
    let absolute = std::path::absolute(file).map_err(cannot_find)?;
    match (absolute.parent(), absolute.file_name()) {
        (Some(folder), Some(name)) => Ok(folder.canonicalize().map_err(cannot_find)?.join(name)),
        (None, _) | (_, None) => Ok(absolute),
    }
}

/// Neither format of a definition can hold other text.
fn plain_text(path: &Path) -> Result<String, CliError> {
    match path.to_str() {
        Some(text) if !text.contains(char::is_control) => Ok(text.to_owned()),
        Some(_) | None => Err(CliError::Usage(printable(&format!("{} is not plain text", path.display())))),
    }
}

impl Supervisor {
    fn install(&self, service: &Service) -> Result<(), CliError> {
        if !HAS_LAUNCHD {
            // Under `su`, for example, the user has no service manager.
            call("systemctl", &["--user", "show-environment"]).map_err(|error| {
                CliError::NotSo(format!("{error}; run this in a login of the user's own, such as over SSH"))
            })?;
        }

        let file = self.file();
        let text = if HAS_LAUNCHD { service.property_list(&self.log()) } else { service.unit() };
        let folder = file.parent().unwrap_or(&self.home);
        fs::create_dir_all(folder).map_err(|source| CliError::cannot("create", folder, source))?;
        // The URL of a proxy can hold a password.
        write_private(&file, text.as_bytes()).map_err(|source| CliError::cannot("write", &file, source))?;

        if HAS_LAUNCHD {
            let domain = launchd_domain();
            // This fails if the service is not loaded yet.
            let _ = call("launchctl", &["bootout", &format!("{domain}/{LABEL}")]);
            return bootstrap(&domain, &file);
        }

        call("systemctl", &["--user", "daemon-reload"])?;
        // With the path, this also works if the service manager has another XDG_CONFIG_HOME.
        call("systemctl", &["--user", "enable", &file.display().to_string()])?;
        call("systemctl", &["--user", "restart", UNIT]).map_err(|_| {
            CliError::NotSo(format!("the leaf has not started: stop a leaf that runs by hand, or see `{}`", self.log()))
        })
    }

    fn uninstall(&self) -> Result<(), CliError> {
        if HAS_LAUNCHD {
            // This fails if the service is not loaded.
            let _ = call("launchctl", &["bootout", &format!("{}/{LABEL}", launchd_domain())]);
        } else {
            call("systemctl", &["--user", "disable", "--now", UNIT])?;
        }

        let file = self.file();
        fs::remove_file(&file).map_err(|source| CliError::cannot("remove", &file, source))?;
        if HAS_LAUNCHD { Ok(()) } else { call("systemctl", &["--user", "daemon-reload"]) }
    }

    fn file(&self) -> PathBuf {
        if HAS_LAUNCHD {
            return self.home.join(format!("Library/LaunchAgents/{LABEL}.plist"));
        }
        self.home.join(".config/systemd/user").join(UNIT)
    }

    /// The file that has the log, or the command that shows it.
    fn log(&self) -> String {
        if HAS_LAUNCHD {
            self.home.join("Library/Logs/knot-leaf.log").display().to_string()
        } else {
            format!("journalctl --user --unit {UNIT}")
        }
    }
}

/// Loads a service into launchd. `bootout` returns before the old service has stopped, and until then this fails.
fn bootstrap(domain: &str, file: &Path) -> Result<(), CliError> {
    // launchd kills a service at most 20 s after it has asked it to stop.
    const RETRIES_MAX: u32 = 25;
    const PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

    let load = || call("launchctl", &["bootstrap", domain, &file.display().to_string()]);
    for _ in 0..RETRIES_MAX {
        if load().is_ok() {
            return Ok(());
        }
        std::thread::sleep(PAUSE);
    }
    load()
}

fn launchd_domain() -> String {
    format!("gui/{}", rustix::process::getuid().as_raw())
}

fn call(program: &str, arguments: &[&str]) -> Result<(), CliError> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|source| CliError::cannot("run", Path::new(program), source))?;
    if output.status.success() {
        return Ok(());
    }
    let message = printable(String::from_utf8_lossy(&output.stderr).trim());
    Err(CliError::NotSo(format!("`{program} {}` has failed: {message}", arguments.join(" "))))
}

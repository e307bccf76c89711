//! `knot space ssh-config`.

use std::collections::BTreeSet;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf, absolute};
use std::{fs, io};

use knot_api::spaces::SpaceList;
use knot_api::users::WhoAmI;
use knot_node::storage::write_private;

use crate::cli::client::{Client, ClientArgs, ensure_lasting};
use crate::cli::error::CliError;
use crate::cli::local::Local;
use crate::cli::output::{print, print_exactly};
use crate::cli::typed::get;

const HOST_SUFFIX: &str = ".knot";
const FILE_NAME: &str = "knot.config";

/// Reads `NAME.knot` and `NAME.OWNER.knot`. The name of a space has no dot.
pub(super) fn space_of_host(host: &str) -> String {
    let name = host.strip_suffix(HOST_SUFFIX).unwrap_or(host);
    match name.split_once('.') {
        Some((space, owner)) if !name.contains('/') => format!("{owner}/{space}"),
        Some(_) | None => name.to_owned(),
    }
}

pub(super) async fn configure(args: &ClientArgs, login: &str, installs: bool) -> Result<(), CliError> {
    let entry = entry(args, login).await?;
    let folder = std::env::home_dir().map(|home| home.join(".ssh"));
    if installs {
        let folder = folder.ok_or_else(|| CliError::Usage("HOME is not set".to_owned()))?;
        let failed = |source| CliError::Io { what: format!("cannot write to {}", folder.display()), source };
        return print(format_args!("wrote {}", install(&folder, &entry).map_err(failed)?.display()));
    }

    let config = folder.and_then(|folder| fs::read(folder.join("config")).ok());
    if config.is_some_and(|config| !config.is_empty()) {
        eprintln!("warning: ssh prefers earlier settings, such as those of `Host *`; --install puts this entry first");
    }
    print_exactly(&format!("{entry}\n"))
}

/// Writes the entry to a file of its own, and includes that in the first line of `config`, because ssh takes the first
/// value that it finds. The entry's `Host` section ends with the included file.
fn install(folder: &Path, entry: &str) -> io::Result<PathBuf> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    write_private(&folder.join(FILE_NAME), format!("{entry}\n").as_bytes())?;

    // `config` is often a link into a repository, and must stay one.
    let (config, old) = match fs::canonicalize(folder.join("config")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => (folder.join("config"), Vec::new()),
        found => (found?, fs::read(folder.join("config"))?),
    };

    let include = format!("Include ~/.ssh/{FILE_NAME}\n").into_bytes();
    if !old.starts_with(&include) {
        let others = old.split_inclusive(|byte| *byte == b'\n').filter(|line| *line != include);
        write_private(&config, &include.iter().chain(others.flatten()).copied().collect::<Vec<u8>>())?;
    }
    Ok(folder.join(FILE_NAME))
}

/// Returns the `Host` section for all spaces.
async fn entry(args: &ClientArgs, login: &str) -> Result<String, CliError> {
    if login.starts_with('-') || !is_word(login, "-_.") {
        return Err(CliError::Usage("the login may have only letters, digits, '-', '_' and '.'".to_owned()));
    }

    let client = Client::from_args(args)?;
    let hosts = hosts(&client).await?;
    if args.given().token.is_some() {
        eprintln!("warning: the configuration holds no token; set KNOT_TOKEN for ssh, or run `knot login NAME`");
    }
    Ok(format!(
        "Host {}\n    User {login}\n    ProxyCommand {}\n    \
         # knot has authenticated the space, whose host key may change with each start.\n    \
         StrictHostKeyChecking no\n    UserKnownHostsFile /dev/null\n    LogLevel ERROR",
        hosts.join(" "),
        proxy_command(&args.or_last_login(), &client)?
    ))
}

/// Names each space, because editors offer only the hosts that are named. A pattern at the end covers later spaces.
async fn hosts(client: &Client) -> Result<Vec<String>, CliError> {
    let list = get::<SpaceList>(client, "/api/spaces").await?;
    let me = get::<WhoAmI>(client, "/api/users/whoami").await?;

    let mut names: BTreeSet<String> = BTreeSet::new();
    for space in &list.spaces {
        let is_own = me.user.as_ref().is_some_and(|me| me.user_id == space.user_id);
        let name = if is_own {
            space.name.to_lowercase()
        } else {
            format!("{}.{}", space.name, space.username).to_lowercase()
        };
        // A name comes from the server, and must not become syntax of the configuration.
        if is_word(&name, "-_.") {
            names.insert(name);
        }
    }
    Ok(names.iter().map(String::as_str).chain(["*"]).map(|name| [name, HOST_SUFFIX].concat()).collect())
}

/// Builds a command with absolute paths, so that it finds the same server from any folder.
fn proxy_command(args: &ClientArgs, client: &Client) -> Result<String, CliError> {
    ensure_lasting(args.cacert.as_deref())?;
    let failed = |source| CliError::Io { what: "cannot find the path of knot or its files".to_owned(), source };
    let path = |path: &Path| quoted(&absolute(path).map_err(failed)?.to_string_lossy());
    let program = path(&std::env::current_exe().map_err(failed)?)?;
    let server = quoted(args.server.as_deref().unwrap_or(client.url()))?;
    let mut command = format!("{program} space ssh-proxy '%h' --login '%r' --server {server}");

    let is_local = args.server.is_none() || args.data_dir.is_some();
    let data_dir = Local::from_args(args)?.data_dir;
    let data_dir = (is_local && data_dir.is_dir()).then_some(data_dir);
    for (option, value) in [("--data-dir", &data_dir), ("--config", &args.config), ("--cacert", &args.cacert)] {
        if let Some(value) = value {
            command = format!("{command} {option} {}", path(value)?);
        }
    }
    Ok(command)
}

/// ssh expands `%`, and then passes the line to a shell.
fn quoted(word: &str) -> Result<String, CliError> {
    if word.contains(char::is_control) {
        return Err(CliError::Usage(format!("an SSH configuration cannot hold {word:?}")));
    }
    Ok(if is_word(word, "-_./:,") {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''").replace('%', "%%"))
    })
}

/// Whether the text consists of one or more ASCII letters, digits and `signs`.
fn is_word(text: &str, signs: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
}

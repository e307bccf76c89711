//! `knot space ssh-config`.

use std::collections::BTreeSet;
use std::path::{Path, absolute};

use knot_api::spaces::SpaceList;

use crate::cli::client::{Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::local::Local;
use crate::cli::output::print;
use crate::cli::typed::get;

pub(super) const HOST_SUFFIX: &str = ".knot";

pub(super) async fn print_config(args: &ClientArgs, login: &str) -> Result<(), CliError> {
    if login.starts_with('-') || !is_word(login, "-_.") {
        return Err(CliError::Usage("the login may have only letters, digits, '-', '_' and '.'".to_owned()));
    }
    let client = Client::from_args(args)?;
    let list = get::<SpaceList>(&client, "/api/spaces").await?;
    // The pattern covers later spaces. Editors offer only the hosts that are named.
    let names = list.spaces.iter().map(|space| space.name.to_lowercase()).filter(|name| is_word(name, "-"));
    let names: BTreeSet<String> = names.collect();
    let hosts: Vec<String> =
        names.iter().map(String::as_str).chain(["*"]).map(|name| [name, HOST_SUFFIX].concat()).collect();
    if args.given().token.is_some() {
        eprintln!("warning: the configuration holds no token; set KNOT_TOKEN for ssh, or run `knot login NAME`");
    }
    print(format_args!(
        "Host {}\n    User {login}\n    ProxyCommand {}\n    \
         # knot has authenticated the space, whose host key may change with each start.\n    \
         StrictHostKeyChecking no\n    UserKnownHostsFile /dev/null\n    LogLevel ERROR",
        hosts.join(" "),
        proxy_command(&args.given(), &client)?
    ))
}

/// Finds the same server from any folder.
fn proxy_command(args: &ClientArgs, client: &Client) -> Result<String, CliError> {
    let failed = |source| CliError::Io { what: "cannot find the path of knot or its files".to_owned(), source };
    let path = |path: &Path| quoted(&absolute(path).map_err(failed)?.to_string_lossy());
    let program = path(&std::env::current_exe().map_err(failed)?)?;
    let server = quoted(args.server.as_deref().unwrap_or(client.url()))?;
    let mut command = format!("{program} space ssh-proxy '%h' --login '%r' --server {server}");
    let is_local = args.server.is_none() || args.data_dir.is_some();
    let data_dir = Some(Local::of(args)?.data_dir).filter(|folder| is_local && folder.is_dir());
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

fn is_word(text: &str, signs: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
}

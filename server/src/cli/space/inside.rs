//! The commands of `knot space` that reach into a space.

mod archive;
mod command;
mod copy;
mod forward;
mod logs;
mod ssh;
mod staging;
mod stdio;
mod stream;

use clap::{Subcommand, ValueEnum};
use hyper::Method;
use knot_api::inside::{AccessRequest, Open, SpaceAccess};
use knot_api::{Success, build};

use self::stream::Space;
use super::lookup::Purpose;
use crate::cli::client::ClientArgs;
use crate::cli::error::CliError;
use crate::cli::typed::{get, send};

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum InsideCommand {
    /// Print the output of a space's main process
    Logs {
        /// The name or id
        space: String,
        /// Continue until the space stops
        #[arg(long, short)]
        follow: bool,
        /// Begin N lines before the end
        #[arg(long, value_name = "N")]
        tail: Option<u32>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Run a command in a space, and exit with its code
    #[command(after_help = "EXAMPLES:\n  knot space exec web -- ls -l /home\n  knot space exec web --tty -- top")]
    Exec {
        /// The name or id
        space: String,
        /// Give the command a terminal
        #[arg(long, short)]
        tty: bool,
        /// The program and its arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Open a shell in a space
    Shell {
        /// The name or id
        space: String,
        /// Start or resume a shell of this name, which outlives its connection by eight hours
        #[arg(long, value_name = "NAME")]
        session: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Forward ports of this machine to a space's loopback address
    #[command(after_help = "EXAMPLES:\n  knot space forward web 8080:80\n  knot space forward web 5432 0:6379")]
    Forward {
        /// The name or id
        space: String,
        /// LOCAL:PORT, or one number for both; the local port 0 picks a free one
        #[arg(required = true, value_name = "LOCAL:PORT")]
        ports: Vec<forward::PortPair>,
        /// The address to listen on; everybody who can reach it gets in without a login
        #[arg(long, default_value = "127.0.0.1")]
        address: std::net::IpAddr,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Copy a file or folder to or from a space, running or stopped
    #[command(after_help = "EXAMPLES:\n  knot space cp site web:/home\n  knot space cp web:/etc/hosts hosts.txt")]
    Cp {
        /// A local path, or SPACE:PATH
        from: String,
        /// SPACE:PATH, or a local path
        to: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print or install an SSH configuration for the hosts NAME.knot
    #[command(after_help = "EXAMPLES:\n  knot space ssh-config --install\n  ssh web.knot")]
    SshConfig {
        /// Write it to ~/.ssh/knot.config, and include that at the top of ~/.ssh/config
        #[arg(long)]
        install: bool,
        /// The default account in the spaces
        #[arg(long, value_name = "NAME", default_value = "root")]
        login: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Connect standard input and output to a space's SSH server, as a ProxyCommand
    SshProxy {
        /// The name or id, with or without .knot
        space: String,
        /// The account in the space that accepts your stored key
        #[arg(long, value_name = "NAME", default_value = "root")]
        login: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show or choose whether the users that a space is shared with may enter it
    Access {
        /// The name or id
        space: String,
        /// Whether they may read its log, run commands, forward ports and copy files
        #[arg(long)]
        guests: Option<Guests>,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(in crate::cli) enum Guests {
    Allow,
    Deny,
}

pub(super) async fn run(command: InsideCommand) -> Result<(), CliError> {
    match command {
        InsideCommand::Logs { space, follow, tail, client } => {
            logs::run(&Space::find(&client, &space, Purpose::Read).await?, follow, tail).await
        }
        InsideCommand::Exec { space, tty, command, client } => {
            let open = Open::Exec { command, terminal: tty.then(command::terminal) };
            command::run(&Space::find(&client, &space, Purpose::Enter).await?, &open, tty).await
        }
        InsideCommand::Shell { space, session: name @ Some(_), client } => {
            let open = Open::Session { name, terminal: command::terminal() };
            command::run(&Space::find(&client, &space, Purpose::Enter).await?, &open, true).await
        }
        InsideCommand::Shell { space, session: None, client } => {
            let has_terminal = std::io::IsTerminal::is_terminal(&std::io::stdin());
            let open = Open::Shell { terminal: has_terminal.then(command::terminal) };
            command::run(&Space::find(&client, &space, Purpose::Enter).await?, &open, has_terminal).await
        }
        InsideCommand::Forward { space, ports, address, client } => {
            forward::run(&Space::find(&client, &space, Purpose::Enter).await?, address, &ports, client.json).await
        }
        InsideCommand::Cp { from, to, client } => copy::run(&client, &from, &to).await,
        InsideCommand::SshConfig { install, login, client } => ssh::configure(&client, &login, install).await,
        InsideCommand::SshProxy { space, login, client } => {
            let space = Space::find(&client, &ssh::space_of_host(&space), Purpose::Enter).await?;
            command::run(&space, &Open::Ssh { login }, false).await
        }
        InsideCommand::Access { space, guests, client } => access(&client, &space, guests).await,
    }
}

async fn access(args: &ClientArgs, name: &str, guests: Option<Guests>) -> Result<(), CliError> {
    let space = Space::find(args, name, if guests.is_some() { Purpose::Change } else { Purpose::Read }).await?;
    let path = space.path("access");
    if let Some(guests) = guests {
        let choice = build!(AccessRequest { guests_may_enter: guests == Guests::Allow });
        send::<Success>(&space.client, Method::PUT, &path, &choice).await?;
    }

    let access = get::<SpaceAccess>(&space.client, &path).await?;
    let may = if access.guests_may_enter { "may" } else { "may not" };
    access.print_or(args, format_args!("the users that the space {name} is shared with {may} enter it"))
}

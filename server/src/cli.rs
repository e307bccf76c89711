//! The command line. Data goes to stdout, diagnostics to stderr.

// The standard macros panic if the reader of stderr has gone, which would end a command halfway. These replace them in
// all modules below.
macro_rules! eprint {
    ($($text:tt)*) => { $crate::cli::output::diagnose(format_args!($($text)*)) };
}
macro_rules! eprintln {
    ($($text:tt)*) => { eprint!("{}\n", format_args!($($text)*)) };
}

mod arguments;
mod backup;
mod bulk;
mod causal;
mod check;
pub mod client;
mod cluster;
mod connect;
pub mod demo;
mod doc;
mod error;
mod factor;
mod grants;
mod group;
mod init;
mod input;
mod invitation;
mod leaf;
mod local;
mod login;
mod named_record;
mod netcheck;
mod output;
mod password;
mod render;
mod role;
pub mod server;
mod sessions;
mod share;
mod space;
mod status;
mod store;
mod template;
mod token;
mod typed;
mod user;
mod value;
mod variable;
mod versions;
mod wait;

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use knot_netcheck::printable::{printable_lines, report_usage_error};
use tracing::Level;

use self::client::ClientArgs;
pub use self::error::{CliError, Exit};
use self::output::print;
use crate::logging::Stderr;

const EXIT_CODES: &str = "EXIT CODES:
  0  done                3  server unreachable    5  not found
  1  any other failure   4  denied                6  conflict
  2  wrong arguments or configuration

EXAMPLES:
  knot demo                          a local three-server cluster
  knot server                        one server on 127.0.0.1:3000, data in ./knot-data
  knot user create ann --admin       create an admin account
  knot doc put users/ann '{\"name\": \"Ann\"}'
  knot status                        check health";

/// Scripts take the second word of `knot --version` for the version, so the commit follows it.
static VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{} (commit {})", env!("CARGO_PKG_VERSION"), crate::build::commit().unwrap_or("unknown")));

/// Replicated JSON documents, writable on every server, with no leader.
#[derive(Debug, Parser)]
#[command(name = "knot", version = VERSION.as_str(), after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a server
    #[command(after_help = server::after_help())]
    Server {
        #[command(flatten)]
        args: server::ServerArgs,
        /// Validate the configuration, certificates and data folder, and exit
        #[arg(long)]
        check: bool,
        /// Validate only the configuration, as a reload does, and exit
        #[arg(long, conflicts_with = "check")]
        check_config: bool,
    },
    /// Write a configuration file
    #[command(after_help = init::EXAMPLES)]
    Init(init::InitArgs),
    /// Wait until a server is ready or in sync
    #[command(after_help = wait::EXAMPLES)]
    Wait(wait::WaitArgs),
    /// Run a local three-server demo cluster
    #[command(after_help = demo::EXAMPLES)]
    Demo(demo::DemoArgs),
    /// Convert a stopped server's data for release 0.1.0
    #[command(after_help = server::DOWNGRADE_EXAMPLES)]
    Downgrade(server::DowngradeArgs),
    /// Generate a cluster key
    #[command(after_help = GENKEY_EXAMPLES)]
    Genkey {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Check that a server responds
    #[command(after_help = PING_EXAMPLES)]
    Ping {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Read and write documents
    #[command(after_help = doc::EXAMPLES)]
    Doc {
        #[command(subcommand)]
        command: doc::DocCommand,
    },
    /// Write a file from a template and documents, and keep it current
    #[command(after_help = render::EXAMPLES)]
    Render(render::RenderArgs),
    /// Create, verify and restore backups
    #[command(subcommand, after_help = backup::EXAMPLES)]
    Backup(backup::BackupCommand),
    /// Get or replace all data as one JSON file
    #[command(subcommand, after_help = backup::state::EXAMPLES)]
    State(backup::state::StateCommand),
    /// Check, salvage and compact a server's data files
    #[command(subcommand, after_help = store::EXAMPLES)]
    Store(store::StoreCommand),
    /// Manage the cluster
    #[command(after_help = cluster::EXAMPLES)]
    Cluster {
        #[command(subcommand)]
        command: cluster::ClusterCommand,
    },
    /// Show server and cluster health
    #[command(after_help = status::EXAMPLES)]
    Status {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Find out why servers cannot connect
    #[command(after_help = netcheck::EXAMPLES)]
    Netcheck(netcheck::NetcheckArgs),
    /// Log in and save the session
    #[command(after_help = login::LOGIN_EXAMPLES)]
    Login(login::LoginArgs),
    /// Create your own account, and save the session
    #[command(after_help = login::SIGNUP_EXAMPLES)]
    Signup(login::SignUpArgs),
    /// End the saved session
    #[command(after_help = login::LOGOUT_EXAMPLES)]
    Logout {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Manage second factors
    #[command(subcommand, after_help = factor::EXAMPLES)]
    Factor(factor::FactorCommand),
    /// Manage users
    #[command(subcommand, after_help = user::EXAMPLES)]
    User(user::UserCommand),
    /// Invite people to create their accounts
    #[command(subcommand, after_help = invitation::EXAMPLES)]
    Invitation(invitation::InvitationCommand),
    /// Manage groups
    #[command(subcommand, after_help = group::EXAMPLES)]
    Group(group::GroupCommand),
    /// Manage roles
    #[command(subcommand, after_help = role::EXAMPLES)]
    Role(role::RoleCommand),
    /// Share your documents with users and groups
    #[command(subcommand, after_help = share::EXAMPLES)]
    Share(share::ShareCommand),
    /// Manage templates
    #[command(subcommand, after_help = template::EXAMPLES)]
    Template(template::TemplateCommand),
    /// Manage the variables of templates
    #[command(subcommand, after_help = variable::EXAMPLES)]
    Variable(variable::VariableCommand),
    /// Manage spaces
    #[command(subcommand, after_help = space::EXAMPLES)]
    Space(space::SpaceCommand),
    /// Connect and manage leaves
    #[command(subcommand, after_help = leaf::EXAMPLES)]
    Leaf(leaf::LeafCommand),
    /// Manage your API tokens
    #[command(subcommand, after_help = token::TOKEN_EXAMPLES)]
    Token(token::TokenCommand),
    /// Show the audit log, newest first
    #[command(after_help = token::AUDIT_EXAMPLES)]
    Audit(token::AuditArgs),
    /// Generate shell completions
    #[command(after_help = COMPLETIONS_EXAMPLES)]
    Completions {
        /// The shell
        shell: Shell,
    },
}

const GENKEY_EXAMPLES: &str = "EXAMPLES:
  knot genkey
  KNOT_CLUSTER_KEY=$(knot genkey) knot server";

const PING_EXAMPLES: &str = "EXAMPLES:
  knot ping
  knot ping --server https://knot1.internal:3000 --cacert cert.pem";

const COMPLETIONS_EXAMPLES: &str = "EXAMPLES:
  source <(knot completions bash)
  knot completions fish > ~/.config/fish/completions/knot.fish";

/// Runs the command line.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse_from(arguments::protect_values(Cli::command(), std::env::args_os())) {
        Ok(cli) => cli,
        Err(error) => return report_usage_error(&error),
    };

    match run(cli.command) {
        Ok(()) => Exit::Ok.into(),
        // These four need no message: the command's output says it all, or has no reader.
        Err(CliError::Unwell) => Exit::Failure.into(),
        Err(CliError::PeerUnreachable) => Exit::Unreachable.into(),
        Err(CliError::Exited(code)) => code.into(),
        Err(error @ CliError::Unread) => error.exit().into(),
        Err(error) => {
            let hint = error.hint().map(|hint| format!("hint: {hint}\n")).unwrap_or_default();
            let message = printable_lines(&format!("error: {error}\n{hint}"));
            // A failure has no place to be reported.
            let _ = Stderr(Level::ERROR).write_all(message.as_bytes());
            error.exit().into()
        }
    }
}

fn run(command: Command) -> Result<(), CliError> {
    // The server logs these itself.
    if !matches!(command, Command::Server { .. } | Command::Genkey { .. } | Command::Completions { .. }) {
        for sentence in crate::config::unknown_variables() {
            eprintln!("warning: {sentence}");
        }
    }

    match command {
        Command::Server { args, check: true, .. } => block_on(check::run(&args)),
        Command::Server { args, check_config: true, .. } => check::load(&args).map(drop),
        Command::Server { args, .. } => server::main(&args),
        Command::Init(args) => init::run(args),
        Command::Wait(args) => block_on(wait::run(&args)),
        Command::Downgrade(args) => server::downgrade(&args),
        Command::Demo(args) => demo::main(&args),
        Command::Genkey { json } => {
            let key = crate::genkey::generate_key()?;
            if json { print(serde_json::json!({ "key": key })) } else { print(key) }
        }
        Command::Ping { client } => block_on(cluster::ping(&client)),
        Command::Doc { command } => block_on(doc::run(command)),
        Command::Render(args) => block_on(render::run(&args)),
        Command::Backup(command) => backup::run(command),
        Command::State(command) => backup::state::run(command),
        Command::Store(command) => store::run(command),
        Command::Cluster { command } => block_on(cluster::run(command)),
        Command::Status { client } => {
            let is_healthy = block_on(status::run(&client))?;
            if is_healthy { Ok(()) } else { Err(CliError::Unwell) }
        }
        Command::Netcheck(args) => block_on(netcheck::run(&args)),
        Command::Login(args) => block_on(login::login(&args)),
        Command::Signup(args) => block_on(login::sign_up(&args)),
        Command::Invitation(command) => block_on(invitation::run(command)),
        Command::Share(command) => block_on(share::run(command)),
        Command::Logout { client } => block_on(login::logout(&client)),
        Command::Factor(command) => block_on(factor::run(command)),
        Command::User(command) => block_on(user::run(command)),
        Command::Group(command) => block_on(group::run(command)),
        Command::Role(command) => block_on(role::run(command)),
        Command::Template(command) => block_on(template::run(command)),
        Command::Variable(command) => block_on(variable::run(command)),
        Command::Space(command) => block_on(space::run(command)),
        Command::Leaf(command) => block_on(leaf::run(command)),
        Command::Token(command) => block_on(token::token(command)),
        Command::Audit(args) => block_on(token::audit(&args)),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "knot", &mut script);
            print(String::from_utf8_lossy(&script).trim_end())
        }
    }
}

/// Runs an async command on a new runtime with one thread.
fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|source| CliError::Io { what: "cannot start".to_owned(), source })?
        .block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}

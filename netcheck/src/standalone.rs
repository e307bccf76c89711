//! The `netcheck` program, for machines without knot.
//!
//! One machine runs `netcheck listen`, which prints a one-time code. The other runs `netcheck HOST` with that code.
//! Both derive their key from it, probe each other and print the report.

mod check;
mod code;
mod ports;

use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, value_parser};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};

use self::check::{CODE_LIFETIME, Listener, Outcome};
use self::code::{Code, CodeError};
use self::ports::{BindError, Ports};
use crate::diagnosis::Verdict;
use crate::printable::{printable_lines, report_usage_error};
use crate::probe::{HOLD_MAX, Prober};
use crate::report::{DetailedReport, Report};
use crate::target::{CLUSTER_PORT, Target};
use crate::trust;

const WEB_PORT: u16 = 3000;
const EXIT_USAGE: u8 = 2;
const EXAMPLES: &str = "\
EXAMPLES:
  netcheck listen               on one machine; prints a code
  netcheck HOST --code CODE     on the other

EXIT CODES:
  0 healthy   1 degraded   2 invalid usage   3 unreachable";

/// Test the ports that knot needs between two machines
#[derive(Parser)]
#[command(name = "netcheck", version, after_help = EXAMPLES, arg_required_else_help = true)]
#[command(subcommand_negates_reqs = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    call: Option<CallArgs>,
    /// The HTTP port, tested with a WebSocket
    #[arg(long, global = true, value_name = "PORT", default_value_t = WEB_PORT)]
    web_port: u16,
    /// Listen on this address only
    #[arg(long, global = true, value_name = "IP")]
    bind: Option<IpAddr>,
    /// Print the report as JSON
    #[arg(long, global = true)]
    json: bool,
    /// Show all evidence, all possible causes and the routes
    #[arg(long, global = true)]
    verbose: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Wait for one check
    Listen {
        /// The cluster port, TCP and UDP
        #[arg(long, default_value_t = CLUSTER_PORT)]
        port: u16,
    },
}

#[derive(Args)]
struct CallArgs {
    /// HOST, HOST:PORT, or a reverse proxy's URL
    #[arg(value_parser = Target::parse)]
    host: Target,
    /// The listener's code (default: read from stdin)
    #[arg(long)]
    code: Option<Code>,
    /// Also trust these PEM certificates
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Always measure loss and bandwidth
    #[arg(long)]
    thorough: bool,
    /// Keep a connection open to find timeouts
    #[arg(long, value_name = "SECONDS", default_value_t = 0, value_parser = value_parser!(u64).range(..=HOLD_MAX.as_secs()))]
    hold: u64,
}

#[derive(Debug, thiserror::Error)]
enum CliError {
    #[error("{0}\nhint: choose other ports with --port and --web-port; if knot runs here, use `knot netcheck`")]
    Bind(#[from] BindError),
    #[error("invalid code: {0}\nhint: run `netcheck listen` on the other machine, then pass --code")]
    Code(#[from] CodeError),
    #[error("cannot read certificates from {path}: {source}")]
    Certificates { path: PathBuf, source: pem::Error },
    #[error("the code expired before a check finished\nhint: read the output on the other machine")]
    Expired,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Parses the arguments of the process, runs the check and prints its report.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return report_usage_error(&error),
    };

    let exit_code = match run(&cli) {
        Ok(verdict) => verdict.exit_code(),
        Err(error) => {
            tell(format_args!("error: {error}\n"));
            if matches!(error, CliError::Expired) { Verdict::Unreachable.exit_code() } else { EXIT_USAGE }
        }
    };
    exit_code.into()
}

fn run(cli: &Cli) -> Result<Verdict, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = match (&cli.command, &cli.call) {
        (Some(Command::Listen { port }), _) => runtime.block_on(listen(cli, *port)),
        (None, Some(arguments)) => runtime.block_on(call(cli, arguments)),
        (None, None) => unreachable!("clap requires a host or a command"),
    };
    // A name lookup may still be blocked.
    runtime.shutdown_background();

    let Outcome { diagnosis, routes } = outcome?;
    let verdict = diagnosis.verdict;
    let report = DetailedReport::new(Report::new(vec![diagnosis]), routes);
    let text = if cli.json {
        serde_json::to_string_pretty(&report).map_err(io::Error::from)?
    } else if cli.verbose {
        format!("{report:#}")
    } else {
        report.to_string()
    };
    match writeln!(io::stdout(), "{}", printable_lines(&text)) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(verdict),
    }
}

/// Binds the ports, prints the command for the other machine, and waits for its check.
async fn listen(cli: &Cli, port: u16) -> Result<Outcome, CliError> {
    let code = Code::generate();
    let listener = Listener::bind(check::prober(code.key()), Ports { cluster: port, web: cli.web_port }, cli.bind)?;

    // The printed command names only the ports that are not the defaults.
    let Ports { cluster, web } = listener.ports;
    let port = if cluster == CLUSTER_PORT { String::new() } else { format!(":{cluster}") };
    let web_port = if web == WEB_PORT { String::new() } else { format!(" --web-port {web}") };
    let minutes = CODE_LIFETIME.as_secs() / 60;
    tell(format_args!("Listening on {cluster} (TCP, UDP) and {web} (WebSocket) for {minutes} minutes.\n"));
    tell(format_args!("On the other machine, run: netcheck THIS_HOST{port}{web_port} --code {code}\n"));

    listener.result().await.ok_or(CliError::Expired)
}

/// Checks the connection to a listening machine.
async fn call(cli: &Cli, arguments: &CallArgs) -> Result<Outcome, CliError> {
    let tls = match &arguments.ca_file {
        Some(path) => Some(trust::verifying(certificates(path)?)),
        None => None,
    };
    let code = match &arguments.code {
        Some(code) => code.clone(),
        None => read_code()?,
    };
    let hold = Duration::from_secs(arguments.hold);
    let prober = Prober { tls, thorough: arguments.thorough, hold, ..check::prober(code.key()) };

    let ports = Ports { cluster: arguments.host.port, web: cli.web_port };
    let checking = Box::pin(check::call(&prober, &arguments.host, ports, cli.bind));
    Ok(crate::with_progress(checking, |line| tell(format_args!("{line}\n"))).await)
}

fn read_code() -> Result<Code, CliError> {
    const LINE_BYTES_MAX: u64 = 256;
    if io::stdin().is_terminal() {
        tell(format_args!("Code from `netcheck listen`: "));
    }
    let mut line = String::new();
    io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line)?;
    Ok(line.parse()?)
}

/// Writes to stderr. Unlike `eprint!`, it does not panic if stderr is closed.
fn tell(text: std::fmt::Arguments<'_>) {
    let _ = io::stderr().write_all(printable_lines(&text.to_string()).as_bytes());
}

/// Reads a PEM file, which must hold at least one certificate.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CliError> {
    let source = match CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(found) if found.is_empty() => pem::Error::NoItemsFound,
        Ok(found) => return Ok(found),
        Err(error) => error,
    };
    Err(CliError::Certificates { path: path.to_owned(), source })
}

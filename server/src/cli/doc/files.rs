//! The option `--automerge` of `knot doc get` and `knot doc put`.
//!
//! A few bytes of a file can make the Automerge library allocate without bound, or abort. So `put` starts `knot` again
//! as a *parser*: a child process that limits its own resources, reads the file from stdin, and prints the outcome as
//! JSON. The server receives an ordinary PUT.

mod convert;

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use hyper::Method;
use knot_api::automerge::{FileHistory, HISTORY_HEADER, file_path};
use knot_node::os;
use rustix::process::Resource;
use serde_json::json;

use self::convert::{Converted, FILE_BYTES_MAX, FileError};
use super::{Document, DocumentName};
use crate::cli::client::{Ask, BODY_TIMEOUT, Client, ClientArgs, etag, translate};
use crate::cli::error::CliError;
use crate::cli::output::{print, printable};

/// The hidden subcommand of `knot doc` that runs the parser.
pub(super) const PARSER_COMMAND: &str = "parse-automerge";
/// Limits the parser's memory. The allocator reserves half of this address space before `main`.
const PARSER_MEMORY_GIB: u64 = 2;
const PARSER_CPU_SECONDS: u64 = 120;
/// The file name that stands for stdin or stdout.
const STANDARD_STREAM: &str = "-";

/// Saves a document as an Automerge file.
pub(super) async fn save(document: &Document, path: &Path, args: &ClientArgs) -> Result<(), CliError> {
    let is_stdout = path == Path::new(STANDARD_STREAM);
    if is_stdout && (args.json || io::stdout().is_terminal()) {
        return Err(CliError::Usage("an Automerge file is binary: name a file, or use a pipe without --json".into()));
    }

    let DocumentName { collection, key } = &document.name;
    let ask = Ask::new(Method::GET, file_path(document.zone.as_deref(), collection, key));
    let client = Client::from_args(args)?;
    let answer = client.send(ask).await?;
    let Some(history) = answer.head.headers.get(HISTORY_HEADER).and_then(|value| value.to_str().ok()) else {
        return Err(client.malformed("the response is not an Automerge file".to_owned()).into());
    };
    let history = FileHistory::from(history);
    let etag = etag(&answer.head.headers).unwrap_or_default();
    let bytes = answer.body.read(BODY_TIMEOUT).await.map_err(translate)?;

    let written = if is_stdout { write_stdout(&bytes) } else { fs::write(path, &bytes) };
    written.map_err(|source| CliError::cannot("write", path, source))?;
    if let Some(reason) = omission_reason(&history) {
        eprintln!("the file has the value as one change, because {reason}");
    }

    if is_stdout {
        Ok(())
    } else if args.json {
        print(json!({"collection": collection, "key": key, "etag": etag, "bytes": bytes.len(), "history": history}))
    } else {
        print(format_args!("{collection}/{key} saved {}", printable(&etag)))
    }
}

/// Returns the value of an Automerge file as JSON, and reports what it had to convert.
pub(super) fn read(path: &Path) -> Result<String, CliError> {
    let is_stdin = path == Path::new(STANDARD_STREAM);
    let name = if is_stdin { "stdin".to_owned() } else { path.display().to_string() };
    let input = if is_stdin { Ok(Stdio::inherit()) } else { File::open(path).map(Stdio::from) };
    let input = input.map_err(|source| CliError::Io { what: format!("cannot read {name}"), source })?;

    let output = std::env::current_exe()
        .and_then(|knot| Command::new(knot).args(["doc", PARSER_COMMAND]).stdin(input).stderr(Stdio::null()).output())
        .map_err(|source| CliError::Io { what: "cannot start the parser of Automerge files".to_owned(), source })?;
    let outcome: Result<Converted, String> = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        Err(format!(
            "it is damaged, or needs more than {PARSER_MEMORY_GIB} GiB of memory or {PARSER_CPU_SECONDS} s of processor time; the parser ended with {}",
            output.status
        ))
    });
    let converted = outcome.map_err(|why| CliError::Usage(format!("cannot store {name}: {}", printable(&why))))?;

    for conversion in &converted.conversions {
        eprintln!("{}", printable(conversion));
    }
    Ok(converted.json)
}

/// The main function of the parser.
pub(super) fn run_parser() -> Result<(), CliError> {
    print(json!(parse_stdin().map_err(|error| error.to_string())))
}

fn parse_stdin() -> Result<Converted, FileError> {
    limit_resources().map_err(FileError::Unlimited)?;

    let mut file = Vec::new();
    io::stdin().lock().take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut file)?;
    convert::to_json(&file)
}

fn limit_resources() -> io::Result<()> {
    os::lower_limit(Resource::Core, 0)?;
    os::limit_memory(PARSER_MEMORY_GIB << 30)?;
    os::lower_limit(Resource::Cpu, PARSER_CPU_SECONDS)
}

fn write_stdout(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    out.flush()
}

fn omission_reason(history: &FileHistory) -> Option<&'static str> {
    Some(match history {
        FileHistory::Whole => return None,
        FileHistory::Trimmed => "the history is trimmed",
        FileHistory::TooLong => "the history is too long for a file",
        FileHistory::Withheld => "the document was edited before it was shared with you",
        FileHistory::Invalid => "the history has an operation that Automerge may misread",
        FileHistory::Other(_) | _ => "the server has left the history out",
    })
}

//! `knot space cp`. If the destination is a folder, the copy goes into it; otherwise the destination names the copy.
//!
//! The files travel as a tar archive over a stream into the space. A thread packs or unpacks it. A download is *staged*
//! under a temporary name, and replaces existing files only once it is complete.

use std::ffi::OsStr;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use knot_api::inside::{Control, Open};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::staging::Staging;
use super::stream::{CHUNK_BYTES, Input, Output, Space, queue};
use super::{archive, stdio};
use crate::cli::client::ClientArgs;
use crate::cli::error::CliError;
use crate::cli::output::printable;
use crate::cli::space::lookup::Purpose;

/// The exit code that shells report after Ctrl-C.
const INTERRUPTED: u8 = 130;

pub(super) async fn run(args: &ClientArgs, from: &str, to: &str) -> Result<(), CliError> {
    match (in_space(from), in_space(to)) {
        (Some((space, path)), None) => download(&Space::find(args, space, Purpose::Read).await?, path, to).await,
        (None, Some((space, path))) => upload(&Space::find(args, space, Purpose::Change).await?, from, path).await,
        (Some(_), Some(_)) | (None, None) => Err(CliError::Usage(
            "exactly one of the two paths must be SPACE:PATH; begin a local name that has a colon with ./".to_owned(),
        )),
    }
}

/// Splits `SPACE:PATH` or `OWNER/SPACE:PATH`. An empty path is the container's working directory.
fn in_space(argument: &str) -> Option<(&str, &str)> {
    let (space, path) = argument.split_once(':')?;
    let is_local_path = space.splitn(2, '/').any(|part| matches!(part, "" | "." | "..") || part.contains('/'));
    if is_local_path {
        return None;
    }
    Some((space, if path.is_empty() { "." } else { path }))
}

/// As with `cp`, `site/.` is what the folder holds.
fn names_contents(path: &str) -> bool {
    path.trim_end_matches('/').rsplit('/').next() == Some(".")
}

/// Chooses the local path of a download. It comes only from the user's arguments, so that the space cannot choose which
/// file it replaces.
fn download_target(path: &str, to: &str) -> Result<PathBuf, CliError> {
    if !Path::new(to).is_dir() {
        if to.ends_with('/') {
            return Err(CliError::Absent(format!("there is no folder {to}")));
        }
        return Ok(PathBuf::from(to));
    }

    if names_contents(path) {
        return Ok(Path::new(to).join("."));
    }
    match Path::new(path).file_name() {
        Some(name) => Ok(Path::new(to).join(name)),
        None => Err(CliError::Usage(format!("{path} has no name; give the copy one that is new"))),
    }
}

async fn download(space: &Space, path: &str, to: &str) -> Result<(), CliError> {
    let target = download_target(path, to)?;
    let stream = space.open(&Open::Download { path: path.to_owned() }).await?;
    let (_input, to_space) = queue();
    let (from_space, output) = queue();
    let unwritable = |error: io::Error| failed(&format!("cannot copy to {to}"), &error);
    let mut interrupt = signal(SignalKind::interrupt()).map_err(unwritable)?;

    let staging = Staging::new(&target).map_err(unwritable)?;
    let staged = staging.path().to_owned();
    let unpacked = stdio::spawn(move || {
        let mut reader = OutputReader { output, rest: Bytes::new() };
        archive::unpack(&mut reader, &staged)?;
        // Closing the queue before the stream's end would fail the relay.
        io::copy(&mut reader, &mut io::sink())
    });
    let relayed = tokio::select! {
        relayed = stream.relay(to_space, from_space) => relayed,
        _ = interrupt.recv() => Err(CliError::Exited(INTERRUPTED)),
    };

    let error = match (relayed, unpacked.await) {
        (Ok(_), Ok(_)) => return staging.commit().map_err(unwritable),
        // `Unread` only says that the unpacking has stopped, and the unpacking knows why.
        (Ok(_) | Err(CliError::Unread), Err(error)) => unwritable(error),
        (Err(error), _) => error,
    };
    let _ = staging.salvage();
    Err(error)
}

async fn upload(space: &Space, from: &str, path: &str) -> Result<(), CliError> {
    let unreadable = |error: io::Error| failed(&format!("cannot copy {from}"), &error);
    let source = std::fs::canonicalize(from).map_err(unreadable)?;
    let stream = space.open(&Open::Upload { path: path.to_owned() }).await?;

    // The archive's top entry gets the name that the copy is to have.
    let name = if !stream.is_folder {
        Path::new(path).file_name()
    } else if names_contents(from) {
        Some(OsStr::new(""))
    } else {
        Path::new(from).file_name().or(source.file_name())
    };
    let name = PathBuf::from(name.ok_or_else(|| CliError::Usage("the copy would have no name".to_owned()))?);

    let (input, to_space) = queue();
    let (from_space, _output) = queue();
    let packed = stdio::spawn(move || {
        let mut writer = BufWriter::with_capacity(CHUNK_BYTES, InputWriter(input.clone()));
        archive::pack(&source, &name, &mut writer)?;
        writer.flush()?;
        stdio::send(&input, Input::Control(Control::Eof))
    });
    tokio::select! {
        biased;
        Some(error) = stdio::local_failure(packed) => Err(unreadable(error)),
        relayed = stream.relay(to_space, from_space) => relayed.map(drop),
    }
}

/// The error may quote a name from the space.
fn failed(what: &str, error: &io::Error) -> CliError {
    CliError::Io { what: what.to_owned(), source: io::Error::new(error.kind(), printable(&error.to_string())) }
}

/// A stream's output as a blocking reader.
struct OutputReader {
    output: mpsc::Receiver<Output>,
    rest: Bytes,
}

impl Read for OutputReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            match self.output.blocking_recv() {
                Some(Output::Stdout(data)) => self.rest = data,
                Some(Output::Notice(text)) => eprintln!("warning: {text}"),
                Some(Output::Stderr(_) | Output::Eof) => {}
                None => return Ok(0),
            }
        }

        let length = self.rest.len().min(buffer.len());
        self.rest.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// A stream's input as a blocking writer.
struct InputWriter(mpsc::Sender<Input>);

impl Write for InputWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = data.len().min(CHUNK_BYTES);
        stdio::send(&self.0, Input::Data(Bytes::copy_from_slice(&data[..length])))?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

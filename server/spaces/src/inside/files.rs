//! Files into and out of a container, as tar archives. The runtime resolves paths inside the container's root.
//!
//! If a file grows or disappears while Podman packs its folder, Podman ends the archive there and reports success. So
//! the image's `tar` packs the folders of a running container.

use std::time::Duration;

use bollard::query_parameters::{DownloadFromContainerOptions, UploadToContainerOptions};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::attach::{self, Stat};
use super::ports::{REASON_BYTES_MAX, failure};
use super::{CHUNK_BYTES_MAX, Channel, Chunk, Container, InsideError, Mark, Output, Process, refusal};

/// The response to an upload comes after its last byte. The stream's own limits end a stalled one.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Bits of Go's `FileMode`.
const MODE_FOLDER: u32 = 1 << 31;
const MODE_LINK: u32 = 1 << 27;
const TARS: [&str; 3] = ["/bin/tar", "/usr/bin/tar", "/busybox/tar"];

impl Container {
    /// An archive whose one top-level entry is the file or folder at `path`. Also returns whether the channel fails if
    /// the archive is incomplete.
    pub async fn download(&self, path: &str, mark: &Mark) -> Result<(Channel, bool), InsideError> {
        let path = self.absolute(path);
        if path == "/" || path.ends_with("/..") {
            return Err(InsideError::cannot(&format!("copy {path}"), "name a file or a folder"));
        }
        self.stat(&path).await?.ok_or_else(|| InsideError::NoSuchPath(path.clone()))?;
        let changing = if self.seen.is_running { self.folder_at(&path).await? } else { None };
        if let Some(folder) = &changing
            && let Some(channel) = Box::pin(self.pack(folder, mark)).await?
        {
            return Ok((channel, true));
        }
        let options = DownloadFromContainerOptions { path };
        let archive = self.runtime.docker().download_from_container(&self.seen.id, Some(options));
        Ok((Channel::reading(attach::decode(archive.map_err(std::io::Error::other), true)), changing.is_none()))
    }

    /// Extracts the channel's input into `path` if that is a folder, and else into its parent. Returns whether it is
    /// a folder. The files belong to the container's user.
    pub async fn upload(&self, path: &str) -> Result<(Channel, bool), InsideError> {
        let (must_be_folder, path) = (path.ends_with('/'), self.absolute(path));
        let is_folder = self.is_folder(&path).await?;
        let folder = match path.rsplit_once('/') {
            Some(("", _)) if !is_folder && !must_be_folder => "/",
            Some((parent, _)) if !is_folder && !must_be_folder => parent,
            Some(_) | None => &path,
        };
        // Podman would create it, and Docker would not.
        if !is_folder && !self.is_folder(folder).await? {
            return Err(InsideError::NoSuchPath(format!("{folder}/")));
        }
        let options = UploadToContainerOptions {
            path: folder.to_owned(),
            no_overwrite_dir_non_dir: Some("true".to_owned()),
            copy_uidgid: Some("true".to_owned()),
        };
        let (input, archive) = tokio::io::duplex(CHUNK_BYTES_MAX);
        let (docker, id) = (self.runtime.docker().clone().with_timeout(UPLOAD_TIMEOUT), self.seen.id.clone());
        let uploaded = async move {
            let body = bollard::body_try_stream(attach::pieces(archive));
            let outcome = docker.upload_to_container(&id, Some(options), body).await;
            outcome.err().map(|error| Err(refusal("copy into the space", &error)))
        };
        let output = stream::once(uploaded).filter_map(std::future::ready).boxed();
        Ok((Channel { input: Box::pin(input), output, process: None }, is_folder))
    }

    pub(super) async fn stat(&self, path: &str) -> Result<Option<Stat>, InsideError> {
        attach::stat(self, path).await
    }

    /// `None` if the image has no `tar`.
    async fn pack(&self, folder: &str, mark: &Mark) -> Result<Option<Channel>, InsideError> {
        let Some((parent, name)) = folder.rsplit_once('/').filter(|(_, name)| !name.is_empty()) else {
            return Ok(None);
        };
        for tar in TARS {
            if self.stat(tar).await?.is_some() {
                let command = [tar, "-c", "-f", "-", "-C", &format!("{parent}/"), "--", name].map(str::to_owned);
                let Channel { input, output, process } = self.exec(&command, None, mark).await?;
                return Ok(Some(Channel { input, output: checked(output, process.clone()), process }));
            }
        }
        Ok(None)
    }

    async fn is_folder(&self, path: &str) -> Result<bool, InsideError> {
        Ok(self.folder_at(path).await?.is_some())
    }

    /// The folder that `path` is, or links to.
    async fn folder_at(&self, path: &str) -> Result<Option<String>, InsideError> {
        let (found, path) = match self.stat(path).await? {
            Some(link) if link.mode & MODE_LINK != 0 => (self.stat(&link.link_target).await?, link.link_target),
            other => (other, path.to_owned()),
        };
        Ok(found.filter(|found| found.mode & MODE_FOLDER != 0).map(|_| path))
    }

    /// The runtimes differ in where a relative path starts, and give a final `/.` a meaning.
    fn absolute(&self, path: &str) -> String {
        let start = if path.starts_with('/') { "" } else { &self.seen.working_dir };
        let parts: Vec<&str> =
            start.split('/').chain(path.split('/')).filter(|part| !matches!(*part, "" | ".")).collect();
        format!("/{}", parts.join("/"))
    }
}

/// The archive that `tar` prints. It ends with an error that quotes standard error, unless `tar` succeeds.
fn checked(output: Output, process: Option<Process>) -> Output {
    let archive = stream::try_unfold((output, process, Vec::new()), |(mut output, process, mut reason)| async move {
        while let Some(chunk) = output.try_next().await? {
            match chunk {
                Chunk::Stderr(text) if reason.len() < REASON_BYTES_MAX => reason.extend(text),
                Chunk::Stderr(_) => {}
                Chunk::Stdout(_) | Chunk::Finished | Chunk::InputUnread => {
                    return Ok(Some((chunk, (output, process, reason))));
                }
            }
        }
        match process {
            Some(process) if process.exit_code().await? != 0 => Err(InsideError::Failed(format!(
                "the copy may be incomplete ({}); a copy from the stopped space is exact",
                failure(&reason)
            ))),
            Some(_) | None => Ok(None),
        }
    });
    archive.boxed()
}

//! Files into and out of a container, as tar archives. The runtime resolves paths inside the container's root.

use std::time::Duration;

use bollard::container::PathStatResponse;
use bollard::query_parameters::{ContainerArchiveInfoOptions, DownloadFromContainerOptions, UploadToContainerOptions};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::{CHUNK_BYTES_MAX, Channel, Container, InsideError, attach, call, refusal};

/// The response to an upload comes after its last byte. The stream's own limits end a stalled one.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Bits of Go's `FileMode`.
const MODE_FOLDER: u32 = 1 << 31;
const MODE_LINK: u32 = 1 << 27;

impl Container {
    /// An archive whose one top-level entry is the file or folder at `path`.
    pub async fn download(&self, path: &str) -> Result<Channel, InsideError> {
        let path = self.absolute(path);
        if path == "/" || path.ends_with("/..") {
            return Err(InsideError::cannot(&format!("copy {path}"), "name a file or a folder"));
        }
        self.stat(&path).await?.ok_or_else(|| InsideError::NoSuchPath(path.clone()))?;
        let options = DownloadFromContainerOptions { path };
        let archive = self.runtime.docker().download_from_container(&self.seen.id, Some(options));
        Ok(Channel::reading(attach::decode(archive.map_err(std::io::Error::other), true)))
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

    pub(super) async fn stat(&self, path: &str) -> Result<Option<PathStatResponse>, InsideError> {
        let options = ContainerArchiveInfoOptions { path: path.to_owned() };
        let asked = self.runtime.docker().get_container_archive_info(&self.seen.id, Some(options));
        call(&format!("look for {path}"), asked).await
    }

    async fn is_folder(&self, path: &str) -> Result<bool, InsideError> {
        let found = match self.stat(path).await? {
            // The target is fully resolved.
            Some(link) if link.file_mode & MODE_LINK != 0 => self.stat(&link.link_target).await?,
            other => other,
        };
        Ok(found.is_some_and(|found| found.file_mode & MODE_FOLDER != 0))
    }

    /// The runtimes differ in where a relative path starts, and give a final `/.` a meaning.
    fn absolute(&self, path: &str) -> String {
        let start = if path.starts_with('/') { "" } else { &self.seen.working_dir };
        let parts: Vec<&str> =
            start.split('/').chain(path.split('/')).filter(|part| !matches!(*part, "" | ".")).collect();
        format!("/{}", parts.join("/"))
    }
}

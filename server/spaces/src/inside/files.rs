//! Files into and out of a container, as tar archives. The runtime resolves paths inside the container's root.
//!
//! If a file grows or disappears while Podman packs its folder, Podman ends the archive there and reports success. So
//! the image's `tar` packs the folders of a running container.

use std::time::Duration;

use bollard::query_parameters::{DownloadFromContainerOptions, UploadToContainerOptions};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::attach::{self, Stat};
use super::process::Program;
use super::{CHUNK_BYTES_MAX, Channel, Container, InsideError, Mark, refusal};
use crate::templates::Platform;

/// The response to an upload comes after its last byte. The stream's own limits end a stalled one.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Bits of Go's `FileMode`.
const MODE_FOLDER: u32 = 1 << 31;
const MODE_LINK: u32 = 1 << 27;
const TARS: [Program; 3] = [&["/bin/tar"], &["/usr/bin/tar"], &["/busybox/tar"]];

impl Container {
    /// An archive whose one top-level entry is the file or folder at `path`. Also returns whether the channel fails if
    /// the archive is incomplete.
    pub async fn download(&self, path: &str, mark: &Mark) -> Result<(Channel, bool), InsideError> {
        let path = self.absolute(path).await?;
        if path == "/" {
            return Err(InsideError::cannot(&format!("copy {path}"), "name a file or a folder"));
        }
        let found = self.stat(&path).await?.ok_or_else(|| InsideError::NoSuchPath(path.clone()))?;
        let may_change = self.seen.is_running && self.leads_to_folder(&found).await?;
        if may_change && let Some(channel) = Box::pin(self.pack(&path, found.mode & MODE_LINK != 0, mark)).await? {
            return Ok((channel, true));
        }
        let options = DownloadFromContainerOptions { path: self.literal(&path) };
        let archive = self.runtime.docker().download_from_container(&self.seen.id, Some(options));
        Ok((Channel::reading(attach::decode(archive.map_err(std::io::Error::other), true)), !may_change))
    }

    /// Extracts the channel's input into `path` if that is a folder, and else into its parent. Returns whether it is
    /// a folder. The files belong to the container's user.
    pub async fn upload(&self, path: &str) -> Result<(Channel, bool), InsideError> {
        let (must_be_folder, path) = (path.ends_with('/'), self.absolute(path).await?);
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
        attach::stat(self, &self.literal(path)).await
    }

    /// Podman reads the path of a download or a description as a pattern, but not that of an upload.
    fn literal(&self, path: &str) -> String {
        let is_special = |char: char| self.runtime.platform() == Platform::Podman && r"\*?[".contains(char);
        path.chars().flat_map(|char| is_special(char).then_some('\\').into_iter().chain([char])).collect()
    }

    /// `None` if the image has no `tar`.
    async fn pack(&self, folder: &str, is_link: bool, mark: &Mark) -> Result<Option<Channel>, InsideError> {
        let (parent, name) = folder.rsplit_once('/').unwrap_or_default();
        let name = if is_link { format!("{name}/.") } else { name.to_owned() };
        let Some(tar) = self.find_program(&TARS).await? else { return Ok(None) };
        let command = [tar[0], "-c", "-f", "-", "-C", &format!("{parent}/"), "--", &name].map(str::to_owned);
        Ok(Some(self.exec(&command, None, mark).await?.checked(|reason| {
            Some(format!("the copy may be incomplete ({reason}); a copy from the stopped space is exact"))
        })))
    }

    async fn is_folder(&self, path: &str) -> Result<bool, InsideError> {
        match self.stat(path).await? {
            Some(found) => self.leads_to_folder(&found).await,
            None => Ok(false),
        }
    }

    async fn leads_to_folder(&self, found: &Stat) -> Result<bool, InsideError> {
        Ok(match found.is_dir {
            Some(is_dir) => is_dir,
            None if found.mode & MODE_LINK == 0 => found.mode & MODE_FOLDER != 0,
            None => self.stat(&found.link_target).await?.is_some_and(|target| target.mode & MODE_FOLDER != 0),
        })
    }

    /// The runtimes differ in where a relative path starts, and give a final `/.` a meaning. They also drop the name
    /// before a `..`, even if that is a symbolic link, and would then copy another file.
    async fn absolute(&self, path: &str) -> Result<String, InsideError> {
        let start = if path.starts_with('/') { "" } else { &self.seen.working_dir };
        let mut absolute = String::new();
        for part in start.split('/').chain(path.split('/')) {
            match part {
                "" | "." => {}
                ".." if absolute.is_empty() => {}
                ".." => {
                    let found = self.stat(&absolute).await?.ok_or_else(|| InsideError::NoSuchPath(absolute.clone()))?;
                    if found.mode & MODE_LINK != 0 {
                        let why = format!("{absolute} is a symbolic link; write the path without `..`");
                        return Err(InsideError::cannot(&format!("follow {path}"), why));
                    }
                    absolute.truncate(absolute.rfind('/').unwrap_or(0));
                }
                name => absolute.extend(["/", name]),
            }
        }
        Ok(if absolute.is_empty() { "/".to_owned() } else { absolute })
    }
}

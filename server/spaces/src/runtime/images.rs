//! Looking up and pulling images.

use std::borrow::Cow;
use std::future::Future;

use data_encoding::BASE64URL;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::client::{Call, Failure, connection_failure, encoded};
use super::error::shortened;
use super::read::{Config, Image, Words};
use super::{CALL_TIMEOUT, PULL_IDLE_TIMEOUT, PULL_TIMEOUT, Progress, Runtime, RuntimeError, optional};
use crate::spec::{ContainerSpec, Credentials};

const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Programs that must be process 1, or that do the work of an init process.
const INIT_SYSTEMS: [&str; 10] = [
    "catatonit",
    "docker-init",
    "dumb-init",
    "init",
    "my_init",
    "openrc-init",
    "runit",
    "s6-svscan",
    "systemd",
    "tini",
];
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// The name of an image, split as a pull needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reference<'a> {
    name: &'a str,
    /// A tag, or a digest.
    version: &'a str,
}

impl<'a> Reference<'a> {
    /// Parses `name[:tag][@digest]`. The digest wins, because Podman rejects both together.
    pub(super) fn read(image: &'a str) -> Self {
        let (named, digest) = image.split_once('@').map_or((image, None), |(named, digest)| (named, Some(digest)));
        let (name, tag) = match named.rsplit_once(':') {
            // A colon before a `/` belongs to the registry's port.
            Some((name, tag)) if !tag.contains('/') => (name, tag),
            _ => (named, "latest"),
        };
        Self { name, version: digest.unwrap_or(tag) }
    }

    /// The registry of the image as credentials name it. Docker sends credentials to no other registry.
    fn registry(self) -> &'a str {
        match self.name.split_once('/') {
            Some(("docker.io" | "index.docker.io", _)) | None => DOCKER_HUB,
            Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
            Some(_) => DOCKER_HUB,
        }
    }
}

/// The image without its tag if it also has a digest.
pub(super) fn unambiguous(image: &str) -> Cow<'_, str> {
    if !image.contains('@') {
        return Cow::Borrowed(image);
    }
    let Reference { name, version } = Reference::read(image);
    Cow::Owned(format!("{name}@{version}"))
}

/// The value of `X-Registry-Auth`: JSON in base64url (RFC 4648, section 5) with padding. Docker silently ignores a value
/// that it cannot decode.
fn login(credentials: &Credentials, image: Reference<'_>) -> String {
    let Credentials { username, password } = credentials;
    let auth = json!({"username": username, "password": password, "serveraddress": image.registry()});
    BASE64URL.encode(auth.to_string().as_bytes())
}

pub(crate) fn is_init_system(program: &str) -> bool {
    program.rsplit('/').next().is_some_and(|name| INIT_SYSTEMS.contains(&name))
}

impl Runtime {
    pub(super) async fn has_image(&self, image: &str) -> Result<bool, RuntimeError> {
        // Validated image names need no escaping.
        let asked = self.client.read::<IgnoredAny>(Call::get(format!("/images/{}/json", unambiguous(image))));
        Ok(optional(self.within(&format!("look for image {image}"), CALL_TIMEOUT, asked).await)?.is_some())
    }

    /// Whether the container's first program is an init system.
    pub(super) async fn runs_own_init(&self, spec: &ContainerSpec) -> Result<bool, RuntimeError> {
        let asked = self.client.read::<Image>(Call::get(format!("/images/{}/json", unambiguous(&spec.image))));
        let image = self.within(&format!("inspect image {}", spec.image), CALL_TIMEOUT, asked).await?;
        let Config { entrypoint, cmd, .. } = image.config.unwrap_or_default();
        let entrypoint = entrypoint.map(Words::into_vec).unwrap_or_default();
        let cmd = cmd.map(Words::into_vec).unwrap_or_default();

        // An entry point comes before a command, and the template overrides the image.
        let program = [&spec.entrypoint, &entrypoint, &spec.command, &cmd].into_iter().flatten().next();
        Ok(program.is_some_and(|program| is_init_system(program)))
    }

    /// Pulls the image within [`PULL_TIMEOUT`], and checks that it has arrived.
    pub(super) async fn pull(
        &self,
        spec: &ContainerSpec,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), RuntimeError> {
        let refused = |message: String| RuntimeError::NoImage { image: spec.image.clone(), message };
        let pulled = tokio::time::timeout(PULL_TIMEOUT, self.fetch(spec, progress)).await;
        pulled.map_err(|_| refused(format!("it took longer than {PULL_TIMEOUT:?}")))?.map_err(refused)?;
        if self.has_image(&spec.image).await? { Ok(()) } else { Err(refused("it did not arrive".to_owned())) }
    }

    /// Requests a pull, and reports its progress until the response ends.
    async fn fetch(&self, spec: &ContainerSpec, progress: &mut (dyn FnMut(Progress) + Send)) -> Result<(), String> {
        let image = Reference::read(&spec.image);
        let query = format!("fromImage={}&tag={}", encoded(image.name), encoded(image.version));
        let login = spec.registry.as_ref().map(|credentials| login(credentials, image));
        let call = Call::post(format!("/images/create?{query}")).with_login(login);
        let mut body = with_idle_timeout(self.client.send(call)).await?.map_err(describe)?.into_body();

        let mut buffer = Vec::new();
        while let Some(more) = with_idle_timeout(next_data(&mut body)).await? {
            buffer.extend_from_slice(&more.map_err(describe)?);
            for message in take_messages(&mut buffer)? {
                progress(read_progress(&message)?);
            }
        }
        Ok(())
    }
}

async fn with_idle_timeout<T>(step: impl Future<Output = T>) -> Result<T, String> {
    tokio::time::timeout(PULL_IDLE_TIMEOUT, step)
        .await
        .map_err(|_| format!("no data received for {PULL_IDLE_TIMEOUT:?}"))
}

fn describe(failure: Failure) -> String {
    shortened(&failure.to_string())
}

async fn next_data(body: &mut Incoming) -> Option<Result<bytes::Bytes, Failure>> {
    loop {
        match body.frame().await? {
            // Frames without data are trailers.
            Ok(frame) => {
                if let Ok(data) = frame.into_data() {
                    return Some(Ok(data));
                }
            }
            Err(error) => return Some(Err(connection_failure(&error))),
        }
    }
}

/// Removes the complete messages from `buffer`. Runtimes separate them with `\r\n`, `\n` or nothing.
fn take_messages(buffer: &mut Vec<u8>) -> Result<Vec<Value>, String> {
    let mut read = Vec::new();
    let mut stream = serde_json::Deserializer::from_slice(buffer).into_iter::<Value>();
    let mut end = 0;
    while let Some(message) = stream.next() {
        match message {
            Ok(message) => read.push(message),
            Err(error) if error.is_eof() => break,
            Err(error) => return Err(format!("invalid response: {error}")),
        }
        end = stream.byte_offset();
    }

    buffer.drain(..end);
    if buffer.len() > MESSAGE_BYTES_MAX {
        return Err(format!("one message of its answer is longer than {MESSAGE_BYTES_MAX} bytes"));
    }
    Ok(read)
}

/// Reads a progress message. A pull answers with status 200 before it knows whether it will succeed, so errors arrive here
/// too: in `errorDetail`, in `error` from older versions, in `message` from Podman.
fn read_progress(message: &Value) -> Result<Progress, String> {
    let text = |path: &str| message.pointer(path).and_then(Value::as_str).filter(|text| !text.is_empty());
    if let Some(error) = text("/errorDetail/message").or_else(|| text("/error")).or_else(|| text("/message")) {
        return Err(shortened(error));
    }

    let count = |path: &str| message.pointer(path).and_then(Value::as_i64);
    Ok(Progress {
        part: text("/id").unwrap_or_default().to_owned(),
        status: text("/status").unwrap_or_default().to_owned(),
        bytes: count("/progressDetail/current").zip(count("/progressDetail/total")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_has_a_name_and_a_tag_or_a_digest() {
        for (image, name, version, registry) in [
            ("php", "php", "latest", DOCKER_HUB),
            ("ann/php:8", "ann/php", "8", DOCKER_HUB),
            ("docker.io/ann/php", "docker.io/ann/php", "latest", DOCKER_HUB),
            ("r.example:5000/a/php", "r.example:5000/a/php", "latest", "r.example:5000"),
            ("localhost/php:8", "localhost/php", "8", "localhost"),
            ("php@sha256:0a", "php", "sha256:0a", DOCKER_HUB),
            ("r.example:5000/php:8@sha256:0a", "r.example:5000/php", "sha256:0a", "r.example:5000"),
        ] {
            let read = Reference::read(image);
            assert_eq!((read.name, read.version, read.registry()), (name, version, registry), "{image}");
        }
        assert_eq!(unambiguous("r.example:5000/php:8@sha256:0a"), "r.example:5000/php@sha256:0a");
        assert_eq!(unambiguous("r.example:5000/php"), "r.example:5000/php");
    }

    #[test]
    fn messages_are_read_as_they_arrive() {
        let mut buffer = br#"{"status": "a"}{"status":"#.to_vec();
        assert_eq!(take_messages(&mut buffer).unwrap(), [json!({"status": "a"})]);
        buffer.extend_from_slice(b" \"b\"}\r\n\n");
        assert_eq!(take_messages(&mut buffer).unwrap(), [json!({"status": "b"})]);
        assert_eq!(take_messages(&mut buffer).unwrap(), [] as [Value; 0]);
        assert!(take_messages(&mut b"<html>".to_vec()).is_err());
    }

    #[test]
    fn all_error_formats_are_recognized() {
        for message in [
            json!({"errorDetail": {"message": "denied"}, "error": "denied"}),
            json!({"errorDetail": {"message": "denied"}}),
            json!({"error": "denied"}),
            json!({"message": "denied"}),
        ] {
            assert_eq!(read_progress(&message), Err("denied".to_owned()), "{message}");
        }
        let layer = json!({"id": "0a", "status": "Downloading", "progressDetail": {"current": 1, "total": 2}});
        let progress = Progress { part: "0a".to_owned(), status: "Downloading".to_owned(), bytes: Some((1, 2)) };
        assert_eq!(read_progress(&layer), Ok(progress));
        assert_eq!(read_progress(&json!({"status": "Pulling", "progressDetail": {}})).unwrap().bytes, None);
    }
}

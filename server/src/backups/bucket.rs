//! A bucket of an S3 store, behind blocking calls, on the crate `object_store`.
//!
//! Objects travel in parts, so memory stays small and a broken connection repeats only one part. An upload becomes
//! visible only when it is complete.

use std::error::Error;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;
use std::{iter, mem};

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use http_body_util::{BodyExt, Full};
use hyper::header::RANGE;
use hyper::{Method, Request};
use knot_fetch::Transport;
use knot_node::net::{BoxedNetwork, OsNetwork};
use knot_node::tls::client_tls;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{ClientOptions, GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::name;
use crate::config::s3::{S3Access, S3Url};
use crate::run::services::connector;

/// S3 takes at most 10,000 parts, so this limits a backup to 83 GB.
const PART_BYTES: usize = 8 << 20;
/// One part may take this long, which needs 28 kB/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// A request that carries no part, in either direction, may take this long.
const SHORT_TIMEOUT: Duration = Duration::from_secs(15);
const RETRIES_MAX: usize = 4;
/// An error of the store can quote a whole page.
const MESSAGE_BYTES_MAX: usize = 600;

/// The sets of variables that each give credentials. Without one, the library would ask the machine's metadata service.
const CREDENTIAL_SOURCES: [&[AmazonS3ConfigKey]; 5] = [
    &[AmazonS3ConfigKey::AccessKeyId],
    &[AmazonS3ConfigKey::WebIdentityTokenFile, AmazonS3ConfigKey::RoleArn],
    &[AmazonS3ConfigKey::ContainerCredentialsRelativeUri],
    &[AmazonS3ConfigKey::ContainerCredentialsFullUri, AmazonS3ConfigKey::ContainerAuthorizationTokenFile],
    &[AmazonS3ConfigKey::MetadataEndpoint],
];

/// Its calls block, so an async task must not use or drop it.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    store: Arc<AmazonS3>,
    runtime: Arc<Runtime>,
}

/// An object of a listed folder.
pub(crate) struct Listed {
    pub(crate) name: String,
    pub(crate) bytes: u64,
}

/// Reads one version of an object.
pub(crate) struct Download {
    bucket: Bucket,
    object: ObjectMeta,
    fetched_bytes: u64,
    unread: Bytes,
}

/// Writes an object. Dropping it before [`Upload::finish`] leaves the bucket as it was.
pub(crate) struct Upload {
    bucket: Bucket,
    path: Path,
    unsent: Vec<u8>,
    /// `None` until the first part is full. A small object takes a single request.
    parts: Option<Box<dyn MultipartUpload>>,
}

impl Bucket {
    /// Prepares the client for the bucket of `url`. It sends no request.
    pub(crate) fn open(url: &S3Url, access: &S3Access) -> io::Result<Self> {
        let mut builder = AmazonS3Builder::from_env().with_bucket_name(&url.bucket).with_allow_http(true);
        // Not every store has the request that deletes several objects.
        builder = builder.with_disable_bulk_delete(true);
        if let Some(endpoint) = &access.endpoint {
            builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
        }
        if let Some(region) = &access.region {
            builder = builder.with_region(region);
        }
        if let Some((id, secret)) = &access.key {
            builder = builder.with_access_key_id(id).with_secret_access_key(secret.reveal());
        }
        let is_given = |key| builder.get_config_value(key).is_some();
        if !CREDENTIAL_SOURCES.iter().any(|source| source.iter().all(is_given)) {
            return Err(io::Error::other(
                "no credentials for S3: set `access_key_id` and `secret_access_key` in [server.backup.s3], or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ));
        }

        let tls = client_tls(access.ca_file.as_slice()).map_err(io::Error::other)?;
        let transport = Transport::new(connector(BoxedNetwork::new(OsNetwork)), Some(tls));
        let transport = transport.with_http().with_limits(REQUEST_TIMEOUT, 2 * PART_BYTES);
        let retry = RetryConfig { max_retries: RETRIES_MAX, retry_timeout: 2 * REQUEST_TIMEOUT, ..Default::default() };
        let store = builder.with_http_connector(S3Transport(Arc::new(transport))).with_retry(retry).build();

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { store: Arc::new(store.map_err(describe)?), runtime: Arc::new(runtime) })
    }

    /// The objects directly within a folder, by name.
    ///
    /// The library refuses a whole list for one odd key, such as `a//b`. This then lists only the scheduled backups.
    pub(crate) fn list(&self, folder: &S3Url) -> io::Result<Vec<Listed>> {
        match self.list_beginning(folder, "") {
            Err(error) if error.kind() == io::ErrorKind::InvalidFilename => {
                tracing::warn!("{folder} has an invalid key, so only scheduled backups are listed: {error}");
                self.list_scheduled(folder)
            }
            listed => listed,
        }
    }

    /// The objects directly within a folder whose names begin like that of a scheduled backup.
    pub(crate) fn list_scheduled(&self, folder: &S3Url) -> io::Result<Vec<Listed>> {
        self.list_beginning(folder, name::PREFIX)
    }

    /// Fails if the store does not respond. An upload would take ten minutes to find that out.
    pub(super) fn check_response(&self, url: &S3Url) -> io::Result<()> {
        match self.download(url) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Fails with [`io::ErrorKind::NotFound`] if there is no such object.
    pub(crate) fn download(&self, url: &S3Url) -> io::Result<Download> {
        let object = self.wait(self.store.head(&path(url)?))?;
        Ok(Download { bucket: self.clone(), object, fetched_bytes: 0, unread: Bytes::new() })
    }

    pub(crate) fn upload(&self, url: &S3Url) -> io::Result<Upload> {
        Ok(Upload { bucket: self.clone(), path: path(url)?, unsent: Vec::new(), parts: None })
    }

    pub(crate) fn delete(&self, url: &S3Url) -> io::Result<()> {
        self.wait(self.store.delete(&path(url)?))
    }

    fn list_beginning(&self, folder: &S3Url, start: &str) -> io::Result<Vec<Listed>> {
        let prefix = folder.join(start).key;
        let mut objects = Vec::new();
        let mut page_token = None;
        loop {
            let options = PaginatedListOptions { delimiter: Some("/".into()), page_token, ..Default::default() };
            let page = self.wait(self.store.list_paginated(Some(&prefix), options))?;
            for ObjectMeta { location, size, .. } in page.result.objects {
                // Some programs mark a folder with an empty object of its name.
                if location.as_ref() != folder.key {
                    objects.extend(location.filename().map(|name| Listed { name: name.to_owned(), bytes: size }));
                }
            }

            page_token = page.page_token;
            if page_token.is_none() {
                objects.sort_by(|one, other| one.name.cmp(&other.name));
                return Ok(objects);
            }
        }
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(request).map_err(describe)
    }
}

impl Read for Download {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() && self.fetched_bytes < self.object.size {
            let end = self.object.size.min(self.fetched_bytes + PART_BYTES as u64);
            let options =
                GetOptions::new().with_range(Some(self.fetched_bytes..end)).with_if_match(self.object.e_tag.clone());
            let part = async { self.bucket.store.get_opts(&self.object.location, options).await?.bytes().await };
            self.unread = self.bucket.wait(part)?;
            self.fetched_bytes = end;
        }
        (&mut self.unread).reader().read(to)
    }
}

impl Upload {
    /// Makes the object visible. It replaces an earlier one of that name.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        if self.parts.is_none() {
            let whole = mem::take(&mut self.unsent);
            return self.bucket.wait(self.bucket.store.put(&self.path, whole.into())).map(drop);
        }

        self.send_part()?;
        if let Some(parts) = &mut self.parts {
            self.bucket.wait(parts.complete())?;
        }
        self.parts = None;
        Ok(())
    }

    fn send_part(&mut self) -> io::Result<()> {
        let parts = match &mut self.parts {
            Some(parts) => parts,
            None => self.parts.insert(self.bucket.wait(self.bucket.store.put_multipart(&self.path))?),
        };
        self.bucket.wait(parts.put_part(mem::take(&mut self.unsent).into()))
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full part waits for the next byte, so that the last part is never empty.
        if self.unsent.len() == PART_BYTES && !bytes.is_empty() {
            self.send_part()?;
        }
        let taken = bytes.len().min(PART_BYTES - self.unsent.len());
        self.unsent.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    /// S3 refuses a small part, so this sends nothing.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload {
    /// The store would otherwise keep the parts, and charge for them.
    fn drop(&mut self) {
        if let Some(parts) = &mut self.parts {
            let _ = self.bucket.wait(parts.abort());
        }
    }
}

fn path(url: &S3Url) -> io::Result<Path> {
    Path::parse(&url.key).map_err(io::Error::other)
}

/// Shortens an error of the library to one line.
fn describe(error: object_store::Error) -> io::Error {
    let mut causes = iter::successors(error.source(), |cause| (*cause).source());
    let kind = if matches!(error, object_store::Error::NotFound { .. }) {
        io::ErrorKind::NotFound
    } else if matches!(error, object_store::Error::InvalidPath { .. }) {
        io::ErrorKind::InvalidFilename
    } else if causes.any(|cause| cause.is::<Silent>()) {
        io::ErrorKind::TimedOut
    } else {
        io::ErrorKind::Other
    };

    let text = error.to_string();
    let words: Vec<&str> = text.trim_start_matches("Generic S3 error: ").split_whitespace().collect();
    let line = words.join(" ");
    io::Error::new(kind, &line[..line.floor_char_boundary(MESSAGE_BYTES_MAX)])
}

#[derive(Debug, thiserror::Error)]
#[error("no response within {} s", SHORT_TIMEOUT.as_secs())]
struct Silent;

#[derive(Clone, Debug)]
struct S3Transport(Arc<Transport>);

impl HttpConnector for S3Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for S3Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let carries_part = matches!(head.method, Method::PUT | Method::POST) || head.headers.contains_key(RANGE);
        let sending = self.0.send(Request::from_parts(head, body.collect().await?.to_bytes()));

        // Every request of a backup is safe to repeat, and the library repeats all that fail with this kind.
        let response = if carries_part {
            sending.await
        } else {
            timeout(SHORT_TIMEOUT, sending).await.map_err(|_| HttpError::new(HttpErrorKind::Request, Silent))?
        };
        let response = response.map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
        Ok(response.map(|body| HttpResponseBody::new(Full::new(body).map_err(|never| match never {}))))
    }
}

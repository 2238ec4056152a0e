//! [`Store`]: executes one bucket request as calls to the object store.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use corelog_base::io::bucket::{
    BucketDone, BucketError, BucketErrorKind, BucketRequest, BucketResult, ListedObject,
    OBJECT_BYTES_MAX,
};
use corelog_protocol::text_file;
use futures_util::{StreamExt, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::local::LocalFileSystem;
use object_store::path::Path as Key;
use object_store::{
    BackoffConfig, ClientConfigKey, GetOptions, ObjectStore, ObjectStoreExt, PutMode, PutPayload,
    RetryConfig,
};

use crate::directory;
use crate::failure::{is_failed_request, too_short, translate};
use crate::location::{Location, Service};
use crate::stalls::Patience;

/// Retries last a few seconds, because a client may be waiting. Callers that can wait longer retry by themselves.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        // GCS accepts one change per second to an object, so the retries must outlast that.
        init_backoff: Duration::from_millis(250),
        max_backoff: Duration::from_secs(1),
        base: 3.0,
    },
    max_retries: 5,
    // Long enough to retry a connection attempt that has timed out, which takes 5 s.
    retry_timeout: Duration::from_secs(7),
};

/// How long an idle connection is kept. By default the library keeps an idle connection and its buffers for 90 s, but
/// S3 closes the connection after about 20 s anyway.
const IDLE_TIMEOUT: &str = "15s";

/// How often a deletion is tried. A store reports a temporary fault for a single key inside a successful response, which
/// the library does not retry.
const DELETIONS_MAX: usize = 3;

/// The bucket at one URL.
pub struct Store {
    objects: Box<dyn ObjectStore>,
    /// `None` for a directory, which is listed at once.
    pages: Option<Box<dyn PaginatedListStore>>,
    location: Location,
}

impl Store {
    /// Opens the store at `url`. This sends no request, but it blocks because it reads the environment and the system's
    /// certificates. The error is a message for the `cause` of a [`BucketError`].
    pub fn open(url: &str, data_directories: &[PathBuf]) -> Result<Self, Box<str>> {
        let location = Location::parse(url).map_err(|error| error.to_string())?;
        location.check_apart_from(data_directories).map_err(|error| error.to_string())?;

        let (objects, pages) =
            connect(&location.service).map_err(|error| translate("", &error).cause)?;
        Ok(Self { objects, pages, location })
    }

    pub async fn execute(&self, request: BucketRequest) -> BucketResult {
        match request {
            BucketRequest::Put { name, parts } => {
                self.put(&name, parts.into_iter().collect(), PutMode::Overwrite).await
            }
            BucketRequest::Create { name, content } => {
                self.put(&name, content.into(), PutMode::Create).await
            }
            BucketRequest::Get { name, range } => {
                self.get(&name, range).await.map(BucketDone::Read)
            }
            BucketRequest::List { folder, page } => self.list(&folder, page).await,
            BucketRequest::Delete { names } => self.delete(&names).await.map(|()| BucketDone::Done),
        }
    }

    async fn put(&self, name: &str, payload: PutPayload, mode: PutMode) -> BucketResult {
        let key = self.key(name)?;
        if payload.content_length() > OBJECT_BYTES_MAX as usize {
            return Err(unavailable(name, "the object is too large"));
        }

        let owned_name = name.to_owned();
        self.in_directory(name, move |root| directory::prepare_write(root, &owned_name)).await?;

        let stored = self.objects.put_opts(&key, payload, mode.into()).await;
        stored.map(|_| BucketDone::Done).map_err(|error| about_bucket(name, &error))
    }

    async fn get(&self, name: &str, range: Option<Range<u32>>) -> Result<Bytes, BucketError> {
        let key = self.key(name)?;
        let range = range.map(|range| u64::from(range.start)..u64::from(range.end));
        if range.as_ref().is_some_and(Range::is_empty) {
            return Ok(Bytes::new());
        }

        let options = GetOptions { range: range.clone().map(Into::into), ..GetOptions::default() };
        let response = match self.objects.get_opts(&key, options).await {
            Ok(response) => response,
            Err(error) => {
                return Err(self.explain_failed_read(&key, range, translate(name, &error)).await);
            }
        };

        let wanted = range.unwrap_or(0..response.meta.size);
        if wanted.end - wanted.start > OBJECT_BYTES_MAX.into() {
            return Err(BucketError::new(BucketErrorKind::Damaged, name, "it is too large"));
        }
        if response.range != wanted {
            return Err(too_short(name));
        }

        let bytes = response.bytes().await.map_err(|error| translate(name, &error))?;
        match bytes.len() as u64 == wanted.end - wanted.start {
            true => Ok(bytes),
            false => Err(unavailable(name, "the response is incomplete")),
        }
    }

    /// Finds the real cause of a failed read from a directory bucket. A directory returns no status codes, so extra
    /// checks are needed to detect an unmounted directory, or a range that extends past the end of the file.
    async fn explain_failed_read(
        &self,
        key: &Key,
        range: Option<Range<u64>>,
        error: BucketError,
    ) -> BucketError {
        if let Err(unmounted) = self.in_directory(&error.name, directory::check_mounted).await {
            return unmounted;
        }

        if let (Service::Directory(_), Some(range)) = (&self.location.service, range)
            && self.objects.head(key).await.is_ok_and(|file| file.size < range.end)
        {
            return too_short(&error.name);
        }
        error
    }

    async fn list(&self, folder: &str, page: Option<Box<str>>) -> BucketResult {
        let key = self.key(folder)?;
        let listed = match &self.pages {
            Some(pages) => {
                let (delimiter, page_token) = (Some("/".into()), page.as_deref().map(String::from));
                let options = PaginatedListOptions { delimiter, page_token, ..Default::default() };
                let listed = pages.list_paginated(Some(&format!("{key}/")), options).await;
                listed.map(|listed| (listed.result, listed.page_token))
            }
            None => self.objects.list_with_delimiter(Some(&key)).await.map(|listed| (listed, None)),
        };
        let (listed, next_page) = listed.map_err(|error| about_bucket(folder, &error))?;

        let objects = listed.objects.into_iter().filter_map(|object| {
            let written_at = object.last_modified.timestamp_millis();
            Some(ListedObject {
                name: object.location.filename()?.into(),
                bytes: object.size,
                written_at,
            })
        });
        let folders = listed.common_prefixes.iter().filter_map(|prefix| {
            let name = format!("{}/", prefix.filename()?).into();
            Some(ListedObject { name, bytes: 0, written_at: 0 })
        });
        // Azure ends a listing with an empty token.
        let next_page = next_page.filter(|token| !token.is_empty()).map(Into::into);
        if next_page.is_some() && next_page == page {
            return Err(unavailable(folder, "the store repeats a page of the listing"));
        }
        Ok(BucketDone::Listed { objects: objects.chain(folders).collect(), next_page })
    }

    async fn delete(&self, names: &[Box<str>]) -> Result<(), BucketError> {
        let Some(first) = names.first() else { return Ok(()) };
        let keys = names.iter().map(|name| self.key(name)).collect::<Result<Vec<_>, _>>()?;
        self.in_directory(first, directory::check_mounted).await?;

        for attempt in 1.. {
            let results = self.objects.delete_stream(stream::iter(keys.clone()).map(Ok).boxed());
            let mut errors =
                results.filter_map(async |result| result.err()).collect::<Vec<_>>().await;
            errors.retain(|error| translate(first, error).kind != BucketErrorKind::Missing);
            match errors.first() {
                None => break,
                Some(error) if attempt < DELETIONS_MAX && !is_failed_request(error) => {
                    tokio::time::sleep(RETRIES.backoff.max_backoff).await;
                }
                Some(error) => return Err(translate(first, error)),
            }
        }

        let folders = names.iter().filter_map(|name| Some(Path::new(&**name).parent()?.to_owned()));
        let folders: BTreeSet<PathBuf> = folders.collect();
        let finish = move |root: &Path| {
            folders.iter().try_for_each(|folder| directory::finish_deletions(&root.join(folder)))
        };
        self.in_directory(first, finish).await
    }

    /// Rejects a name that could escape the bucket.
    fn key(&self, name: &str) -> Result<Key, BucketError> {
        let relative = Key::parse(name).ok().filter(|key| key.as_ref() == name);
        let relative = relative.ok_or_else(|| unavailable(name, "the name is not valid"))?;
        Ok(self.location.prefix.parts().chain(relative.parts()).collect())
    }

    /// Runs blocking work on the bucket's directory, if the bucket is a directory.
    async fn in_directory(
        &self,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), BucketError> {
        let Service::Directory(root) = &self.location.service else { return Ok(()) };
        let root = root.clone();

        let done = tokio::task::spawn_blocking(move || work(&root)).await;
        done.unwrap_or_else(|error| Err(error.into())).map_err(|error| unavailable(name, error))
    }
}

type Connection = (Box<dyn ObjectStore>, Option<Box<dyn PaginatedListStore>>);

fn connect(service: &Service) -> object_store::Result<Connection> {
    fn paged(store: impl ObjectStore + PaginatedListStore + Clone) -> Connection {
        (Box::new(store.clone()), Some(Box::new(store)))
    }

    Ok(match service {
        Service::S3(name) => {
            let builder = AmazonS3Builder::new().with_bucket_name(name).with_retry(RETRIES);
            let mut builder =
                variables("AWS_").fold(builder, |it, (key, value)| it.with_config(key, value));
            if builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none() {
                builder = builder.with_checksum_algorithm(Checksum::SHA256);
            }

            let idle_timeout = AmazonS3ConfigKey::Client(ClientConfigKey::PoolIdleTimeout);
            if builder.get_config_value(&idle_timeout).is_none() {
                builder = builder.with_config(idle_timeout, IDLE_TIMEOUT);
            }

            // An `http://` endpoint allows requests without TLS, as in Amazon's own tools.
            let endpoints = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
            let endpoint = endpoints.iter().find_map(|key| builder.get_config_value(key));
            if endpoint.is_some_and(|url| url.starts_with("http://")) {
                builder = builder
                    .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp), "true");
            }
            paged(builder.with_http_connector(Patience::DEFAULT).build()?)
        }
        Service::Google(name) => {
            let mut builder = GoogleCloudStorageBuilder::new().with_bucket_name(name);
            for (key, value) in variables("GOOGLE_") {
                builder = match key {
                    GoogleConfigKey::ServiceAccount => {
                        builder.with_service_account_key(read_key_file(&value)?)
                    }
                    key => builder.with_config(key, value),
                };
            }
            let idle_timeout = GoogleConfigKey::Client(ClientConfigKey::PoolIdleTimeout);
            if builder.get_config_value(&idle_timeout).is_none() {
                builder = builder.with_config(idle_timeout, IDLE_TIMEOUT);
            }
            paged(builder.with_retry(RETRIES).with_http_connector(Patience::DEFAULT).build()?)
        }
        Service::Azure(name) => {
            let builder = MicrosoftAzureBuilder::from_env().with_container_name(name);
            let mut builder =
                variables("AZURE_").fold(builder, |it, (key, value)| it.with_config(key, value));
            let idle_timeout = AzureConfigKey::Client(ClientConfigKey::PoolIdleTimeout);
            if builder.get_config_value(&idle_timeout).is_none() {
                builder = builder.with_config(idle_timeout, IDLE_TIMEOUT);
            }
            paged(builder.with_retry(RETRIES).with_http_connector(Patience::DEFAULT).build()?)
        }
        Service::Directory(_) => (Box::new(LocalFileSystem::new().with_fsync(true)), None),
    })
}

/// The library's settings in the environment. They are trimmed, because a secret from a file often ends in a newline.
fn variables<K: FromStr>(prefix: &str) -> impl Iterator<Item = (K, String)> {
    std::env::vars_os().filter_map(move |(name, value)| {
        let name = name.to_str().filter(|name| name.starts_with(prefix))?;
        Some((name.to_lowercase().parse().ok()?, value.to_str()?.trim().to_owned()))
    })
}

fn read_key_file(path: &str) -> object_store::Result<String> {
    text_file::read(path).map_err(|error| object_store::Error::Generic {
        store: "GCS",
        source: format!("cannot read the key file {path}: {error}").into(),
    })
}

/// Converts the error of a request that does not need an existing object, such as a put or a listing. For such a
/// request, "not found" can only mean that the bucket itself does not exist.
fn about_bucket(name: &str, error: &object_store::Error) -> BucketError {
    match translate(name, error) {
        BucketError { kind: BucketErrorKind::Missing, .. } => {
            unavailable(name, "the bucket does not exist")
        }
        other => other,
    }
}

pub fn unavailable(name: &str, cause: impl std::fmt::Display) -> BucketError {
    let mut cause = cause.to_string();
    // systemd shows the broker a read-only file system, except for the paths that its unit lists.
    if cause.contains("Read-only file system") {
        cause += "; under systemd, add the directory to `ReadWritePaths=` with `systemctl edit corelogd`";
    }
    BucketError::new(BucketErrorKind::Unavailable, name, cause)
}

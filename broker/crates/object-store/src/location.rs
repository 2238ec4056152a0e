//! The URL of a bucket.

use std::path::{Path, PathBuf};

use object_store::path::Path as Prefix;
use url::Url;

/// Where a bucket's objects are stored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    pub(crate) service: Service,
    /// The folder of the objects within the service.
    pub(crate) prefix: Prefix,
}

/// The service that stores the objects. The cloud variants hold the name of the bucket or container.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Service {
    S3(String),
    Google(String),
    Azure(String),
    Directory(PathBuf),
}

/// Why a bucket URL was rejected. The error messages omit the URL, because a URL may contain a secret.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LocationError {
    #[error(
        "a bucket's URL is s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or file:///DIRECTORY"
    )]
    Malformed,
    #[error(
        "a bucket's URL has no credentials, port or parameters: put them into each broker's environment, such as \
         AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL"
    )]
    HasSettings,
    #[error("the bucket's directory overlaps the data directory {}: choose one outside it", .0.display())]
    OverlapsData(PathBuf),
}

impl Location {
    /// Parses and validates a URL, without accessing files or the network.
    ///
    /// # Errors
    /// If the text is not a bucket URL, or contains anything besides the location.
    pub fn parse(text: &str) -> Result<Self, LocationError> {
        // Check the raw text before parsing it. The URL parser would read `file:archive` as `/archive`, and if a secret
        // contained a slash, the parser would mistake it for a path.
        let is_directory = text.starts_with("file:///");
        if text.contains(['?', '#']) || !is_directory && text.contains('@') {
            return Err(LocationError::HasSettings);
        }
        let url = Url::parse(text).map_err(|_| LocationError::Malformed)?;
        if url.port().is_some() {
            return Err(LocationError::HasSettings);
        }

        let is_name = |name: &&str| {
            !name.is_empty()
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        };
        let name = url.host_str().filter(is_name).map(str::to_owned);
        let prefix = Prefix::from_url_path(url.path()).map_err(|_| LocationError::Malformed)?;

        let service = match url.scheme() {
            "s3" => name.map(Service::S3),
            "gs" => name.map(Service::Google),
            "az" => name.map(Service::Azure),
            "file" if is_directory => Some(Service::Directory(format!("/{prefix}").into())),
            _ => None,
        };
        Ok(Self { service: service.ok_or(LocationError::Malformed)?, prefix })
    }

    /// The directory of a `file://` bucket.
    pub fn directory(&self) -> Option<&Path> {
        match &self.service {
            Service::Directory(path) => Some(path),
            _ => None,
        }
    }

    /// Checks that a directory bucket does not overlap any data directory. This follows symbolic links, so it may
    /// block.
    ///
    /// # Errors
    /// If the bucket is a directory that contains, or is inside, one of these directories. The bucket and the data
    /// directory would then delete each other's files.
    pub fn check_apart_from(&self, data_directories: &[PathBuf]) -> Result<(), LocationError> {
        let Service::Directory(root) = &self.service else { return Ok(()) };
        let root = resolve(root);

        for directory in data_directories {
            let data = resolve(directory);
            if root.starts_with(&data) || data.starts_with(&root) {
                return Err(LocationError::OverlapsData(directory.clone()));
            }
        }
        Ok(())
    }
}

/// The canonical path of a directory. The path's last components need not exist yet.
fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let through = |ancestor: &Path| {
        Some(ancestor.canonicalize().ok()?.join(path.strip_prefix(ancestor).ok()?))
    };
    path.ancestors().find_map(through).unwrap_or_else(|| path.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_names_a_place_and_nothing_else() {
        let location = Location::parse("s3://company/a/b/").unwrap();
        assert_eq!(
            location,
            Location { service: Service::S3("company".into()), prefix: "a/b".into() }
        );
        let location = Location::parse("file:///mnt/old%20records@2").unwrap();
        assert_eq!(location.service, Service::Directory("/mnt/old records@2".into()));

        for url in ["s3://key:se/cret@company", "az://logs?sig=secret", "s3://host:9000/bucket"] {
            assert_eq!(Location::parse(url), Err(LocationError::HasSettings), "{url}");
        }
        for url in ["", "/mnt", "file:mnt", "file://mnt/a", "s3:///a", "s3://a/b//c", "https://a/b"]
        {
            assert_eq!(Location::parse(url), Err(LocationError::Malformed), "{url}");
        }
    }

    #[test]
    fn directory_within_or_above_the_data_is_refused_also_through_a_link() {
        let top = tempfile::tempdir().unwrap();
        let data = [top.path().join("data")];
        std::fs::create_dir(&data[0]).unwrap();
        std::os::unix::fs::symlink(&data[0], top.path().join("link")).unwrap();
        let check = |rest: &str| {
            Location::parse(&format!("file://{}/{rest}", top.path().display()))?
                .check_apart_from(&data)
        };

        for rest in ["", "data", "data/new/bucket", "link/bucket", "other/../data"] {
            assert_eq!(check(rest), Err(LocationError::OverlapsData(data[0].clone())), "{rest}");
        }
        assert_eq!(check("data-archive"), Ok(()));
    }
}

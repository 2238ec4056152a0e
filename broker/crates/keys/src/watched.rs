//! [`Watched`]: a value that is parsed from files and updated when they change.
//!
//! Changes are detected by comparing contents, not timestamps or inodes, because certificate renewal tools swap
//! symbolic links and may preserve both the timestamp and the inode.

use std::path::PathBuf;

use aws_lc_rs::digest::{Context, SHA256};
use corelog_protocol::secret::{ExposeSecret, SecretSlice};

use crate::{KeyError, files};

/// The content of one file.
pub(crate) struct Content {
    pub path: PathBuf,
    bytes: SecretSlice<u8>,
}

impl Content {
    pub(crate) fn bytes(&self) -> &[u8] {
        self.bytes.expose_secret()
    }
}

/// The last valid value that was parsed from a setting's files.
pub(crate) struct Watched<T> {
    setting: &'static str,
    paths: Vec<PathBuf>,
    value: T,
    /// Hash of the contents from which `value` was parsed.
    digest: Vec<u8>,
    /// Why the current file contents are not in use.
    problem: Option<String>,
}

impl<T> Watched<T> {
    /// Reads the files for the first time. `parse` gets their contents in the order of `paths`.
    pub(crate) fn open(
        setting: &'static str,
        paths: Vec<PathBuf>,
        parse: impl FnOnce(&[Content]) -> Result<T, KeyError>,
    ) -> Result<Self, KeyError> {
        let (contents, digest) = read_all(&paths)?;
        Ok(Self { setting, paths, value: parse(&contents)?, digest, problem: None })
    }

    pub(crate) fn value(&self) -> &T {
        &self.value
    }

    pub(crate) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Rereads the files. Returns the previous value if it was replaced. On an error, the value is kept and the problem
    /// is logged once.
    pub(crate) fn reload(
        &mut self,
        parse: impl FnOnce(&[Content]) -> Result<T, KeyError>,
    ) -> Option<T> {
        let changed = read_all(&self.paths).and_then(|(contents, digest)| {
            if digest == self.digest {
                return Ok(None);
            }
            Ok(Some((parse(&contents)?, digest)))
        });
        match changed {
            Ok(changed) => {
                self.problem = None;
                let (value, digest) = changed?;
                tracing::info!(setting = self.setting, "reloaded a changed file");
                self.digest = digest;
                Some(std::mem::replace(&mut self.value, value))
            }
            Err(error) => {
                let problem = error.to_string();
                if self.problem.as_ref() != Some(&problem) {
                    tracing::error!(
                        setting = self.setting,
                        "keeping the previous content: {problem}"
                    );
                }
                self.problem = Some(problem);
                None
            }
        }
    }
}

fn read_all(paths: &[PathBuf]) -> Result<(Vec<Content>, Vec<u8>), KeyError> {
    let mut contents = Vec::new();
    let mut hash = Context::new(&SHA256);
    for path in paths {
        let content = Content { path: path.clone(), bytes: files::read(path)? };
        hash.update(&content.bytes().len().to_le_bytes());
        hash.update(content.bytes());
        contents.push(content);
    }
    Ok((contents, hash.finish().as_ref().to_vec()))
}

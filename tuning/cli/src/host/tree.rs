//! The files of `/sys` and `/proc`, from a folder or from a recording. A missing or malformed file is an unknown value,
//! never an error.
//!
//! A recording is a TOML table that maps each path to its content:
//!
//! - `"-> TARGET"` is a symbolic link.
//! - `cpu{0-3,8}` in a path stands for each of these numbers, and `{}` in the content for the same number.
//! - `observed/` holds the results of system calls, such as an attempt to use direct I/O.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use super::{distinct, parse_cores};
use crate::error::{Error, Result};
use crate::files::{self, FILE_BYTES_MAX};

/// The files of one machine, by path. Paths have no leading slash.
pub struct Tree {
    /// The folder from which files are read. `None` for a recording.
    root: Option<PathBuf>,
    /// The recording, or the files that have been read so far. A symbolic link has the text `-> TARGET`.
    files: RefCell<BTreeMap<String, String>>,
}

impl Tree {
    /// Opens a folder that contains `sys` and `proc`, or a recording.
    pub fn open(path: &Path) -> Result<Self> {
        if path.is_dir() {
            let root = path.canonicalize().map_err(Error::file("open", path))?;
            return Ok(Self { root: Some(root), files: RefCell::default() });
        }
        let tree = Self { root: None, files: RefCell::default() };
        let mut bytes = 0;
        for (name, text) in files::read_toml::<BTreeMap<String, String>>(path)? {
            let Some((before, rest)) = name.split_once('{') else {
                tree.insert(&name, &text);
                continue;
            };
            let parts =
                rest.split_once('}').and_then(|(list, after)| Some((parse_cores(list)?, after)));
            let malformed = || Error::content(path, format!("{name:?} has a malformed range."));
            let (numbers, after) = parts.ok_or_else(malformed)?;
            bytes += numbers.len() * (name.len() + text.len());
            if bytes > FILE_BYTES_MAX {
                return Err(Error::content(path, "its ranges expand to more than 64 MiB."));
            }
            for number in numbers.iter().map(usize::to_string) {
                tree.insert(&format!("{before}{number}{after}"), &text.replace("{}", &number));
            }
        }
        Ok(tree)
    }

    /// Whether this is the machine on which the program runs.
    pub fn is_live(&self) -> bool {
        self.root.as_deref() == Some(Path::new("/"))
    }

    /// Adds a file. Control characters are dropped, since names and texts end up on a terminal.
    pub fn insert(&self, path: &str, text: &str) {
        let text = text.replace(|it: char| it.is_control() && it != '\n' && it != '\t', "");
        self.files.borrow_mut().insert(path.replace(char::is_control, ""), text.trim().to_owned());
    }

    pub fn text(&self, path: &str) -> Option<String> {
        self.remembered(path, |root| files::read(&root.join(path)).ok())
    }

    /// Returns the path that a symbolic link leads to.
    pub fn link(&self, path: &str) -> Option<String> {
        let text = self.remembered(path, |root| {
            let target = root.join(path).canonicalize().ok()?;
            Some(format!("-> {}", target.strip_prefix(root).ok()?.display()))
        });
        text?.strip_prefix("-> ").map(str::to_owned)
    }

    fn remembered(&self, path: &str, read: impl Fn(&Path) -> Option<String>) -> Option<String> {
        if !self.files.borrow().contains_key(path) {
            self.insert(path, &read(self.root.as_ref()?)?);
        }
        self.files.borrow().get(path).cloned()
    }

    pub fn number<T: FromStr>(&self, path: &str) -> Option<T> {
        self.text(path)?.parse().ok()
    }

    pub fn cores(&self, path: &str) -> Option<Vec<usize>> {
        parse_cores(&self.text(path)?)
    }

    /// Returns the active choice from a list such as `none [kyber]`.
    pub fn choice(&self, path: &str) -> Option<String> {
        Some(active_choice(&self.text(path)?).to_owned())
    }

    /// Returns the rest of the line after the first occurrence of `name`, with the colon removed.
    pub fn field(&self, path: &str, name: &str) -> Option<String> {
        let text = self.text(path)?;
        let rest = text.lines().find_map(|line| line.split_once(name))?.1;
        Some(rest.trim_start().trim_start_matches(':').trim().to_owned())
    }

    /// Returns the first word of a field as a number. `unlimited` is `u64::MAX`, and `kB` values are converted to
    /// bytes.
    pub fn quantity(&self, path: &str, name: &str) -> Option<u64> {
        let field = self.field(path, name)?;
        let unit = if field.ends_with("kB") { 1024 } else { 1 };
        match field.split_whitespace().next()? {
            "unlimited" => Some(u64::MAX),
            word => word.parse::<u64>().ok()?.checked_mul(unit),
        }
    }

    /// Returns the sorted names in a folder. A recording contains an entry only if something was read from it.
    pub fn list(&self, folder: &str) -> Vec<String> {
        let entries = self.root.iter().flat_map(|root| fs::read_dir(root.join(folder))).flatten();
        let on_disk = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let (files, prefix) = (self.files.borrow(), format!("{folder}/"));
        let below = files.range(prefix.clone()..).map_while(|(path, _)| path.strip_prefix(&prefix));
        distinct(below.filter_map(|rest| rest.split('/').next()).map(str::to_owned).chain(on_disk))
    }

    /// Returns the numbers of entries such as `node0` and `node1`, in ascending order.
    pub fn numbered(&self, folder: &str, prefix: &str) -> Vec<usize> {
        distinct(
            self.list(folder).iter().filter_map(|name| name.strip_prefix(prefix)?.parse().ok()),
        )
    }

    /// Returns all files that were read, in the format that [`Self::open`] takes.
    pub fn recording(&self) -> String {
        toml::to_string(&*self.files.borrow()).expect("strings can be written as TOML")
    }
}

/// Returns the word in brackets, or else the whole text.
pub fn active_choice(text: &str) -> &str {
    text.split(['[', ']']).nth(1).unwrap_or(text).trim()
}

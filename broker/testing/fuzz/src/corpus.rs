//! A target's corpus, packed into one file: `corpus/<target>.inputs`. Each input is its length as a little-endian u32,
//! then its bytes. The inputs are sorted, so that the file does not depend on the order in which they were found.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The directory that contains the corpus files of all targets.
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

fn path(target: &str) -> PathBuf {
    folder().join(format!("{target}.inputs"))
}

/// Returns the inputs of a target. A target that was never fuzzed has none.
///
/// # Errors
/// The file cannot be read, or ends inside an input.
pub fn read(target: &str) -> io::Result<Vec<Vec<u8>>> {
    let path = path(target);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => bytes?,
    };
    let cut_short = || io::Error::other(format!("{} ends inside an input", path.display()));
    let (mut inputs, mut rest) = (Vec::new(), &bytes[..]);
    while !rest.is_empty() {
        let (len, tail) = rest.split_first_chunk().ok_or_else(cut_short)?;
        let (input, tail) =
            tail.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or_else(cut_short)?;
        inputs.push(input.to_vec());
        rest = tail;
    }
    Ok(inputs)
}

/// Replaces a target's corpus with the files in a directory.
///
/// # Errors
/// A file cannot be read or written, or is 4 GiB or larger.
pub fn pack(target: &str, from: &Path) -> io::Result<()> {
    let mut inputs =
        fs::read_dir(from)?.map(|entry| fs::read(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    inputs.sort();
    inputs.dedup();
    let mut bytes = Vec::new();
    for input in inputs {
        bytes.extend(u32::try_from(input.len()).map_err(io::Error::other)?.to_le_bytes());
        bytes.extend(input);
    }
    fs::write(path(target), bytes)
}

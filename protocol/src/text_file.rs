//! Reads the text files that users bring: settings, profiles, tokens, PEM and scenarios.
//!
//! The text must be UTF-8. A byte order mark and the kind of line ending make no difference, and no other encoding is guessed.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The byte order mark, which Windows editors put at the start of a UTF-8 file.
pub const BYTE_ORDER_MARK: &str = "\u{feff}";

/// The largest file. Only revocation lists and traces come close.
const BYTES_MAX: u64 = 64 << 20;

/// Whether the bytes begin with a byte order mark of UTF-16.
pub fn is_utf16(bytes: &[u8]) -> bool {
    matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..])
}

/// Reads a whole file.
///
/// # Errors
/// If the file cannot be read, is larger than 64 MiB, or is not UTF-8.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > BYTES_MAX {
        return Err(io::Error::new(ErrorKind::FileTooLarge, "the file is larger than 64 MiB"));
    }
    decode(&bytes)
}

/// Like [`read`], for a file's contents.
///
/// # Errors
/// If the bytes are not UTF-8. The message does not quote them, because they may be secret.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    // ASCII in UTF-16 is valid UTF-8, but every second byte is zero.
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0')).ok_or_else(|| {
        io::Error::new(ErrorKind::InvalidData, "the file is not UTF-8 text: save it as UTF-8")
    })?;
    Ok(text.trim_start_matches(BYTE_ORDER_MARK).replace("\r\n", "\n").replace('\r', "\n"))
}

/// The blocks of a PEM file that a reader wants. One file may have both a certificate and its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PemPart {
    /// Private keys.
    Keys,
    /// Everything but keys and their parameters.
    Public,
}

/// Splits PEM text into its blocks.
///
/// A PEM parser silently skips a block of another kind, and one that does not begin a line, as after `cat` of a file
/// without a final newline. Parsing each block by itself turns those into a result or an error.
pub fn pem_blocks(text: &str, part: PemPart) -> Vec<String> {
    const BEGIN: &str = "-----BEGIN";
    let is_wanted = |block: &&str| {
        let label = block.split("-----").next().unwrap_or_default();
        !label.contains("PARAMETERS") && label.contains("PRIVATE KEY") == (part == PemPart::Keys)
    };
    let rejoin = |block: &str| {
        block.lines().fold(BEGIN.to_owned() + " ", |all, line| all + line.trim() + "\n")
    };
    text.split(BEGIN).skip(1).filter(is_wanted).map(rejoin).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_from_windows_reads_like_a_clean_one_and_other_encodings_are_named() {
        assert_eq!(decode(b"\xef\xbb\xbfa = 1\r\nb = 2\rc").unwrap(), "a = 1\nb = 2\nc");
        for other in [&b"\xff\xfea\0"[..], b"a\0b\0", b"gr\xf6\xdfe"] {
            assert!(decode(other).unwrap_err().to_string().contains("not UTF-8"));
        }
    }
}

//! Reads lines from stdin or a file, and splits them into key and value.

use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader, IsTerminal, Read};

use corelog_admin::units::Text;
use corelog_protocol::text_file::BYTE_ORDER_MARK;

use crate::arguments::{Format, Produce};
use crate::failure::{Exit, Failure, Result};

/// Maximum line length in bytes. This is the hard frame size limit, so a longer line could not be a record.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// Maximum length of a JSON line. JSON needs up to six bytes to encode one byte, as in `\u0000`.
const JSON_LINE_BYTES_MAX: u64 = 6 * LINE_BYTES_MAX;

/// Lines of stdin or of a file.
pub struct Input {
    name: String,
    reader: BufReader<Box<dyn Read + Send>>,
    /// The line terminator. If empty, the whole input is one line.
    delimiter: Vec<u8>,
    /// Whether the lines are those of a text file, in which a byte order mark and a carriage return are not contents.
    is_text: bool,
    line_bytes_max: u64,
    pub bytes: Option<u64>,
    pub bytes_read: u64,
    /// Whether the user is typing the input.
    pub is_interactive: bool,
}

impl Input {
    pub fn open(command: &Produce) -> Result<Self> {
        check_options(command)?;
        let delimiter = match &command.delimiter {
            Some(Text(delimiter)) => delimiter.clone(),
            None if command.format == Format::Raw => Vec::new(),
            None => vec![b'\n'],
        };
        let line_bytes_max =
            if command.format == Format::Json { JSON_LINE_BYTES_MAX } else { LINE_BYTES_MAX };
        let is_interactive = command.file.is_none() && io::stdin().is_terminal();
        if is_interactive && io::stderr().is_terminal() {
            eprintln!("Enter one record per line, then press Ctrl-D.");
        }
        let name = command.file.as_ref().map_or("stdin".into(), |path| path.display().to_string());
        let file = command.file.as_ref().map(File::open).transpose();
        let file = file
            .map_err(|error| Failure::new(Exit::Input, format!("cannot read {name}: {error}")))?;
        let metadata = file.as_ref().and_then(|file| file.metadata().ok());
        let source: Box<dyn Read + Send> = match file {
            Some(file) => Box::new(file),
            None => Box::new(io::stdin()),
        };
        Ok(Self {
            name,
            reader: BufReader::with_capacity(64 << 10, source),
            delimiter,
            is_text: command.delimiter.is_none() && command.format != Format::Raw,
            line_bytes_max,
            bytes: metadata.filter(Metadata::is_file).map(|metadata| metadata.len()),
            bytes_read: 0,
            is_interactive,
        })
    }

    /// Reads the next line, without its delimiter. Returns false at the end.
    pub fn read_line(&mut self, line: &mut Vec<u8>, number: u64) -> Result<bool> {
        line.clear();
        let mut bounded =
            (&mut self.reader).take(self.line_bytes_max + self.delimiter.len() as u64 + 1);
        let read = read_until(&mut bounded, &self.delimiter, line).map_err(|error| {
            let what = format!("cannot read line {number} of {}: {error}", self.name);
            Failure::new(Exit::Input, what)
        })?;
        self.bytes_read += read as u64;
        if line.len() as u64 > self.line_bytes_max {
            let mib = self.line_bytes_max >> 20;
            let what = format!("line {number} of {} is longer than {mib} MiB", self.name);
            return Err(Failure::new(Exit::Input, what).fix("a record can have at most 16 MiB"));
        }
        if self.is_text {
            if line.contains(&0) || corelog_protocol::text_file::is_utf16(line) {
                return Err(Failure::new(Exit::Input, format!("line {number} of {} is binary data or UTF-16 text", self.name))
                    .fix(r"save it as UTF-8, or send its bytes unchanged with --delimiter '\n' or --format raw"));
            }
            let is_whole_input = number == 1 && read == line.len();
            line.pop_if(|last| *last == b'\r');
            if is_whole_input && line.contains(&b'\r') {
                return Err(Failure::new(
                    Exit::Input,
                    format!("the lines of {} end with a carriage return alone", self.name),
                )
                .fix(r"use --delimiter '\r', or send it as one record with --format raw"));
            }
            // `cat` of several files leaves their marks on later lines.
            if line.starts_with(BYTE_ORDER_MARK.as_bytes()) {
                line.drain(..BYTE_ORDER_MARK.len());
                return Ok(read > BYTE_ORDER_MARK.len());
            }
        }
        // An empty file is one empty record.
        Ok(read > 0 || self.delimiter.is_empty() && number == 1)
    }
}

/// Refuses options that the format would ignore.
fn check_options(command: &Produce) -> Result<()> {
    let has_text_options =
        command.key.is_some() || command.key_separator.is_some() || command.null_value.is_some();
    let wrong = match command.format {
        Format::Json if has_text_options => {
            "--key, --key-separator and --null-value do not apply to --format json"
        }
        Format::Plain | Format::Raw if command.keep_partition => {
            "--keep-partition needs --format json"
        }
        _ => return Ok(()),
    };
    Err(Failure::new(Exit::Input, wrong))
}

/// Reads up to the delimiter or the end of the input into `line`, which must be empty. Returns the number of bytes
/// read, including the delimiter.
fn read_until(
    reader: &mut impl BufRead,
    delimiter: &[u8],
    line: &mut Vec<u8>,
) -> io::Result<usize> {
    let Some(&last) = delimiter.last() else { return reader.read_to_end(line) };
    while reader.read_until(last, line)? > 0 {
        if line.ends_with(delimiter) {
            line.truncate(line.len() - delimiter.len());
            return Ok(line.len() + delimiter.len());
        }
    }
    Ok(line.len())
}

/// Splits a line into key and value.
pub fn split<'a>(
    line: &'a [u8],
    separator: Option<&Text>,
    number: u64,
) -> Result<(Option<&'a [u8]>, &'a [u8])> {
    let Some(Text(separator)) = separator else { return Ok((None, line)) };
    let at = line.windows(separator.len()).position(|window| window == separator);
    let Some(at) = at else {
        let text = String::from_utf8_lossy(separator).escape_debug().to_string();
        return Err(Failure::new(
            Exit::Input,
            format!("line {number} does not contain \"{text}\""),
        )
        .fix("each line needs a key, the separator and a value; any earlier lines were sent"));
    };
    let (key, rest) = line.split_at(at);
    Ok((Some(key), rest.get(separator.len()..).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_split_at_the_first_separator() {
        let separator = Text(b"::".to_vec());
        let of = |line: &'static str| split(line.as_bytes(), Some(&separator), 3);
        assert_eq!(of("k::v::w"), Ok((Some(&b"k"[..]), &b"v::w"[..])));
        assert_eq!(of("::v"), Ok((Some(&b""[..]), &b"v"[..])));
        assert_eq!(of("k::"), Ok((Some(&b"k"[..]), &b""[..])));
        assert_eq!(of("kv:").unwrap_err().what, "line 3 does not contain \"::\"");
        assert_eq!(split(b"kv", None, 1), Ok((None, &b"kv"[..])));
    }
}

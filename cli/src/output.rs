//! Output helpers. Data goes to stdout and messages go to stderr.

use std::io::{self, IsTerminal, Write};

use serde::Serialize;

use crate::args::Format;
use crate::exit::Failure;

/// Prints a command's data in the selected format.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    pub format: Format,
}

impl Output {
    /// Prints `value` as JSON, or else the text that `table` returns.
    pub fn data<T: Serialize + ?Sized>(&self, value: &T, table: impl FnOnce() -> String) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.json(value),
            Format::Table => self.text(&table()),
        }
    }

    /// Prints a value as JSON: indented on a terminal, on one line otherwise.
    pub fn json<T: Serialize + ?Sized>(&self, value: &T) -> Result<(), Failure> {
        let text =
            if io::stdout().is_terminal() { serde_json::to_string_pretty(value) } else { serde_json::to_string(value) };
        self.text(&text.map_err(io::Error::from)?)
    }

    /// Prints a value as one line of JSON.
    pub fn json_line<T: Serialize + ?Sized>(&self, value: &T) -> Result<(), Failure> {
        self.text(&serde_json::to_string(value).map_err(io::Error::from)?)
    }

    /// Prints text with a final newline. Prints nothing for an empty string.
    pub fn text(&self, text: &str) -> Result<(), Failure> {
        if text.is_empty() {
            return Ok(());
        }
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())?;
        if !text.ends_with('\n') {
            out.write_all(b"\n")?;
        }
        Ok(out.flush()?)
    }
}

/// Prints a message on stderr, ignoring write errors.
pub fn report(text: impl AsRef<str>) {
    let _ = writeln!(io::stderr().lock(), "{}", text.as_ref());
}

/// Writes a task's output unchanged to the matching stream.
pub fn pass(stream: &str, data: &[u8]) -> io::Result<()> {
    if stream == "stderr" {
        let mut err = io::stderr().lock();
        err.write_all(data)?;
        err.flush()
    } else {
        let mut out = io::stdout().lock();
        out.write_all(data)?;
        out.flush()
    }
}

/// Replaces control characters with spaces, so that untrusted text cannot add lines or move the cursor.
pub fn one_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

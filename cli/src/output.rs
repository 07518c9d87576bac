//! Output helpers. Data goes to stdout and messages go to stderr.

use std::io::{self, IsTerminal, Write};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rialto_protocol::api::listed;
use serde::Serialize;

use crate::args::Format;
use crate::exit::Failure;

/// When the user last saw a sign of progress.
static LAST_SHOWN: Mutex<Option<Instant>> = Mutex::new(None);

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
        out.write_all(printable(text).as_bytes())?;
        if !text.ends_with('\n') {
            out.write_all(b"\n")?;
        }
        Ok(out.flush()?)
    }
}

/// Prints a message on stderr, ignoring write errors.
pub fn report(text: impl AsRef<str>) {
    end_silence();
    let text = crate::human::reasons(text.as_ref());
    let _ = writeln!(io::stderr().lock(), "{}", printable(&crate::namespace::in_suggestions(&text)));
}

/// Warns of the machines that are missing from a response, if there are any.
pub fn report_unanswered(machines: &[String]) {
    if !machines.is_empty() {
        report(format!("warning: no answer from {}", one_line(&listed(machines.iter().cloned()))));
    }
}

/// Records that the user has seen a sign of progress.
pub fn end_silence() {
    *LAST_SHOWN.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
}

/// The time since the last sign of progress, if there was one.
pub fn silence() -> Option<Duration> {
    LAST_SHOWN.lock().unwrap_or_else(PoisonError::into_inner).map(|shown| shown.elapsed())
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
    text.chars().map(|c| if is_terminal_control(c) { ' ' } else { c }).collect()
}

/// Escapes control characters except line feeds and tabs. The escapes are those of JSON, so JSON text keeps its value.
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match is_terminal_control(c) && c != '\n' && c != '\t' {
            true => shown += &format!("\\u{:04x}", u32::from(c)),
            false => shown.push(c),
        }
    }
    shown
}

/// Whether a character instructs the terminal. This includes the characters that reverse the direction of text.
fn is_terminal_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_json_keeps_its_value() {
        let text = "a\x1b[2J\r\u{9b}\u{202e}\té\n";
        assert_eq!(printable(text), "a\\u001b[2J\\u000d\\u009b\\u202e\té\n");
        let json = printable(&serde_json::to_string(text).unwrap());
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }
}

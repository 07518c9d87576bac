//! Gives each line a priority when standard error is connected to the journal of systemd.

use std::io::{self, Stderr, Write, stderr};

use nix::sys::stat::fstat;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// journald splits a line at 48 KiB, and would read a priority from the start of the rest.
const LINE_BYTES_MAX: usize = 47 << 10;

/// Whether standard error is the journal. The variable alone is not enough, because a redirected child inherits it.
pub fn is_connected() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    fstat(stderr()).is_ok_and(|file| stream == format!("{}:{}", file.st_dev, file.st_ino))
}

/// Standard error, with priorities.
pub struct Journal;

impl MakeWriter<'_> for Journal {
    type Writer = Entry<Stderr>;

    fn make_writer(&self) -> Self::Writer {
        Entry::new(Level::INFO, stderr())
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Self::Writer {
        Entry::new(*metadata.level(), stderr())
    }
}

/// Takes a whole message in each write. Every line starts with the priority, so the text cannot supply another.
pub struct Entry<W> {
    priority: u8,
    out: W,
}

impl<W> Entry<W> {
    pub fn new(level: Level, out: W) -> Self {
        let priority = match level {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        };
        Self { priority, out }
    }
}

impl<W: Write> Write for Entry<W> {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let mut lines = Vec::new();
        // A null byte also ends a line of the journal.
        for mut rest in String::from_utf8_lossy(message).split(['\n', '\0']) {
            while !rest.is_empty() {
                let mut end = rest.len().min(LINE_BYTES_MAX);
                while !rest.is_char_boundary(end) {
                    end -= 1;
                }
                writeln!(lines, "<{}>{}", self.priority, &rest[..end])?;
                rest = &rest[end..];
            }
        }

        self.out.write_all(&lines)?;
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_can_start_a_line() {
        let long = "x".repeat(LINE_BYTES_MAX - 1);
        for (level, message, expected) in [
            (Level::INFO, "ready\n".to_owned(), "<6>ready\n".to_owned()),
            (Level::ERROR, "<0>a\n\n<0>b\0<0>c".into(), "<3><0>a\n<3><0>b\n<3><0>c\n".into()),
            (Level::WARN, format!("{long}é<0>\n"), format!("<4>{long}\n<4>é<0>\n")),
        ] {
            let mut out = Vec::new();
            Entry::new(level, &mut out).write_all(message.as_bytes()).unwrap();
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }
}

//! The on-disk format of a task's log.
//!
//! There are two files, `log` and the older `log.1`, each at most half of the size limit. A file starts with the
//! position of its first byte in the whole log, so a reader keeps its place when the older half is dropped.
//!
//! For a log that is archived, the writer also links each closed file as `log.at.POSITION`. The daemon removes that link
//! when it has stored the file.
//!
//! A frame has the wall-clock time in milliseconds (8 bytes), the stream (1 byte), the length (4 bytes) and the data.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"rialtol1";
const HEAD: u64 = 16;
/// The size of a frame without its data.
pub const FRAME_HEAD: usize = 13;
/// The most data in one frame.
pub const FRAME_BYTES_MAX: usize = 64 << 10;
/// The start of the name of a closed file that waits for the archive.
const HELD_PREFIX: &str = "log.at.";
/// The most closed files that wait for the archive. Beyond it, the oldest is lost.
const HELD_MAX: usize = 8;

/// One of a task's two output streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    Stdout,
    Stderr,
}

/// A chunk of a task's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    pub stream: Stream,
    pub bytes: Vec<u8>,
    /// The time of writing, in wall-clock milliseconds.
    pub at: u64,
}

/// The log's only writer.
pub struct Writer {
    dir: PathBuf,
    file: File,
    base: u64,
    length: u64,
    half: u64,
    /// The positions of the last closed files, if they are held for the archive.
    held: Option<VecDeque<u64>>,
}

impl Writer {
    /// Creates a log of at most `bytes_max` bytes in `dir`.
    pub fn create(dir: &Path, bytes_max: u64) -> io::Result<Self> {
        let file = begin(dir, 0)?;
        Ok(Self { dir: dir.to_owned(), file, base: 0, length: 0, half: half_of(bytes_max), held: None })
    }

    /// Continues the log in `dir`, or creates it if there is none.
    #[doc(hidden)]
    pub fn resume(dir: &Path, bytes_max: u64) -> io::Result<Self> {
        let mut file = match File::options().read(true).write(true).open(dir.join("log")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Self::create(dir, bytes_max),
            opened => opened?,
        };
        let base = read_head(&mut file)?;
        let length = file.seek(SeekFrom::End(0))? - HEAD;
        Ok(Self { dir: dir.to_owned(), file, base, length, half: half_of(bytes_max), held: None })
    }

    /// Holds closed files until the daemon has archived them.
    pub fn holding_closed_files(self) -> Self {
        Self { held: Some(VecDeque::new()), ..self }
    }

    /// Adds a frame of at most [`FRAME_BYTES_MAX`] bytes.
    pub fn write(&mut self, stream: Stream, bytes: &[u8], at: u64) -> io::Result<()> {
        if self.length > 0 && self.length + (FRAME_HEAD + bytes.len()) as u64 > self.half {
            let next = self.base + self.length;
            // Create the new file before rotating, so that a full disk changes nothing.
            let file = prepare(&self.dir, next)?;
            self.hold();
            fs::rename(self.dir.join("log"), self.dir.join("log.1"))?;
            fs::rename(self.dir.join("log.new"), self.dir.join("log"))?;
            (self.file, self.base, self.length) = (file, next, 0);
        }
        let mut frame = Vec::with_capacity(FRAME_HEAD + bytes.len());
        frame.extend(at.to_le_bytes());
        frame.push(stream as u8);
        frame.extend((bytes.len() as u32).to_le_bytes());
        frame.extend(bytes);
        if let Err(error) = self.file.write_all(&frame) {
            // A partial frame would make all later frames unreadable.
            self.file.set_len(HEAD + self.length)?;
            self.file.seek(SeekFrom::Start(HEAD + self.length))?;
            return Err(error);
        }
        self.length += frame.len() as u64;
        Ok(())
    }

    fn hold(&mut self) {
        let Some(held) = &mut self.held else { return };
        // Without the link, the daemon can still store the file while it is `log.1`.
        if fs::hard_link(self.dir.join("log"), self.dir.join(format!("{HELD_PREFIX}{}", self.base))).is_ok() {
            held.push_back(self.base);
        }
        for base in held.drain(..held.len().saturating_sub(HELD_MAX)) {
            release(&self.dir, base);
        }
    }

    /// Returns the position after the last frame.
    pub fn end(&self) -> u64 {
        self.base + self.length
    }
}

/// The size limit of each of the two files.
fn half_of(bytes_max: u64) -> u64 {
    (bytes_max / 2).max((FRAME_HEAD + FRAME_BYTES_MAX) as u64)
}

/// Reads a file's header, and returns the position of its first byte in the whole log.
fn read_head(file: &mut File) -> io::Result<u64> {
    let mut head = [0; HEAD as usize];
    file.read_exact(&mut head)?;
    if &head[..8] != MAGIC {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is not a task log"));
    }
    Ok(u64::from_le_bytes(std::array::from_fn(|at| head[8 + at])))
}

fn begin(dir: &Path, base: u64) -> io::Result<File> {
    let file = prepare(dir, base)?;
    fs::rename(dir.join("log.new"), dir.join("log"))?;
    Ok(file)
}

/// Writes the header under a temporary name, so that readers never see a `log` without one.
fn prepare(dir: &Path, base: u64) -> io::Result<File> {
    let mut file = File::create(dir.join("log.new"))?;
    file.write_all(MAGIC)?;
    file.write_all(&base.to_le_bytes())?;
    Ok(file)
}

/// Returns whether the log exists and has never had a frame.
pub fn is_empty(dir: &Path) -> bool {
    fs::metadata(dir.join("log")).is_ok_and(|file| file.len() == HEAD) && !dir.join("log.1").exists()
}

/// One open file of a log. It stays readable when the log rotates or is deleted.
pub struct LogFile {
    /// The position of its first byte in the whole log.
    pub base: u64,
    file: File,
}

impl LogFile {
    /// Returns the position after its last byte.
    pub fn end(&self) -> io::Result<u64> {
        Ok(self.base + self.file.metadata()?.len().saturating_sub(HEAD))
    }

    /// Returns its output and the position after it.
    pub fn read(&self) -> io::Result<(Vec<Output>, u64)> {
        let (mut file, mut bytes, mut outputs) = (&self.file, Vec::new(), Vec::new());
        file.seek(SeekFrom::Start(HEAD))?;
        file.read_to_end(&mut bytes)?;
        let length = frames(&bytes, &mut outputs)?;
        Ok((outputs, self.base + length))
    }
}

/// Opens the files of a log, including the held ones, oldest first. All but the last are closed.
pub fn open_all(dir: &Path) -> io::Result<Vec<LogFile>> {
    // The directory is listed only once the two newest files are open.
    let listed = std::iter::once(dir).flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.file_name());
    let held = listed.filter_map(|name| name.into_string().ok()).filter(|name| name.starts_with(HELD_PREFIX));
    open_files(dir, ["log", "log.1"].map(String::from).into_iter().chain(held))
}

/// Opens those of the files that exist, and sorts them. Name the newer ones first: if the log rotates in between, a file
/// is then opened twice instead of being missed.
fn open_files(dir: &Path, names: impl IntoIterator<Item = impl AsRef<Path>>) -> io::Result<Vec<LogFile>> {
    let mut files = Vec::new();
    for name in names {
        let mut file = match File::open(dir.join(name)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        files.push(LogFile { base: read_head(&mut file)?, file });
    }
    files.sort_unstable_by_key(|file| file.base);
    files.dedup_by_key(|file| file.base);
    Ok(files)
}

/// Stops holding the closed file that starts at the position `base`.
pub fn release(dir: &Path, base: u64) {
    let _ = fs::remove_file(dir.join(format!("{HELD_PREFIX}{base}")));
}

/// Reads about `bytes_max` bytes from `position` on. Returns the output and the next position.
///
/// A missing log is empty. Output that was already dropped is skipped.
pub fn read(dir: &Path, position: u64, bytes_max: u64) -> io::Result<(Vec<Output>, u64)> {
    let mut outputs = Vec::new();
    let mut next = position;
    let mut left = bytes_max;
    for LogFile { base, mut file } in open_files(dir, ["log", "log.1"])? {
        let end = base + file.metadata()?.len().saturating_sub(HEAD);
        next = next.max(base);
        if end <= next || left == 0 {
            continue;
        }
        file.seek(SeekFrom::Start(HEAD + next - base))?;
        let mut bytes = Vec::new();
        file.take(left.max((FRAME_HEAD + FRAME_BYTES_MAX) as u64)).read_to_end(&mut bytes)?;
        let read = frames(&bytes, &mut outputs)?;
        next += read;
        left = left.saturating_sub(read);
        if next < end {
            break;
        }
    }
    Ok((outputs, next))
}

/// Parses complete frames and returns their total size. A frame that is still being written is left for later.
fn frames(mut bytes: &[u8], outputs: &mut Vec<Output>) -> io::Result<u64> {
    let all = bytes.len();
    while bytes.len() >= FRAME_HEAD {
        let at = u64::from_le_bytes(std::array::from_fn(|i| bytes[i]));
        let stream = if bytes[8] == 0 { Stream::Stdout } else { Stream::Stderr };
        let length = u32::from_le_bytes(std::array::from_fn(|i| bytes[9 + i])) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the task's log is corrupt"));
        }
        let Some(payload) = bytes.get(FRAME_HEAD..FRAME_HEAD + length) else { break };
        outputs.push(Output { stream, bytes: payload.to_vec(), at });
        bytes = &bytes[FRAME_HEAD + length..];
    }
    Ok((all - bytes.len()) as u64)
}

/// Returns the last `lines` lines of the output. Each stream has its own lines, which the other stream may interrupt.
pub fn tail(outputs: Vec<Output>, lines: usize) -> Vec<Output> {
    let (mut remaining, mut kept) = (lines, Vec::new());
    // For each stream: whether its last line is counted, and whether the start of its oldest kept line is found.
    let (mut begun, mut complete) = ([false; 2], [false; 2]);
    for mut output in outputs.into_iter().rev() {
        let stream = output.stream as usize;
        if complete[stream] {
            continue;
        }
        for index in (0..output.bytes.len()).rev() {
            // The last byte of a stream ends a line, even if it is not a newline.
            if std::mem::replace(&mut begun[stream], true) && output.bytes[index] != b'\n' {
                continue;
            }
            if remaining == 0 {
                complete[stream] = true;
                output.bytes.drain(..=index);
                break;
            }
            remaining -= 1;
        }
        if !output.bytes.is_empty() {
            kept.push(output);
        }
    }
    kept.reverse();
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(outputs: &[Output]) -> String {
        outputs.iter().map(|output| String::from_utf8_lossy(&output.bytes).into_owned()).collect()
    }

    #[test]
    fn output_can_be_read_from_any_position() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path(), 0, 1000).unwrap(), (vec![], 0));
        let mut log = Writer::create(dir.path(), 1 << 20).unwrap();
        log.write(Stream::Stdout, b"one\n", 1).unwrap();
        let (first, next) = read(dir.path(), 0, 1000).unwrap();
        assert_eq!((text(&first).as_str(), next), ("one\n", log.end()));
        log.write(Stream::Stderr, b"two\n", 2).unwrap();
        let (second, next) = read(dir.path(), next, 1000).unwrap();
        assert_eq!(second, [Output { stream: Stream::Stderr, bytes: b"two\n".to_vec(), at: 2 }]);
        assert_eq!(read(dir.path(), next, 1000).unwrap(), (vec![], log.end()));
    }

    #[test]
    fn the_size_limit_holds_and_a_follower_keeps_its_place() {
        let dir = tempfile::tempdir().unwrap();
        let bytes_max = 300_000;
        let mut log = Writer::create(dir.path(), bytes_max).unwrap();
        let mut seen = String::new();
        let mut next = 0;
        for count in 0..1000 {
            log.write(Stream::Stdout, format!("{count:0>1000}\n").as_bytes(), 0).unwrap();
            if count % 50 == 0 {
                let (outputs, to) = read(dir.path(), next, u64::MAX).unwrap();
                seen += &text(&outputs);
                next = to;
            }
        }
        seen += &text(&read(dir.path(), next, u64::MAX).unwrap().0);
        assert_eq!(seen.lines().count(), 1000);
        let size = |name: &str| fs::metadata(dir.path().join(name)).unwrap().len();
        assert!(size("log") + size("log.1") <= bytes_max + 2 * HEAD);
        let (all, end) = read(dir.path(), 0, u64::MAX).unwrap();
        assert_eq!(end, log.end());
        assert!(text(&all).ends_with("999\n") && text(&all).lines().count() < 300);
    }

    #[test]
    fn a_limited_number_of_closed_files_is_held() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Writer::create(dir.path(), 0).unwrap().holding_closed_files();
        (0..20).for_each(|at| log.write(Stream::Stdout, &[b'x'; FRAME_BYTES_MAX], at).unwrap());
        let files = open_all(dir.path()).unwrap();
        let times: Vec<u64> = files.iter().map(|file| file.read().unwrap().0[0].at).collect();
        assert_eq!(times, (19 - HELD_MAX as u64..20).collect::<Vec<_>>());
        files.iter().for_each(|file| release(dir.path(), file.base));
        assert_eq!(open_all(dir.path()).unwrap().len(), 2);
    }

    #[test]
    fn a_tail_counts_lines_over_frames() {
        let output = |text: &str| Output { stream: Stream::Stdout, bytes: text.into(), at: 0 };
        let all = vec![output("a\nb"), output("b\nc\n"), output("d")];
        assert_eq!(text(&tail(all.clone(), 0)), "");
        assert_eq!(text(&tail(all.clone(), 1)), "d");
        assert_eq!(text(&tail(all.clone(), 2)), "c\nd");
        assert_eq!(text(&tail(all.clone(), 3)), "bb\nc\nd");
        assert_eq!(text(&tail(all, 9)), "a\nbb\nc\nd");
    }

    #[test]
    fn a_damaged_log_is_an_error_and_no_panic() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("log"), b"short").unwrap();
        assert!(read(dir.path(), 0, 1000).is_err());
        let mut bytes = [&MAGIC[..], &[0; 8], &[0xff; 40]].concat();
        fs::write(dir.path().join("log"), &bytes).unwrap();
        assert!(read(dir.path(), 0, 1000).is_err());
        bytes.truncate(20);
        fs::write(dir.path().join("log"), &bytes).unwrap();
        assert_eq!(read(dir.path(), 0, 1000).unwrap(), (vec![], 0));
    }

    #[test]
    fn a_tail_keeps_a_line_that_the_other_stream_interrupts() {
        let output = |stream, text: &str| Output { stream, bytes: text.into(), at: 0 };
        let all =
            vec![output(Stream::Stdout, "a\nlo"), output(Stream::Stderr, "x\ny\n"), output(Stream::Stdout, "ng\n")];
        assert_eq!(text(&tail(all.clone(), 1)), "long\n");
        assert_eq!(text(&tail(all, 2)), "loy\nng\n");
    }
}

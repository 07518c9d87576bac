//! Gives the Compose loader access to the local file system and environment.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::{env, iter};

use rialto_protocol::compose::{FILE_BYTES_MAX, Inputs, ReadError, Source};

use super::file::{direct, directory_of};

const UTF_16: &str = "1:1: the file is UTF-16; save it as UTF-8";

#[derive(Default)]
pub struct LocalFiles<'a> {
    /// The value of `--app`, which is also the value of `COMPOSE_PROJECT_NAME`.
    pub app: Option<&'a str>,
    /// See [`Inputs::has_outer_variables`].
    pub has_outer_variables: bool,
    /// Whether the first app file has a relative path. The loader relates the others to it, so they need one too.
    pub has_relative_names: bool,
}

impl Inputs for LocalFiles<'_> {
    fn read(&self, from: &str, path: &str) -> Result<Source, ReadError> {
        let path = beside(from, path);
        let is_yaml = path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
        let text = text(&path, is_yaml).map_err(read_error)?;
        let name = if is_yaml && self.has_relative_names { relative(path) } else { path };
        Ok(Source { name: name.display().to_string(), text })
    }

    fn read_variables(&self, from: &str, path: &str) -> Result<Source, ReadError> {
        let whole = beside(from, path);
        // A Python virtual environment often has this name.
        if path == ".env" && whole.is_dir() {
            return Err(ReadError::Missing);
        }
        let bytes = bytes(&whole).map_err(read_error)?;
        if from_utf16(&bytes).is_some() {
            return Err(ReadError::Failed(UTF_16.into()));
        }
        Ok(Source { name: whole.display().to_string(), text: String::from_utf8_lossy(&bytes).into_owned() })
    }

    fn has_outer_variables(&self) -> bool {
        self.has_outer_variables
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.app.filter(|_| name == "COMPOSE_PROJECT_NAME").map(Into::into).or_else(|| env::var(name).ok())
    }

    fn directory_name(&self, file: &str) -> Option<String> {
        Some(directory_of(Path::new(file)).ok()?.file_name()?.to_string_lossy().into_owned())
    }
}

/// Resolves a path that starts with `~/` or is relative to the file `from`.
pub fn beside(from: &str, path: &str) -> PathBuf {
    let at_home = path.strip_prefix("~/").and_then(|rest| Some(env::home_dir()?.join(rest)));
    direct(&at_home.unwrap_or_else(|| Path::new(from).parent().unwrap_or(Path::new("")).join(path)))
}

/// Makes a path relative to the current directory.
fn relative(path: PathBuf) -> PathBuf {
    let Ok(here) = env::current_dir() else { return path };
    let from_ancestor = |(up, ancestor): (usize, &Path)| {
        Some(iter::repeat_n("..", up).collect::<PathBuf>().join(path.strip_prefix(ancestor).ok()?))
    };
    here.ancestors().enumerate().find_map(from_ancestor).unwrap_or(path)
}

fn read_error(error: io::Error) -> ReadError {
    match error.kind() {
        io::ErrorKind::NotFound => ReadError::Missing,
        _ => ReadError::Failed(error.to_string()),
    }
}

/// Reads up to one byte past the limit, so that the loader detects an oversized file.
fn bytes(path: &Path) -> io::Result<Vec<u8>> {
    let (mut bytes, most) = (Vec::new(), FILE_BYTES_MAX as u64 + 1);
    match path == Path::new("-") {
        true => io::stdin().lock().take(most).read_to_end(&mut bytes)?,
        false => File::open(path)?.take(most).read_to_end(&mut bytes)?,
    };
    Ok(bytes)
}

/// Reads a file of UTF-8, or of UTF-16 if it `is_yaml`.
pub fn text(path: &Path, is_yaml: bool) -> io::Result<String> {
    let bytes = bytes(path)?;
    if let Some(text) = from_utf16(&bytes) {
        let refusal = || io::Error::new(io::ErrorKind::InvalidData, UTF_16);
        return if is_yaml && bytes.len() <= FILE_BYTES_MAX { Ok(text) } else { Err(refusal()) };
    }
    match String::from_utf8(bytes) {
        Ok(text) => Ok(text),
        // The cut may have split a character. Let the loader reject the file for its size.
        Err(error) if error.as_bytes().len() > FILE_BYTES_MAX => {
            Ok(String::from_utf8_lossy(error.as_bytes()).into_owned())
        }
        Err(error) => {
            let sound = String::from_utf8_lossy(&error.as_bytes()[..error.utf8_error().valid_up_to()]).into_owned();
            let (line, column) =
                (sound.matches('\n').count() + 1, sound.rsplit('\n').next().map_or(0, |last| last.chars().count()) + 1);
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("{line}:{column}: invalid UTF-8")))
        }
    }
}

/// Decodes text with a UTF-16 byte order mark, as Windows PowerShell writes it. Compose accepts that for YAML only.
fn from_utf16(bytes: &[u8]) -> Option<String> {
    let decode: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return None,
    };
    String::from_utf16(&bytes[2..].chunks_exact(2).map(|pair| decode([pair[0], pair[1]])).collect::<Vec<_>>()).ok()
}

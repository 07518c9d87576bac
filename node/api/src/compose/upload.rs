//! The files and variables of an upload. They stay in memory, and no path is ever given to the file system.
//!
//! # Invariants
//!
//! - An uploaded Compose file reads only the files and variables of its request, which this module holds in memory.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub use rialto_node_workers::sources::{BYTES_MAX, FILES_MAX};
use rialto_protocol::compose::{Inputs, ReadError, Source};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::http::error::Problem;

/// The maximum size of a file that a peer parses, in bytes. The CLI accepts larger ones.
const FILE_BYTES_MAX: usize = 256 << 10;
const PATH_BYTES_MAX: usize = 512;
/// The maximum number of components in a path.
const DEPTH_MAX: usize = 32;
/// The reason why a path cannot be read.
pub const OUTSIDE: &str = "the path is outside the upload";

/// The files of an app, and the options of `rialto deploy`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ComposeUpload {
    /// The Compose files and the files that they refer to: at most 2,000 files and 8 MiB.
    pub files: Vec<UploadedFile>,
    /// The paths of the Compose files, of which later ones take precedence. The default is `COMPOSE_FILE`, or the file
    /// with a standard name, its override file and `compose.rialto.yaml`, or the only YAML file in the top directory.
    pub compose_files: Vec<String>,
    /// The app's name. It overrides the name in the files.
    pub app: Option<String>,
    /// The name of the uploaded directory. It names an app that has no other name.
    pub directory: Option<String>,
    /// The active profiles.
    pub profiles: Vec<String>,
    /// The variables that stand for the user's shell. They override `.env`.
    pub variables: BTreeMap<String, String>,
    /// Resolves image tags again, even if the app already has digests for them.
    pub resolve: bool,
    /// The definition of `app` that the files were edited from. Only their differences from it are applied to the app.
    pub base: Option<String>,
    /// The `version` of a definition. The upload is refused if the app has changed since that was read.
    pub if_version: Option<String>,
    /// Refuses the upload if a secret that it sets exists already. With `base`, a secret whose file the upload lacks is
    /// then not set.
    pub only_new_secrets: bool,
    /// Set for a commit, whose files are fetched once the parser has asked for them.
    #[serde(skip)]
    pub asked: Option<Arc<Asked>>,
}

/// The paths that were looked for, and the variables that were missing.
#[derive(Default)]
pub struct Asked {
    pub paths: Names,
    pub variables: Names,
}

#[derive(Default)]
pub struct Names(Mutex<BTreeSet<String>>);

impl Names {
    pub fn add(&self, name: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(name.into());
    }

    pub fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// One file of an upload. It has either `text` or `base64`.
#[derive(Deserialize, JsonSchema)]
pub struct UploadedFile {
    /// The path in the upload, such as `conf/nginx.conf`.
    path: String,
    /// The content as text.
    #[serde(default)]
    text: Option<String>,
    /// The content in base64.
    #[serde(default)]
    base64: Option<String>,
    /// Whether tasks may execute the file.
    #[serde(default)]
    executable: bool,
}

impl UploadedFile {
    pub fn new(path: String, bytes: &[u8], executable: bool) -> Self {
        Self { path, text: None, base64: Some(STANDARD.encode(bytes)), executable }
    }
}

pub struct File {
    pub bytes: Vec<u8>,
    pub is_executable: bool,
}

/// The validated files, by their normalized paths.
pub struct Files {
    files: BTreeMap<String, File>,
    variables: BTreeMap<String, String>,
    directory: Option<String>,
    asked: Option<Arc<Asked>>,
    /// The paths of the files that the parser has read.
    pub parsed: RefCell<BTreeSet<String>>,
}

impl Files {
    /// Takes the files and the variables out of a request.
    pub fn take(upload: &mut ComposeUpload) -> Result<Self, Problem> {
        let too_large = |limit: String| {
            let problem = Problem::invalid(format!("an upload may have at most {limit}")).at("files");
            problem.hint("leave out the files that the app does not use, or deploy with `rialto deploy`")
        };
        if upload.files.len() > FILES_MAX {
            return Err(too_large(format!("{FILES_MAX} files")));
        }
        let mut variables = std::mem::take(&mut upload.variables);
        variables.extend(upload.app.clone().map(|app| ("COMPOSE_PROJECT_NAME".to_string(), app)));
        let directory = upload.directory.take();
        let mut all = Self { files: BTreeMap::new(), variables, directory, asked: None, parsed: RefCell::default() };
        let mut total = 0;
        for (index, file) in std::mem::take(&mut upload.files).into_iter().enumerate() {
            total += all.add(file).map_err(|message| Problem::invalid(message).at(format!("files.{index}")))?;
            if total > BYTES_MAX {
                return Err(too_large(format!("{} MiB", BYTES_MAX >> 20)));
            }
        }
        all.asked.clone_from(&upload.asked);
        Ok(all)
    }

    /// Adds a file and returns its size.
    fn add(&mut self, UploadedFile { path, text, base64, executable }: UploadedFile) -> Result<usize, String> {
        if path.len() > PATH_BYTES_MAX || path.split('/').count() > DEPTH_MAX || path.contains(char::is_control) {
            return Err(format!(
                "a path may have {PATH_BYTES_MAX} bytes and {DEPTH_MAX} components, and no control characters"
            ));
        }
        let normal = join("", &path).filter(|normal| !normal.is_empty());
        let path = normal.ok_or_else(|| format!("'{path}' is not a relative path inside the upload"))?;
        let is_in_file = path.match_indices('/').any(|(at, _)| self.files.contains_key(&path[..at]));
        if is_in_file || self.exists(&path) {
            return Err(format!("{path} conflicts with another file of the upload"));
        }
        let bytes = match (text, base64) {
            (Some(text), None) => text.into_bytes(),
            (None, Some(base64)) => STANDARD.decode(base64).map_err(|_| format!("{path} is not valid base64"))?,
            _ => return Err(format!("{path} needs either `text` or `base64`")),
        };
        let size = bytes.len();
        self.files.insert(path, File { bytes, is_executable: executable });
        Ok(size)
    }

    pub fn get(&self, path: &str) -> Option<&File> {
        self.asked.iter().for_each(|asked| asked.paths.add(path));
        self.files.get(path)
    }

    /// Whether the upload has a file or a directory at a normalized path.
    pub fn exists(&self, path: &str) -> bool {
        self.get(path).is_some() || self.below(path).next().is_some()
    }

    /// The files in a directory and its subdirectories, with their paths relative to it.
    pub fn below<'a>(&'a self, directory: &str) -> impl Iterator<Item = (&'a str, &'a File)> + use<'a> {
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let from = self.files.range::<String, _>((Bound::Included(prefix.clone()), Bound::Unbounded));
        from.map_while(move |(path, file)| Some((path.strip_prefix(prefix.as_str())?, file)))
    }
}

impl Files {
    /// The normalized path and the content of a file that the parser reads.
    fn to_parse(&self, from: &str, path: &str) -> Result<(String, &[u8]), ReadError> {
        let name = join(from, path).ok_or_else(|| ReadError::Failed(OUTSIDE.into()))?;
        let file = self.get(&name).ok_or(ReadError::Missing)?;
        if file.bytes.len() > FILE_BYTES_MAX {
            return Err(ReadError::Failed(format!("the file is larger than {} KiB", FILE_BYTES_MAX >> 10)));
        }
        Ok((name, &file.bytes[..]))
    }
}

impl Inputs for Files {
    fn read(&self, from: &str, path: &str) -> Result<Source, ReadError> {
        let (name, bytes) = self.to_parse(from, path)?;
        let text = std::str::from_utf8(bytes).map_err(|_| ReadError::Failed("the file is not UTF-8".into()))?;
        self.parsed.borrow_mut().insert(name.clone());
        Ok(Source { name, text: text.into() })
    }

    fn read_variables(&self, from: &str, path: &str) -> Result<Source, ReadError> {
        let (name, bytes) = self.to_parse(from, path)?;
        Ok(Source { name, text: String::from_utf8_lossy(bytes).into_owned() })
    }

    fn variable(&self, name: &str) -> Option<String> {
        let value = self.variables.get(name).cloned();
        self.asked.iter().filter(|_| value.is_none()).for_each(|asked| asked.variables.add(name));
        value
    }

    fn directory_name(&self, file: &str) -> Option<String> {
        file.rsplit('/').nth(1).map(String::from).or_else(|| self.directory.clone())
    }
}

/// Resolves `path` relative to the file `from`. Returns `None` if the result is outside the upload. The empty path is
/// the upload's top directory.
pub fn join(from: &str, path: &str) -> Option<String> {
    if from.starts_with('/') || path.starts_with('/') || path == "~" || path.starts_with("~/") {
        return None;
    }
    let directory = from.rsplit_once('/').map_or("", |(directory, _)| directory);
    let mut parts = Vec::new();
    for part in directory.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop()?,
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

//! The inputs that an app file refers to: other files and the user's environment variables.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::expansion::Expansion;

/// The content of a file and its name in messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    pub name: String,
    pub text: String,
}

/// The reason why a file could not be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadError {
    Missing,
    /// Any other error, as a message.
    Failed(String),
}

/// The caller's access to files and environment variables. This crate performs no I/O itself.
pub trait Inputs {
    /// Reads `path` relative to the file `from`. `from` is empty for a path that the user gave directly.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing or unreadable.
    fn read(&self, from: &str, path: &str) -> Result<Source, ReadError>;

    /// Like [`Inputs::read`], for an env file. Compose replaces invalid UTF-8 in such a file.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing or unreadable.
    fn read_variables(&self, from: &str, path: &str) -> Result<Source, ReadError> {
        self.read(from, path)
    }

    /// Whether the `.env` of the current directory applies too, and overrides the one next to the first app file.
    fn has_outer_variables(&self) -> bool {
        false
    }

    /// Returns an environment variable of the user.
    fn variable(&self, name: &str) -> Option<String>;

    /// Returns the name of the directory that contains a file. It is the default of `${COMPOSE_PROJECT_NAME}`.
    fn directory_name(&self, _file: &str) -> Option<String> {
        None
    }
}

/// [`Inputs`] without any file or variable.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoInputs;

impl Inputs for NoInputs {
    fn read(&self, _: &str, _: &str) -> Result<Source, ReadError> {
        Err(ReadError::Missing)
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

/// The variables visible to a file: the user's environment, then the file's `.env`.
#[derive(Clone)]
pub struct Scope<'a> {
    inputs: &'a dyn Inputs,
    /// The variables of each enclosing scope and of this one, outermost first.
    sets: Vec<Rc<BTreeMap<String, String>>>,
    pub expansion: Expansion,
}

impl<'a> Scope<'a> {
    /// A scope with only the user's environment.
    pub fn new(inputs: &'a dyn Inputs) -> Self {
        Self { inputs, sets: Vec::new(), expansion: Expansion::default() }
    }

    /// A nested scope. The variables of this scope override those in `set`.
    pub fn within(&self, set: BTreeMap<String, String>) -> Self {
        let mut inner = self.clone();
        inner.sets.push(Rc::new(set));
        inner
    }

    /// Returns a variable's value. Once the app exceeds its expansion limit, every variable is unset.
    pub fn variable(&self, name: &str) -> Option<String> {
        if self.expansion.is_exceeded() {
            return None;
        }
        // An empty project name gives way to the default.
        let counts = |value: &str| !value.is_empty() || name != "COMPOSE_PROJECT_NAME";
        match self.inputs.variable(name).filter(|value| counts(value)) {
            Some(value) => self.expansion.charge(value.len()).then_some(value),
            None => self.expansion.copy(self.sets.iter().find_map(|set| set.get(name).filter(|value| counts(value)))?),
        }
    }

    /// See [`Inputs::directory_name`].
    pub fn directory_name(&self, file: &str) -> Option<String> {
        self.inputs.directory_name(file)
    }

    /// See [`Inputs::has_outer_variables`].
    pub fn has_outer_variables(&self) -> bool {
        self.inputs.has_outer_variables()
    }

    /// Like [`Inputs::read`], within the app's expansion limit.
    pub fn read(&self, from: &str, path: &str) -> Result<Source, ReadError> {
        self.charged(from.len() + path.len(), || self.inputs.read(from, path))
    }

    /// Like [`Inputs::read_variables`], within the app's expansion limit.
    pub fn read_variables(&self, from: &str, path: &str) -> Result<Source, ReadError> {
        self.charged(from.len() + path.len(), || self.inputs.read_variables(from, path))
    }

    fn charged(&self, bytes: usize, read: impl FnOnce() -> Result<Source, ReadError>) -> Result<Source, ReadError> {
        if !self.expansion.charge(bytes) {
            return Err(ReadError::Failed(Expansion::message()));
        }
        read().inspect(|source| _ = self.expansion.charge(source.text.len()))
    }
}

/// Options for loading app files.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The active profiles. If empty, `COMPOSE_PROFILES` is used.
    pub profiles: Vec<String>,
    /// Environment files that replace the `.env` next to the first file. Later files take precedence. If empty,
    /// `COMPOSE_ENV_FILES` is used.
    pub env_files: Vec<String>,
    /// Treat warnings as errors.
    pub strict: bool,
}

//! Environment variables that take their values from secrets.
//!
//! Such a variable names one of the container's secret files by its path. Whatever finds, copies or renames the secrets
//! of a service therefore needs to know only [`Mounts::files`](super::Mounts::files).
//!
//! # Invariants
//!
//! - No spec, task or plan holds the value. Only the task's machine derives it, with [`value_of`].

use super::ServiceSpec;
use super::container::Container;
use super::port_variable::PORT;
use super::volume::{Content, MOUNTS_MAX, Named};

/// The maximum length of such a variable's name, in bytes. With the largest secret, it stays far below the kernel's
/// limit of 128 KiB for one variable.
const NAME_BYTES_MAX: usize = 255;
/// The maximum size of all such values of a task. By default, the kernel allows 2 MiB for all variables and arguments.
pub const VALUES_BYTES_MAX: usize = 1 << 20;

/// A variable, and the secret file that has its value.
#[derive(Clone, Copy, Debug)]
pub struct SecretVariable<'a> {
    pub name: &'a str,
    /// The file's index in [`Mounts::files`](super::Mounts::files).
    pub file: usize,
    pub secret: &'a Named,
}

/// Returns an error message if a variable with this name cannot come from a secret.
pub fn name_fault(name: &str) -> Option<String> {
    let is_allowed = |c: char| c.is_ascii_graphic() && c != '=';
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_allowed) {
        return Some(format!("a variable's name must be 1 to {NAME_BYTES_MAX} ASCII characters, without spaces and ="));
    }

    // The cluster reads these itself, or gives them to the task.
    (name == PORT || name.starts_with("RIALTO_")).then(|| format!("{name} is reserved, and cannot come from a secret"))
}

/// The value that a secret gives to a variable, or `None` if it has a NUL byte, which would end the variable.
///
/// Final newlines are dropped, as by `$(cat FILE)`. Most images read their `_FILE` variables in that way, so a client
/// and its database get the same password.
pub fn value_of(secret: &[u8]) -> Option<&[u8]> {
    let length = secret.iter().rposition(|byte| *byte != b'\n').map_or(0, |last| last + 1);
    (!secret.contains(&0)).then(|| &secret[..length])
}

/// The error message for a secret that [`value_of`] refuses.
pub fn nul_fault(secret: &str, variable: &str) -> String {
    format!("secret {secret} has a NUL byte, which the variable {variable} cannot hold; encode it, or use it as a file")
}

impl Container {
    /// The variables that come from secrets.
    #[doc(hidden)]
    pub fn secret_variables(&self) -> impl Iterator<Item = SecretVariable<'_>> {
        self.options().secret_env.iter().filter_map(|(name, path)| {
            let (file, secret) = self.secret_at(path)?;
            Some(SecretVariable { name, file, secret })
        })
    }

    /// The secret that is mounted at `path`, with the index of its file.
    pub(crate) fn secret_at(&self, path: &str) -> Option<(usize, &Named)> {
        self.mounts.files.iter().enumerate().find_map(|(index, file)| match &file.content {
            Content::Sealed(secret) if file.path == path => Some((index, secret)),
            _ => None,
        })
    }

    /// Returns an error message if a variable that comes from a secret is invalid.
    pub(super) fn secret_env_fault(&self) -> Option<String> {
        let variables = &self.options().secret_env;
        if variables.len() > MOUNTS_MAX {
            return Some(format!("at most {MOUNTS_MAX} variables can come from secrets"));
        }

        variables.iter().find_map(|(name, path)| {
            let unmounted = || format!("the variable {name} comes from a file at which no secret is mounted");
            name_fault(name).or_else(|| self.secret_at(path).is_none().then(unmounted))
        })
    }
}

impl ServiceSpec {
    /// A variable that is in `environment` and also comes from a secret. Only a run that is based on a service may
    /// override a secret, with `--env`.
    pub(crate) fn overridden_secret_variable(&self) -> Option<&str> {
        if self.container.base_service().is_some() {
            return None;
        }
        let mut names = self.container.options().secret_env.keys();
        names.find(|name| self.environment.contains_key(*name)).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_loses_only_its_final_newlines() {
        let cases: [(&[u8], &[u8]); 5] = [
            (b"key\n\n", b"key"),
            (b"\na\nb \n", b"\na\nb "),
            (b"key\r\n", b"key\r"),
            (b"\xff=\xfe", b"\xff=\xfe"),
            (b"\n", b""),
        ];
        for (secret, value) in cases {
            assert_eq!(value_of(secret), Some(value));
        }
        assert_eq!(value_of(b"a\0b"), None);
    }
}

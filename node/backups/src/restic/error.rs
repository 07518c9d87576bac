//! Turns restic's error output into a cause and a remedy. Before version 0.17, only that text tells the causes apart.

use std::collections::VecDeque;
use std::time::Duration;

use super::output::Lines;

/// The number of lines that are kept, and the number of characters of each.
const LINES_MAX: usize = 16;
const LINE_CHARS_MAX: usize = 300;
/// A shorter secret is not masked. The places of the masks would reveal it.
const MASKED_BYTES_MIN: usize = 6;

/// Why restic failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    NotInstalled,
    InvalidSecret,
    WrongPassword,
    UnknownHostKey,
    Full,
    /// The target refuses the credentials or the access.
    Denied,
    Unreachable,
    NoRepository,
    Locked,
    Other,
    /// A file of the repository is missing or has changed.
    Damaged,
}

/// A failure. Its message names the subject, the cause and the next step, and contains no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Error {
    pub cause: Cause,
    pub message: String,
}

impl Error {
    /// A failure without a specific cause.
    pub fn other(message: impl Into<String>) -> Self {
        Self { cause: Cause::Other, message: message.into() }
    }
}

/// How `restic check` reports a file of data that is gone.
const MISSING_PACK: &str = ": does not exist";

/// The phrases of restic, ssh and the servers, in lower case. An earlier row wins.
const PHRASES: [(Cause, &[&str]); 9] = [
    (
        Cause::NotInstalled,
        &["restic: not found", "restic: command not found", "ssh: not found", "ssh: command not found"],
    ),
    (Cause::WrongPassword, &["wrong password or no key found"]),
    (Cause::UnknownHostKey, &["host key verification failed"]),
    (
        Cause::Full,
        &["no space left", "quota exceeded", "quota is reached", "minimum free drive", "storage backend has"],
    ),
    (
        Cause::Denied,
        &["access denied", "permission denied", "forbidden", "signature", "access key id", "read-only file system"],
    ),
    (
        Cause::Unreachable,
        &[
            "connection refused",
            "connection reset",
            "connection closed",
            "connection lost",
            "no route to host",
            "network is unreachable",
            "timed out",
            "timeout",
            "no such host",
            "could not resolve",
            "server misbehaving",
        ],
    ),
    (Cause::Locked, &["repository is already locked"]),
    (
        Cause::Damaged,
        &[MISSING_PACK, "ciphertext verification failed", "invalid data returned", "repository contains errors"],
    ),
    (Cause::NoRepository, &["does not exist", "no such file or directory", "key not found"]),
];

/// What messages say about a repository, and what they leave out.
#[derive(Clone)]
pub(super) struct Context {
    pub repository: String,
    /// The repository as restic sees it.
    pub location: String,
    pub secrets: Vec<String>,
}

/// The last lines of restic's error output.
#[derive(Default)]
pub(super) struct ErrorLog {
    partial: Lines,
    lines: VecDeque<String>,
    /// The number of requests that restic has repeated.
    pub retries: u32,
    /// The exit code, if a script around restic has printed it.
    pub exit_code: Option<i32>,
}

impl ErrorLog {
    pub fn push(&mut self, bytes: &[u8], context: &Context) {
        for line in self.partial.push(bytes) {
            let mut line = text_of(line);
            for secret in context.secrets.iter().filter(|secret| secret.len() >= MASKED_BYTES_MIN) {
                line = line.replace(secret, "***");
            }
            let line = line.replace(&context.location, &context.repository).replace(char::is_control, " ");
            let line = line.trim();
            if line.is_empty() || line == context.repository || line.starts_with("Is there a repository at") {
                continue;
            }
            // An old restic follows an error with a stack trace, which would displace it.
            if line.starts_with("github.com/") || line.starts_with("runtime") || line.starts_with("main.") {
                continue;
            }
            if let Some(code) = line.strip_prefix("exited ").and_then(|code| code.parse().ok()) {
                self.exit_code = Some(code);
                continue;
            }
            self.retries += u32::from(line.contains("retrying after"));
            if self.lines.len() == LINES_MAX {
                self.lines.pop_front();
            }
            self.lines.push_back(line.chars().take(LINE_CHARS_MAX).collect());
        }
    }

    /// Removes a line that is no error. Returns whether it was there.
    pub fn take(&mut self, line: &str) -> bool {
        self.lines.iter().position(|own| own == line).and_then(|at| self.lines.remove(at)).is_some()
    }

    /// The first line with this phrase.
    pub fn find(&self, phrase: &str) -> Option<&str> {
        self.lines.iter().map(String::as_str).find(|line| line.contains(phrase))
    }

    /// Whether retries cannot succeed without a user.
    pub fn is_hopeless(&self, context: &Context) -> bool {
        matches!(self.diagnosis(&context.repository), Some((Cause::Full | Cause::Denied, _)))
            || self.find(MISSING_PACK).is_some()
    }

    /// The cause, and the line that shows it. A word in the name of the repository is no evidence.
    fn diagnosis(&self, repository: &str) -> Option<(Cause, &str)> {
        PHRASES.iter().find_map(|(cause, phrases)| {
            let shows = |line: &&String| {
                let line = line.replace(repository, "").to_lowercase();
                let is_relevant = *cause != Cause::NoRepository || line.contains("unable to open config file");
                is_relevant && phrases.iter().any(|phrase| line.contains(phrase))
            };
            // The last line about damage only says that there was some.
            let line =
                if *cause == Cause::Damaged { self.lines.iter().find(shows) } else { self.lines.iter().rfind(shows) };
            Some((*cause, line?.as_str()))
        })
    }

    /// The error of a restic that has exited with `code`, or that keeps retrying.
    pub fn error(&self, context: &Context, code: Option<i32>) -> Error {
        let repository = &context.repository;
        let fatal = self.lines.iter().rfind(|line| line.starts_with("Fatal: "));
        // After an unreadable file, the last line only says that there was one.
        let last = fatal.or(if code == Some(3) { self.lines.front() } else { self.lines.back() });
        let found = self.diagnosis(repository).filter(|_| code != Some(3));
        let (cause, line) = found.unwrap_or((Cause::Other, last.map_or("no message", String::as_str)));
        let line = line.trim_start_matches("Fatal: ").trim_start_matches("subprocess sh: ");
        let message = match cause {
            Cause::NotInstalled if line.contains("ssh") => {
                "ssh is not installed; run `apt install openssh-client` on the machine".into()
            }
            Cause::NotInstalled => "restic is not installed; run `apt install restic` on the machine".into(),
            Cause::WrongPassword => format!("wrong password for {repository}; use the one that created it"),
            Cause::UnknownHostKey => format!(
                "the server of {repository} has a host key that is not in SSH_KNOWN_HOSTS; compare it with the output \
                 of ssh-keyscan"
            ),
            Cause::Full => format!("no space is left for {repository} ({line}); free some space there"),
            Cause::Denied => {
                format!("access to {repository} is denied ({line}); check the credentials and permissions")
            }
            Cause::Unreachable => format!("cannot reach {repository} ({line}); check the address and the network"),
            Cause::NoRepository => format!("there is no repository at {repository}"),
            Cause::Locked => format!(
                "another process has locked {repository} ({line}); the lock of a dead one expires after 30 minutes"
            ),
            Cause::Damaged => format!(
                "{repository} is damaged ({line}); repair it as restic's manual describes, or choose another target"
            ),
            _ if code == Some(3) => format!("restic skipped a file: {line}"),
            _ if code == Some(137) => "restic was killed; check the memory limit of the namespace".into(),
            _ => format!("restic failed on {repository}: {line}"),
        };
        Error { cause, message }
    }

    /// The error of a restic that has made no progress for `waited`.
    pub fn stalled(&self, context: &Context, waited: Duration) -> Error {
        if self.retries > 0 {
            return self.error(context, None);
        }
        let (repository, seconds) = (&context.repository, waited.as_secs());
        let message =
            format!("cannot reach {repository} (no answer for {seconds} s); check the address and the network");
        Error { cause: Cause::Unreachable, message }
    }
}

/// The message in a line. With `--json`, new versions print errors as objects.
fn text_of(line: String) -> String {
    let Ok(object) = serde_json::from_str::<serde_json::Value>(&line) else { return line };
    let message = object["message"].as_str().or(object["error"]["message"].as_str()).or(object["item"].as_str());
    message.and_then(|message| message.lines().next()).map_or(line, String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(output: &str, code: i32) -> Error {
        let (repository, location) = ("/srv/timeout/b".into(), "/repository".into());
        let (context, mut log) =
            (Context { repository, location, secrets: vec!["hunter2".into()] }, ErrorLog::default());
        log.push(format!("{output}\n").as_bytes(), &context);
        log.error(&context, Some(code))
    }

    #[test]
    fn the_messages_of_old_and_new_versions_have_one_cause() {
        let asked = "\nIs there a repository at the following location?\n/repository";
        for (output, cause) in [
            ("sh: 1: exec: restic: not found", Cause::NotInstalled),
            ("Fatal: wrong password or no key found", Cause::WrongPassword),
            (
                r#"{"message_type":"exit_error","code":12,"message":"Fatal: wrong password or no key found"}"#,
                Cause::WrongPassword,
            ),
            (
                "Fatal: unable to open config file: stat /repository/config: no such file or directory",
                Cause::NoRepository,
            ),
            ("Fatal: unable to open config file: Stat: The specified key does not exist.", Cause::NoRepository),
            (
                "Fatal: unable to open config file: Stat: dial tcp 10.0.0.9:1: connect: connection refused",
                Cause::Unreachable,
            ),
            ("Fatal: unable to open config file: Stat: The Access Key Id you provided does not exist", Cause::Denied),
            ("subprocess sh: Host key verification failed.\nFatal: connection lost", Cause::UnknownHostKey),
            ("Fatal: unable to save snapshot: write /repository/data/1: no space left on device", Cause::Full),
            ("unable to create lock in backend: repository is already locked by PID 9", Cause::Locked),
            ("pack 29338f1f: does not exist\nFatal: repository contains errors", Cause::Damaged),
            ("Load(<data/1>) returned error: connection reset\nFatal: repository contains errors", Cause::Unreachable),
            ("Fatal: open /repository/data/1: no such file or directory", Cause::Other),
        ] {
            assert_eq!(error(&format!("{output}{asked}"), 1).cause, cause, "{output}");
        }
    }

    #[test]
    fn a_message_names_the_real_path_and_no_secret() {
        let message = error("Fatal: bad key hunter2 in /repository/keys\x1b[2J", 1).message;
        assert_eq!(message, "restic failed on /srv/timeout/b: bad key *** in /srv/timeout/b/keys [2J");
    }
}

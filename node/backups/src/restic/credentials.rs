//! Parses the secret of a backup target.
//!
//! The secret has lines of the form `NAME=VALUE`. A value is literal. One in quotes can span lines, and ends at the next
//! quote of the same kind. Only the names below are accepted, because others make restic run programs or read files.

use std::collections::BTreeMap;

use super::Target;
use super::error::{Cause, Error};

pub(super) const PASSWORD: &str = "RESTIC_PASSWORD";
const ACCESS_KEY: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
const SSH_KEY: &str = "SSH_PRIVATE_KEY";
const KNOWN_HOSTS: &str = "SSH_KNOWN_HOSTS";
const CA_CERTIFICATE: &str = "CA_CERTIFICATE";
/// The names that restic gets as variables.
const VARIABLES: [&str; 5] = [PASSWORD, ACCESS_KEY, SECRET_KEY, SESSION_TOKEN, "AWS_DEFAULT_REGION"];
/// The names that become files.
const FILES: [&str; 3] = [SSH_KEY, KNOWN_HOSTS, CA_CERTIFICATE];
/// The names that become options for S3, each with restic's name for it.
const S3_OPTIONS: [(&str, &str); 2] =
    [("S3_BUCKET_LOOKUP", "s3.bucket-lookup"), ("S3_LIST_OBJECTS_V1", "s3.list-objects-v1")];
/// The maximum size of a variable, in bytes.
const VARIABLE_BYTES_MAX: usize = 4 << 10;

/// The password of a repository, and the credentials for its target. It has no `Debug`, so that no log shows it.
#[derive(Clone, Default)]
pub struct Credentials(BTreeMap<&'static str, String>);

impl Credentials {
    /// Parses a secret.
    ///
    /// # Errors
    ///
    /// The message gives a line number, and quotes nothing.
    pub fn parse(secret: &[u8]) -> Result<Self, Error> {
        let text = str::from_utf8(secret).ok().filter(|text| !text.contains('\0'));
        let text = text.ok_or_else(|| invalid("is not text".into()))?.replace("\r\n", "\n");
        let (mut values, mut rest) = (BTreeMap::new(), text.trim_start_matches('\u{feff}').trim_start());
        while !rest.is_empty() {
            let number = text[..text.len() - rest.len()].matches('\n').count() + 1;
            if rest.starts_with('#') {
                rest = line(rest).1.trim_start();
                continue;
            }
            let (name, value, after) = entry(rest).map_err(|why| invalid(format!("has {why} in line {number}")))?;
            // The next line would fail as an unknown name, which does not tell the user what to do.
            let is_quoted = line(rest).0.split_once('=').is_some_and(|(_, text)| text.starts_with(['\'', '"']));
            if FILES.contains(&name) && !is_quoted && continues(after) {
                return Err(invalid(format!(
                    "has a value of several lines without quotes in line {number}; put single quotes around the value \
                     of {name}, directly after the ="
                )));
            }
            values.insert(name, value.to_string());
            rest = after.trim_start();
        }
        values.retain(|_, value| !value.is_empty());
        Ok(Self(values))
    }

    /// Replaces the repository's password.
    pub fn with_password(mut self, password: &str) -> Self {
        self.0.insert(PASSWORD, password.into());
        self
    }

    /// Checks that nothing is missing for a target. Without keys for S3, restic would ask the cloud for those of the
    /// machine.
    ///
    /// # Errors
    ///
    /// Names what is missing.
    pub fn check(&self, target: &Target) -> Result<(), Error> {
        let mut needed = vec![PASSWORD];
        needed.extend(target.is_s3().then_some([ACCESS_KEY, SECRET_KEY]).into_iter().flatten());
        needed.extend(target.ssh_login().map(|_| [SSH_KEY, KNOWN_HOSTS]).into_iter().flatten());
        needed.retain(|name| self.0.get(name).is_none_or(|value| value.trim().is_empty()));
        if needed.is_empty() { Ok(()) } else { Err(invalid(format!("lacks {}", needed.join(" and ")))) }
    }

    /// Like [`Credentials::check`], and also checks the form of the values that become files.
    ///
    /// # Errors
    ///
    /// Names the value, and says what it must be.
    pub fn check_files(&self, target: &Target) -> Result<(), Error> {
        self.check(target)?;
        for (name, label, is_used) in
            [(SSH_KEY, "PRIVATE KEY-----", target.ssh_login().is_some()), (CA_CERTIFICATE, "CERTIFICATE-----", true)]
        {
            let Some(value) = self.0.get(name) else { continue };
            let has =
                |edge: &str| value.lines().map(str::trim).any(|line| line.starts_with(edge) && line.ends_with(label));
            if is_used && !(has("-----BEGIN") && has("-----END")) {
                return Err(invalid(format!(
                    "has an incomplete {name}; give it all lines of the file from -----BEGIN to -----END, in single quotes"
                )));
            }
        }
        Ok(())
    }

    pub fn password(&self) -> Option<&str> {
        self.0.get(PASSWORD).map(String::as_str)
    }

    /// Whether both have the same values in all that matters to a target.
    pub fn is_same_for(&self, other: &Self, target: &Target) -> bool {
        let matters = |name: &&'static str| match *name {
            PASSWORD | CA_CERTIFICATE => true,
            SSH_KEY | KNOWN_HOSTS => target.ssh_login().is_some(),
            _ => target.is_s3(),
        };
        names().filter(matters).all(|name| self.0.get(name) == other.0.get(name))
    }

    pub(super) fn environment(&self) -> Vec<(String, String)> {
        VARIABLES.iter().filter_map(|name| Some((name.to_string(), self.0.get(name)?.clone()))).collect()
    }

    /// The arguments of `--option` for an S3 target.
    pub(super) fn s3_options(&self) -> Vec<String> {
        S3_OPTIONS.iter().filter_map(|(name, option)| Some(format!("{option}={}", self.0.get(name)?))).collect()
    }

    /// The private key and the known hosts.
    pub(super) fn ssh(&self) -> Option<(&str, &str)> {
        Some((self.0.get(SSH_KEY)?.trim(), self.0.get(KNOWN_HOSTS)?.trim()))
    }

    pub(super) fn ca_certificate(&self) -> Option<&str> {
        self.0.get(CA_CERTIFICATE).map(String::as_str)
    }

    /// The values that a message must not contain.
    pub(super) fn secrets(&self) -> Vec<String> {
        [PASSWORD, ACCESS_KEY, SECRET_KEY, SESSION_TOKEN].iter().filter_map(|name| self.0.get(name).cloned()).collect()
    }
}

fn names() -> impl Iterator<Item = &'static str> {
    VARIABLES.into_iter().chain(FILES).chain(S3_OPTIONS.map(|(name, _)| name))
}

/// Whether the next line that is no comment belongs to the value before it. A line of base64 may end with `=`, but it
/// has no underscore, unlike every name.
fn continues(rest: &str) -> bool {
    let next = rest.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    next.is_some_and(|line| !line.split_once('=').is_some_and(|(name, _)| name.contains('_')))
}

/// Parses the entry at the start of `text`. Returns its name, its value and the rest of the text.
fn entry(text: &str) -> Result<(&'static str, &str, &str), String> {
    let text = text.strip_prefix("export ").unwrap_or(text);
    let unknown = || format!("no NAME=VALUE with one of the names {}", names().collect::<Vec<_>>().join(", "));
    let named = names().find_map(|name| Some((name, text.strip_prefix(name)?.strip_prefix('=')?)));
    let (name, text) = named.ok_or_else(unknown)?;
    let (value, rest) = match text.chars().next() {
        Some(quote @ ('\'' | '"')) => {
            let closed = text[1..].split_once(quote).filter(|(_, after)| line(after).0.trim().is_empty());
            closed.ok_or("a quoted value that does not end with its line")?
        }
        _ => (line(text).0.trim(), line(text).1),
    };
    if S3_OPTIONS.iter().any(|(own, _)| *own == name) && !value.bytes().all(|byte| byte.is_ascii_lowercase()) {
        return Err("an option that is not one word in lower case".into());
    }
    if !FILES.contains(&name) && value.len() > VARIABLE_BYTES_MAX {
        return Err(format!("a value of more than {VARIABLE_BYTES_MAX} bytes"));
    }
    Ok((name, value, rest))
}

/// Splits off the first line.
fn line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

fn invalid(predicate: String) -> Error {
    Error { cause: Cause::InvalidSecret, message: format!("the backup's secret {predicate}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(secret: &str, target: &str) -> Option<String> {
        let checked = Credentials::parse(secret.as_bytes()).and_then(|all| all.check(&Target::parse(target).unwrap()));
        checked.err().map(|error| error.message)
    }

    #[test]
    fn an_option_for_s3_is_one_word() {
        let options = Credentials::parse(b"S3_BUCKET_LOOKUP=dns\nS3_LIST_OBJECTS_V1=true").unwrap().s3_options();
        assert_eq!(options, ["s3.bucket-lookup=dns", "s3.list-objects-v1=true"]);
        assert!(Credentials::parse(b"S3_BUCKET_LOOKUP=dns,sftp.command=x").is_err());
    }

    #[test]
    fn values_are_literal_and_quoted_ones_span_lines() {
        let text = "# note\r\nexport RESTIC_PASSWORD=a$b #c=\r\n\nSSH_PRIVATE_KEY='one\ntwo'\nSSH_KNOWN_HOSTS=\"n k\"";
        let credentials = Credentials::parse(text.as_bytes()).unwrap();
        assert_eq!(credentials.environment(), [(PASSWORD.to_string(), "a$b #c=".to_string())]);
        assert_eq!(credentials.ssh(), Some(("one\ntwo", "n k")));
    }

    #[test]
    fn other_names_are_refused_without_quoting_the_secret() {
        for secret in ["hunter2", "RESTIC_PASSWORD_COMMAND=hunter2", "LD_PRELOAD=hunter2", "RESTIC_PASSWORD='hunter2"] {
            let message = fault(&format!("\n{secret}\n"), "/b").unwrap();
            assert!(message.contains("line 2") && !message.contains("hunter2"), "{message}");
        }
    }

    #[test]
    fn a_value_of_several_lines_needs_quotes() {
        for value in
            ["-----BEGIN KEY-----\nhunter2=\n-----END KEY-----", "\nhunter2", "nas hunter2\n# nas\nnas hunter2=="]
        {
            for name in FILES {
                let message = fault(&format!("RESTIC_PASSWORD=p\n{name}={value}\n"), "/b").unwrap();
                assert!(message.contains("without quotes in line 2") && message.contains(name), "{message}");
                assert!(!message.contains("hunter2"), "{message}");
            }
        }
        assert_eq!(fault("SSH_KNOWN_HOSTS=nas key==\n\nexport RESTIC_PASSWORD=p", "/b"), None);
    }

    #[test]
    fn a_key_must_be_a_whole_file() {
        let target = Target::parse("sftp:u@nas:b").unwrap();
        let is_valid = |key: &str| {
            let secret = format!("RESTIC_PASSWORD=p\nSSH_KNOWN_HOSTS=n\nSSH_PRIVATE_KEY='{key}'");
            Credentials::parse(secret.as_bytes()).unwrap().check_files(&target).is_ok()
        };
        let key = "-----BEGIN OPENSSH PRIVATE KEY-----\nabc\n-----END OPENSSH PRIVATE KEY-----";
        assert!(is_valid(key));
        for wrong in [key.replace('\n', "\\n").as_str(), &key[..40], "~/.ssh/id_ed25519", "ssh-ed25519 AAAA"] {
            assert!(!is_valid(wrong), "{wrong}");
        }
    }

    #[test]
    fn only_the_values_for_a_target_matter_to_it() {
        let parse = |secret: &str| Credentials::parse(secret.as_bytes()).unwrap();
        let old = parse("RESTIC_PASSWORD=p\nAWS_ACCESS_KEY_ID=a");
        let is_same = |new: &str, target: &str| old.is_same_for(&parse(new), &Target::parse(target).unwrap());
        assert!(is_same("# new\nRESTIC_PASSWORD='p'\nAWS_ACCESS_KEY_ID=b", "/b"));
        assert!(!is_same("RESTIC_PASSWORD=p\nAWS_ACCESS_KEY_ID=b", "s3:example.com/b"));
        assert!(!is_same("RESTIC_PASSWORD=q\nAWS_ACCESS_KEY_ID=a", "/b"));
    }

    #[test]
    fn each_kind_of_target_needs_its_credentials() {
        assert_eq!(fault("RESTIC_PASSWORD=p", "/b"), None);
        for (secret, target, missing) in [
            ("RESTIC_PASSWORD=", "/b", "lacks RESTIC_PASSWORD"),
            ("RESTIC_PASSWORD=p", "s3:example.com/b", "lacks AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
            ("RESTIC_PASSWORD=p\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=' '", "s3:example.com/b", SECRET_KEY),
            ("RESTIC_PASSWORD=p\nSSH_PRIVATE_KEY=k", "sftp:u@nas:b", "lacks SSH_KNOWN_HOSTS"),
        ] {
            assert!(fault(secret, target).unwrap().ends_with(missing), "{secret}");
        }
    }
}

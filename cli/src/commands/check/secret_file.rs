//! Creates or completes `backup.env`, which has the password of an app's backups and the credentials of their target.
//!
//! # Invariants
//!
//! - A value in the file is never replaced.
//! - An app that has backups gets no new password, because that would not open them.

use std::env;
use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rialto_operations::findings::PatchOptions;
use rialto_protocol::api::listed;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::protection::BackupPolicy;

use super::project::{read_if_present, unwritable};
use crate::commands::deploy::file::LoadedApp;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};
use crate::{prompt, terminal};

const FILE: &str = PatchOptions::SECRET_FILE;
const PASSWORD: &str = "RESTIC_PASSWORD";
const PASSWORD_BYTES: usize = 24;
const S3_KEYS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
const SSH_KEY: &str = "SSH_PRIVATE_KEY";
const KNOWN_HOSTS: &str = "SSH_KNOWN_HOSTS";

/// The additions to the file, which nothing has written yet.
pub struct SecretFile {
    path: PathBuf,
    /// The present content.
    text: String,
    added: Vec<(&'static str, String)>,
    /// What the user must still do.
    warning: Option<String>,
}

impl SecretFile {
    /// Collects the values that the file lacks. Returns `None` if the app does not use the file.
    pub fn prepare(loaded: &LoadedApp, has_backups: bool, ssh_key: Option<&Path>) -> Result<Option<Self>, Failure> {
        let secret = PatchOptions::secret();
        let policy = policies(&loaded.spec).find(|policy| policy.secret.as_ref() == Some(&secret));
        let Some(target) = policy.map(|policy| policy.to.as_str()) else { return Ok(None) };
        let ssh_host = ssh_host(target);
        if ssh_key.is_some() && ssh_host.is_none() {
            return Err(Failure::usage("--backup-key needs an `sftp:` target"));
        }

        let path = loaded.dir.join(FILE);
        let text = read_if_present(&path)?.unwrap_or_default();
        let mut file = Self { path, text, added: Vec::new(), warning: None };
        if !file.has(PASSWORD) {
            if has_backups {
                file.warning = Some(format!(
                    "{} already has backups, so it gets no new password; copy the {FILE} that opens them here",
                    loaded.app
                ));
                return Ok(Some(file));
            }
            file.added.push((PASSWORD, new_password()?));
        }

        let mut needed = Vec::new();
        if let Some(host) = &ssh_host {
            needed.extend([SSH_KEY, KNOWN_HOSTS]);
            if let Some(key) = ssh_key {
                file.add_ssh_login(key, host)?;
            }
        } else if target.starts_with("s3:") {
            needed.extend(S3_KEYS);
            file.ask_for_s3_keys()?;
        }

        needed.retain(|name| !file.has(name));
        if !needed.is_empty() {
            file.warning = Some(format!("before the deploy, add {} to {FILE}", needed.join(" and ")));
        }
        Ok(Some(file))
    }

    fn has(&self, name: &str) -> bool {
        let lines = self.text.trim_start_matches('\u{feff}').lines();
        let mut entries = lines.filter_map(|line| line.trim().trim_start_matches("export ").split_once('='));
        let is_stored = entries.any(|(own, value)| own.trim() == name && !value.is_empty());
        is_stored || self.added.iter().any(|(own, _)| *own == name)
    }

    fn add_ssh_login(&mut self, key_file: &Path, host: &str) -> Result<(), Failure> {
        let shown = key_file.display();
        let key = read_if_present(key_file)?;
        let key = key.ok_or_else(|| Failure::new(Exit::NotFound, format!("{shown}: no such file")))?;
        if !key.contains("PRIVATE KEY-----") {
            return Err(Failure::new(Exit::Refused, format!("{shown} is not a private SSH key")));
        }

        if !self.has(SSH_KEY) {
            self.added.push((SSH_KEY, quoted(SSH_KEY, &key)?));
        } else if !self.text.contains(key.trim()) {
            let failure = Failure::new(Exit::Refused, format!("{FILE} already has another {SSH_KEY}"));
            return Err(failure.hint("remove that entry to replace it"));
        }
        if !self.has(KNOWN_HOSTS) {
            self.added.push((KNOWN_HOSTS, quoted(KNOWN_HOSTS, &known_host_keys(host)?)?));
        }
        Ok(())
    }

    /// The keys in the shell's variables are not used, because they usually open much more than one bucket.
    fn ask_for_s3_keys(&mut self) -> Result<(), Failure> {
        for name in S3_KEYS {
            if self.has(name) || !prompt::is_interactive() {
                continue;
            }
            let value = terminal::read_password(&format!("{name} for the backups: "))?;
            if !value.trim().is_empty() {
                self.added.push((name, quoted(name, &value)?));
            }
        }
        Ok(())
    }

    pub fn write(&self) -> Result<(), Failure> {
        if !self.added.is_empty() {
            self.append().map_err(|error| unwritable(&self.path, &error))?;
            report(format!("wrote {} to {FILE}", listed(self.added.iter().map(|(name, _)| name.to_string()))));
        }
        if self.added.iter().any(|(name, _)| *name == PASSWORD) {
            report(format!("note: copy {FILE} to a place outside the cluster; nobody can read the backups without it"));
        }
        if let Some(warning) = &self.warning {
            report(format!("warning: {warning}"));
        }
        Ok(())
    }

    fn append(&self) -> io::Result<()> {
        let mut lines = String::new();
        if !self.text.is_empty() && !self.text.ends_with('\n') {
            lines.push('\n');
        }
        lines.extend(self.added.iter().map(|(name, value)| format!("{name}={value}\n")));

        let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path)?;
        // An editor may have created the file for everybody to read.
        file.set_permissions(Permissions::from_mode(0o600))?;
        file.write_all(lines.as_bytes())?;
        file.sync_all()
    }
}

/// Whether a definition gives a volume backups with a password of the app's choice.
pub fn has_backups(spec: &AppSpec) -> bool {
    policies(spec).any(|policy| policy.secret.is_some())
}

fn policies(spec: &AppSpec) -> impl Iterator<Item = &BackupPolicy> {
    let volumes = spec.services.values().flat_map(|service| service.options().volumes());
    volumes.filter_map(|(_, options)| options.backup.as_ref())
}

fn new_password() -> io::Result<String> {
    let mut bytes = [0; PASSWORD_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

fn quoted(name: &str, value: &str) -> Result<String, Failure> {
    if value.contains('\'') {
        return Err(Failure::new(Exit::Refused, format!("the value of {name} cannot contain a single quote")));
    }
    Ok(format!("'{}'", value.trim()))
}

/// The server of an SFTP target, as `known_hosts` names it.
fn ssh_host(target: &str) -> Option<String> {
    let rest = target.strip_prefix("sftp:")?;
    let url = rest.strip_prefix("//");
    let login = match url {
        Some(url) => url.split('/').next()?,
        None => rest.split(':').next()?,
    };

    let address = login.rsplit('@').next()?;
    let (host, port) = address.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).unwrap_or((address, "22"));
    let host = host.trim_matches(['[', ']']);
    Some(if port == "22" { host.into() } else { format!("[{host}]:{port}") })
}

/// The keys of a server that the user has accepted. A scan would trust whoever answers.
fn known_host_keys(host: &str) -> Result<String, Failure> {
    let known_hosts = env::home_dir().unwrap_or_default().join(".ssh/known_hosts");
    let mut search = Command::new("ssh-keygen");
    search.args(["-F", host, "-f"]).arg(&known_hosts).stdin(Stdio::null());
    let found =
        search.output().map_err(|error| Failure::new(Exit::Failed, format!("cannot run ssh-keygen: {error}")))?;

    let text = String::from_utf8_lossy(&found.stdout);
    let keys: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    if keys.is_empty() {
        let message = one_line(&format!("{} has no key of {host}; nothing was written", known_hosts.display()));
        return Err(
            Failure::new(Exit::Refused, message).hint("log in to that server once with ssh, and accept its key")
        );
    }
    Ok(keys.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_named_as_in_known_hosts() {
        for (target, host) in [
            ("sftp:backup@nas:/srv/a:b", Some("nas")),
            ("sftp://backup@nas:22//srv", Some("nas")),
            ("sftp://backup@nas:2222//srv", Some("[nas]:2222")),
            ("sftp://backup@[2001:db8::1]//srv", Some("2001:db8::1")),
            ("s3:https://s3.test/a", None),
        ] {
            assert_eq!(ssh_host(target).as_deref(), host, "{target}");
        }
    }
}

//! Writes the override file that removes those risks of an app which can be removed without knowing its programs.
//!
//! # Invariants
//!
//! - The file repeats what an earlier one may have set, because users write it over that one.
//! - Names and values are quoted, and each comment is one line, so no text of an app becomes YAML.

mod loss;
mod services;

use std::collections::BTreeMap;

use rialto_protocol::api::findings::{AppVolume, Finding, app_volumes};
use rialto_protocol::api::listed;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::protection::BackupPolicy;
use rialto_protocol::model::route::Route;
use rialto_protocol::model::template::{self, Placeholder};
use rialto_protocol::model::volume::Named;
use serde_json::json;

use super::FindingRow;
pub use loss::{Loss, is_patched};

/// The secret with the password of the backups, and its file.
const SECRET: &str = "rialto-backup";
const SECRET_FILE: &str = "backup.env";
const GIB: u64 = 1 << 30;
/// A mirror gets this multiple of its use, and at least this size.
const HEADROOM: u64 = 4;
const SIZE_MIN: u64 = 2 * GIB;
/// A mirror has one inode for this many bytes.
const BYTES_PER_FILE: u64 = 16 << 10;

/// What a patch cannot read from the app.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PatchOptions {
    pub backup_to: Option<String>,
    /// The new routes, each with its service if the user has named one.
    pub routes: Vec<(Option<String>, Route)>,
    /// The bytes and the files of the measured volumes, by full name.
    pub usage: BTreeMap<String, (u64, u64)>,
    /// The ignore files of Git and of builds that do not hide [`PatchOptions::SECRET_FILE`] yet.
    pub ignore_files: Vec<String>,
    /// Whether the user need not create [`PatchOptions::SECRET_FILE`].
    #[doc(hidden)]
    pub has_secret_file: bool,
}

impl PatchOptions {
    /// The file with the password of the backups, in the app's directory.
    pub const SECRET_FILE: &'static str = SECRET_FILE;
    /// The name under which Rialto reads the patch beside an app's default files.
    #[doc(hidden)]
    pub const FILE: &'static str = "compose.rialto.yaml";

    /// The secret that holds [`PatchOptions::SECRET_FILE`].
    #[doc(hidden)]
    pub fn secret() -> Named {
        Named::Own(SECRET.into())
    }
}

#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Patch {
    pub yaml: String,
    /// What the user must still do: a reason, and perhaps a command. The file has them as comments.
    pub steps: Vec<(String, Option<String>)>,
}

/// The lines of a mapping's entries by their keys, without indentation.
type Entries = BTreeMap<String, Vec<String>>;

struct Writer<'a> {
    app: &'a str,
    spec: &'a AppSpec,
    options: &'a PatchOptions,
    /// The findings that the file does not remove.
    open: Vec<FindingRow>,
    steps: Vec<(String, Option<String>)>,
    needs_secret: bool,
    /// The volumes that have had no `sync: always` so far.
    newly_synced: Vec<String>,
}

/// The override file for an app with these findings.
pub fn patch(app: &str, spec: &AppSpec, findings: &[FindingRow], options: &PatchOptions) -> Patch {
    let mut writer = Writer {
        app,
        spec,
        options,
        open: findings.to_vec(),
        steps: Vec::new(),
        needs_secret: false,
        newly_synced: Vec::new(),
    };
    let volumes = writer.volumes();
    let services = writer.services(!volumes.is_empty());
    let mut secrets = Entries::new();
    if writer.needs_secret {
        secrets.insert(SECRET.into(), vec![format!("file: {SECRET_FILE}  # keep it out of Git and of images")]);
    }
    writer.add_cluster_steps();

    let mut yaml = comment(&format!("Rialto's settings for {app}. They override those of earlier files."));
    yaml += &comment(&format!("`rialto deploy` reads this file as {}, beside the Compose file.", PatchOptions::FILE));
    yaml += &comment("`rialto check --patch --write` updates it.");
    for (reason, command) in &writer.steps {
        yaml += &format!("#\n{}", comment(reason));
        yaml.extend(command.iter().map(|command| comment(&format!("  {command}"))));
    }
    if !writer.open.is_empty() {
        yaml += "#\n# This file leaves these findings to you:\n";
        yaml.extend(writer.open.iter().map(|one| comment(&format!("- {}: {}; {}", one.kind, one.text, one.cure))));
    }
    if services.is_empty() {
        yaml += "\nservices: {}\n";
    }
    for (name, entries) in [("services", services), ("volumes", volumes), ("secrets", secrets)] {
        yaml.extend((!entries.is_empty()).then(|| format!("\n{name}:\n")));
        for (key, lines) in entries {
            yaml += &format!("  {}:\n", json!(key));
            yaml.extend(lines.iter().map(|line| format!("    {line}\n")));
        }
    }
    Patch { yaml, steps: writer.steps }
}

impl Writer<'_> {
    /// Removes a finding, and returns whether the app had it.
    fn cure(&mut self, kind: &str, subject: &str) -> bool {
        self.open.extract_if(.., |one| one.kind == kind && one.subject == subject).count() > 0
    }

    fn volumes(&mut self) -> Entries {
        let all = app_volumes(self.app, self.spec);
        let mut entries = Entries::new();
        for (name, volume) in &all {
            let mut settings = self.mirror(name, volume);
            settings.extend(self.backup(name, volume));
            if settings.is_empty() {
                continue;
            }
            let mut key = volume.named.declared_name().to_string();
            let mut lines = Vec::new();
            // The app does not store the key of a volume with its own name. Any entry with that name applies.
            if let Named::Shared { name, external } = volume.named {
                key = format!("named-{}", entries.len() + 1);
                lines.push(format!("name: {}", quoted(name)));
                lines.extend(external.then(|| "external: true".into()));
            }
            lines.extend(extension(settings));
            entries.insert(key, lines);
        }
        if !self.newly_synced.is_empty() {
            let text = format!(
                "The file sets `sync: always` for {}, so that a failover keeps every confirmed write. Each write then \
                 waits for the disks of all copies, which makes many small writes much slower. If the program flushes \
                 its writes itself, accept `unflushed_writes` for the volume, and write this file again.",
                listed(std::mem::take(&mut self.newly_synced))
            );
            self.steps.push((text, None));
        }

        // The rules come first, so that the file is never there without them.
        if self.needs_secret && !self.options.ignore_files.is_empty() {
            let files = Vec::from_iter(self.options.ignore_files.iter().map(|file| shell_word(file))).join(" ");
            let command = format!("printf '\\n**/{SECRET_FILE}\\n' | tee -a {files} >/dev/null");
            self.steps.push((format!("Keep {SECRET_FILE} out of Git and of images:"), Some(command)));
        }
        let has_secret = all.values().any(|volume| volume.options.backup.as_ref().is_some_and(is_from_a_patch));
        if self.needs_secret && !has_secret {
            self.add_secret_steps();
        }
        entries
    }

    fn mirror(&mut self, name: &str, volume: &AppVolume<'_>) -> Vec<String> {
        let copies = volume.options.copies;
        if !self.cure(Finding::SINGLE_COPY, name) && copies < 2 {
            return Vec::new();
        }
        let mut lines = vec![format!("copies: {}  # a second machine has every write, and takes over", copies.max(2))];
        lines.extend(self.sync(name, volume));

        let measured = self.options.usage.get(name).filter(|_| copies == 0);
        let wanted = measured.map(|(bytes, files)| {
            let needed = (*bytes).max(files.saturating_mul(BYTES_PER_FILE));
            needed.saturating_mul(HEADROOM).max(SIZE_MIN).div_ceil(GIB).saturating_mul(GIB)
        });
        if let Some(size) = wanted.max(volume.size) {
            let size = if size.is_multiple_of(GIB) { format!("{}g", size / GIB) } else { size.to_string() };
            let used = measured.map(|(bytes, _)| format!("it holds {} MiB; ", bytes.div_ceil(1 << 20)));
            lines.push(format!("size: {size}  # {}this is its limit, which you can raise", used.unwrap_or_default()));
        }
        lines
    }

    /// The line with which a mirror keeps the writes that its programs do not flush.
    fn sync(&mut self, name: &str, volume: &AppVolume<'_>) -> Option<String> {
        if volume.options.accept.contains(Finding::UNFLUSHED_WRITES) {
            return None;
        }

        match volume.late_writer() {
            None => _ = self.cure(Finding::UNFLUSHED_WRITES, name),
            // A volume that is no mirror yet has no finding that would say this.
            Some((service, cure)) if volume.options.copies < 2 => {
                let text = format!("A failover can still lose the last writes of {service} to {name}: {cure}.");
                self.steps.push((text, None));
            }
            Some(_) => {}
        }

        if !volume.options.sync_always {
            if !volume.needs_sync() {
                return None;
            }
            self.newly_synced.push(name.into());
        }
        Some("sync: always  # a failover keeps every confirmed write, but small writes are much slower".into())
    }

    fn backup(&mut self, name: &str, volume: &AppVolume<'_>) -> Vec<String> {
        let given = self.options.backup_to.as_ref();
        let (to, keep) = match (&volume.options.backup, given) {
            (Some(policy), _) if is_from_a_patch(policy) => (given.unwrap_or(&policy.to), json!(policy.keep)),
            (None, Some(to))
                if !template::has(name, Placeholder::Machine) && self.cure(Finding::BACKUP_MISSING, name) =>
            {
                (to, json!({"daily": 7, "weekly": 4, "monthly": 6}))
            }
            _ => return Vec::new(),
        };
        self.needs_secret = true;
        let rules: Vec<String> =
            keep.as_object().into_iter().flatten().map(|(age, count)| format!("{age}: {count}")).collect();
        let mut lines = vec!["backup:".into(), format!("  to: {}", quoted(to)), format!("  secret: {SECRET}")];
        // The dashboard's form sets a schedule with the patch's secret.
        let schedule = volume.options.backup.as_ref().map_or("", |policy| policy.schedule.as_str());
        lines.extend((!schedule.is_empty()).then(|| format!("  schedule: {}", quoted(schedule))));
        lines.extend((!rules.is_empty()).then(|| format!("  keep: {{{}}}", rules.join(", "))));
        lines
    }

    fn add_secret_steps(&mut self) {
        let to = self.options.backup_to.as_deref().unwrap_or_default();
        if !self.options.has_secret_file {
            let reason = "Before the deploy, create the password of the backups. Keep a copy outside the cluster:";
            let command = format!(
                "(set -C; umask 077; echo \"RESTIC_PASSWORD=$(head -c 24 /dev/urandom | base64)\" >{SECRET_FILE})"
            );
            self.steps.push((reason.into(), Some(command)));
        }

        let access = match to.split(':').next() {
            Some("s3" | "sftp") if self.options.has_secret_file => return,
            Some("s3") => format!("Add AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to {SECRET_FILE}."),
            Some("sftp") => format!("Add SSH_PRIVATE_KEY and SSH_KNOWN_HOSTS to {SECRET_FILE}."),
            _ => format!(
                "Every machine must mount the same file system at {to}, and allow bind={}/*.",
                to.trim_end_matches('/')
            ),
        };
        self.steps.push((access, None));
    }

    fn add_cluster_steps(&mut self) {
        if self.cure(Finding::NO_NOTIFICATION, "notifications") {
            self.steps.push(("Name someone to notify:".into(), Some("rialto notify create ops --webhook URL".into())));
        }
        if let Some(to) = self.options.backup_to.as_ref()
            && self.cure(Finding::BACKUP_MISSING, "cluster")
        {
            let credentials = if to.starts_with('/') { String::new() } else { format!(" --credentials {SECRET_FILE}") };
            let command = format!("rialto backups enable {}{credentials}", shell_word(to));
            self.steps.push(("After the deploy, back up the cluster with its apps and secrets:".into(), Some(command)));
        }
    }
}

fn is_from_a_patch(policy: &BackupPolicy) -> bool {
    policy.secret == Some(PatchOptions::secret())
}

fn extension(settings: Vec<String>) -> impl Iterator<Item = String> {
    ["x-rialto:".to_string()].into_iter().chain(settings.into_iter().map(|line| format!("  {line}")))
}

/// A YAML string that Compose does not interpolate.
fn quoted(text: &str) -> String {
    json!(text.replace('$', "$$")).to_string()
}

fn shell_word(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn comment(text: &str) -> String {
    format!("# {}\n", text.replace(|c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}'), " "))
}

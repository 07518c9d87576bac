//! Runs the stock `restic` program, version 0.14 or later, on one repository.
//!
//! A [`Runner`] decides where the program runs: in a task for the backups of volumes, and as a child process
//! ([`OnHost`]) for those of the cluster. [`Target`] has the valid targets and the layout of their repositories.
//!
//! | Module | Purpose |
//! |---|---|
//! | `credentials` | Parses the secret |
//! | `process` | The interface to a running program, and the limits on waiting for it |
//! | `host` | Runs programs as child processes |
//! | `installation` | Checks that tasks find a usable restic |
//! | `output` | Parses restic's progress and listings |
//! | `error` | Turns restic's error output into a cause and a remedy |
//! | `upload` | Stores a stream, but only if it is complete |
//! | `archive` | Turns a backup of files into the archive of a volume |
//! | `contents` | Counts the entries of a backup, which its archive must have |
//! | `upkeep` | Checks a repository, and deletes backups |
//!
//! # Invariants
//!
//! - restic runs as a task of the volume's namespace, and gets only the listed variables of its secret. Only a recovery
//!   runs it as a child of the daemon, to read.

mod archive;
mod contents;
mod credentials;
mod error;
mod host;
mod installation;
mod output;
mod process;
#[cfg(test)]
mod tests;
mod upkeep;
mod upload;

use std::sync::Arc;

pub use archive::VolumeArchive;
pub use contents::Contents;
use contents::Tally;
pub use credentials::Credentials;
pub use error::{Cause, Error};
pub use host::OnHost;
pub use installation::check_installation;
use output::Report;
pub use output::{Backup, Inventory, Progress, Saved};
pub use process::{BoxFuture, Event, Process, Runner};
use process::{Patience, Running};
use rialto_data::base::time::rfc3339;
pub use rialto_data::model::backup_target::Target;
pub use upload::Upload;

/// The host name in every backup. Retention spares the snapshots that others add to a repository.
const HOST: &str = "rialto";
/// The maximum size of a listing, in bytes of JSON.
const LISTING_BYTES_MAX: usize = 32 << 20;
/// The options of ssh. It reads no configuration, uses only the given key, and trusts only the given host key.
const SSH: &str = "ssh -F none -o BatchMode=yes -o IdentitiesOnly=yes -o IdentityAgent=none -o ConnectTimeout=15 \
                   -o ServerAliveInterval=15 -o StrictHostKeyChecking=yes -o GlobalKnownHostsFile=none \
                   -o UpdateHostKeys=no -o LogLevel=ERROR";

/// One repository, with the means to run restic on it. Dropping a future of this type kills its process.
pub struct Restic {
    runner: Arc<dyn Runner>,
    context: Arc<error::Context>,
    /// The program and its global flags.
    program: Vec<String>,
    environment: Vec<(String, String)>,
}

impl Restic {
    /// Gives the runner the files that restic needs. It does not contact the target.
    ///
    /// # Errors
    ///
    /// Fails if the credentials lack what the target needs.
    pub async fn new(runner: Arc<dyn Runner>, repository: &Target, credentials: &Credentials) -> Result<Self, Error> {
        credentials.check(repository)?;
        let location = runner.location(repository);
        // Every run reads all files, so a cache would save little.
        let mut program = words(&["restic", "--no-cache", "--repo", &location]);
        if let Some((login, (key, known_hosts))) = repository.ssh_login().zip(credentials.ssh()) {
            let key = runner.write_file("key", format!("{key}\n").into_bytes()).await?;
            let known_hosts = runner.write_file("known_hosts", format!("{known_hosts}\n").into_bytes()).await?;
            let (user, host, port) = (login.user, login.host, login.port);
            let options = format!("-o UserKnownHostsFile={known_hosts} -i {key} -p {port} -l {user}");
            // restic drops the error output of an ssh that it sees end at once.
            let command = format!("sftp.command=sh -c '{SSH} {options} -s {host} sftp || sleep 1'");
            program.extend(["--option".into(), command]);
        }
        if repository.is_s3() {
            // These retries are silent, and restic adds its own.
            program.extend(words(&["--option", "s3.retries=3"]));
            program.extend(credentials.s3_options().into_iter().flat_map(|option| ["--option".into(), option]));
        }
        if let Some(certificate) = credentials.ca_certificate() {
            program.extend(["--cacert".into(), runner.write_file("ca.pem", certificate.into()).await?]);
        }
        let mut environment = credentials.environment();
        // Retention counts days in the local time zone. Without a terminal, restic reports progress only on request.
        environment.extend([("TZ".into(), "UTC".into()), ("RESTIC_PROGRESS_FPS".into(), "1".into())]);
        let context = error::Context { repository: repository.to_string(), location, secrets: credentials.secrets() };
        Ok(Self { runner, context: Arc::new(context), program, environment })
    }

    /// Removes stale locks. Every run that writes starts with this.
    ///
    /// # Errors
    ///
    /// Fails with [`Cause::NoRepository`] if there is none, and otherwise like [`Restic::prepare`].
    pub async fn open(&self) -> Result<(), Error> {
        self.run(&["unlock"], Patience::Short).await
    }

    /// Like [`Restic::open`], but creates the repository if it is absent.
    ///
    /// # Errors
    ///
    /// Fails within about a minute if the target is unreachable or refuses the credentials.
    pub async fn prepare(&self) -> Result<(), Error> {
        match self.open().await {
            Err(error) if error.cause == Cause::NoRepository => self.run(&["init"], Patience::Short).await,
            result => result,
        }
    }

    /// Backs up a directory, given by its absolute path, and labels the backup with `tag`. Commas separate several tags.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or the target cannot be written. The repository then has no new backup.
    pub async fn back_up(
        &self,
        directory: &str,
        tag: &str,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<Saved, Error> {
        self.back_up_as_of(directory, tag, None, progress).await
    }

    /// Like [`Self::back_up`]. The backup gets the time `taken_at`, in ms since the Unix epoch, instead of that of its start.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::back_up`].
    pub async fn back_up_as_of(
        &self,
        directory: &str,
        tag: &str,
        taken_at: Option<u64>,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<Saved, Error> {
        // restic reads it as a local time, and its zone is UTC.
        let time = taken_at.map(|at| rfc3339(at).replace('T', " ").replace('Z', ""));
        // A snapshot can hold a file's new time with its old content, so an unchanged time proves nothing.
        let mut arguments = vec!["backup", "--json", "--force", "--host", HOST, "--tag", tag, directory];
        if let Some(time) = &time {
            arguments.extend(["--time", time.as_str()]);
        }
        let (mut running, mut report) = (self.start(&arguments, Patience::Long).await?, Report::default());
        let result = loop {
            match running.output().await {
                Ok(Some(bytes)) if report.push(&bytes) => {
                    running.note_progress();
                    progress(report.progress);
                }
                Ok(Some(_)) => {}
                other => break other,
            }
        };
        self.conclude(report, result.map(drop)).await
    }

    /// Starts a backup that consists of one file, `/NAME`, with the bytes that the caller writes.
    ///
    /// # Errors
    ///
    /// Fails if restic cannot start.
    pub async fn upload(&self, name: &str, tag: &str) -> Result<Upload<'_>, Error> {
        Upload::start(self, &["backup", "--json", "--host", HOST, "--tag", tag, "--stdin", "--stdin-filename", name])
            .await
    }

    /// Lists the backups, oldest first. It writes nothing, so it also works on a full or read-only target.
    ///
    /// # Errors
    ///
    /// Fails with [`Cause::NoRepository`] if there is none.
    pub async fn list(&self) -> Result<Vec<Backup>, Error> {
        Ok(self.open_inventory().await?.backups)
    }

    /// Runs [`Restic::probe`] and [`Restic::inventory`] at once. The first gives up sooner, and explains a failure.
    ///
    /// # Errors
    ///
    /// Fails like both.
    pub async fn open_inventory(&self) -> Result<Inventory, Error> {
        let ((), inventory) = tokio::try_join!(self.probe(), async { Ok(self.inventory().await) })?;
        inventory
    }

    /// Checks that the repository opens, and writes nothing.
    ///
    /// # Errors
    ///
    /// Fails like [`Restic::open`].
    pub async fn probe(&self) -> Result<(), Error> {
        self.run(&["cat", "config", "--no-lock"], Patience::Short).await
    }

    /// Like [`Restic::list`], for a repository that has just opened. It also tells whether restic skipped a backup.
    ///
    /// # Errors
    ///
    /// Fails if the target stops answering.
    pub async fn inventory(&self) -> Result<Inventory, Error> {
        let mut running = self.start(&["snapshots", "--json", "--no-lock", "--host", HOST], Patience::Long).await?;
        let mut json = Vec::new();
        while let Some(bytes) = running.output().await? {
            json.extend(bytes);
            if json.len() > LISTING_BYTES_MAX {
                return Err(Error::other(format!("{} has too many backups to list", self.context.repository)));
            }
        }
        let skipped = running.log.find("load snapshot");
        let gap = skipped.map(|line| format!("a backup in {} is unreadable ({line})", self.context.repository));
        Ok(Inventory { backups: output::backups(&json)?, gap })
    }

    /// Counts the entries that restic lists for a backup. It writes nothing to the target.
    ///
    /// # Errors
    ///
    /// Fails if a directory of the backup is damaged.
    pub async fn contents(&self, backup: &Backup) -> Result<Contents, Error> {
        self.count(backup, &[]).await
    }

    /// Writes a backup of files to [`VolumeArchive::DIRECTORY`], and returns what that must then hold. restic keeps the
    /// backup's directories in `cache`, because it would otherwise fetch each one several times.
    ///
    /// # Errors
    ///
    /// Fails if the backup is damaged, or if a file cannot be written.
    pub async fn restore(&self, backup: &Backup, cache: &str) -> Result<Contents, Error> {
        let cached = ["--no-cache=false", "--cache-dir", cache];
        let restore = ["restore", "--no-lock", "--target", "/", "--include", VolumeArchive::DIRECTORY, &backup.id];
        let restoring = async {
            // Newer versions print their status even while they hang, so output does not count as progress.
            let mut running = self.start(&[&restore[..], &cached].concat(), Patience::Silent).await?;
            while running.output().await?.is_some() {}
            Ok(())
        };
        Ok(tokio::try_join!(restoring, self.count(backup, &cached))?.1)
    }

    async fn count(&self, backup: &Backup, flags: &[&str]) -> Result<Contents, Error> {
        let arguments = [&["ls", "--json", "--no-lock", &backup.id][..], flags].concat();
        let mut running = self.start(&arguments, Patience::Long).await?;
        let mut tally = Tally::default();
        while let Some(bytes) = running.output().await? {
            running.note_progress();
            tally.push(&bytes)?;
        }
        Ok(tally.contents)
    }

    /// Reads a file of a backup, or with the path `/` all of it as a tar archive. It writes nothing to the target.
    ///
    /// # Errors
    ///
    /// Fails if restic cannot start.
    pub async fn download(&self, backup: &Backup, path: &str) -> Result<Download, Error> {
        self.start(&["dump", "--no-lock", &backup.id, path], Patience::Long).await.map(Download)
    }

    /// The result of a backup. restic saves one even if it could not read every file, and such a backup is deleted.
    async fn conclude(&self, report: Report, result: Result<(), Error>) -> Result<Saved, Error> {
        match (report.saved, result) {
            (Some(saved), Ok(())) => Ok(saved),
            (None, Ok(())) => Err(Error::other("restic reported no backup; install version 0.14 or later")),
            (Some(saved), Err(mut error)) => {
                if self.run(&["forget", &saved.id], Patience::Short).await.is_err() {
                    error.message += &format!("; do not use the incomplete backup {}", saved.id);
                }
                Err(error)
            }
            (None, Err(error)) => Err(error),
        }
    }

    async fn run(&self, arguments: &[&str], patience: Patience) -> Result<(), Error> {
        let mut running = self.start(arguments, patience).await?;
        while running.output().await?.is_some() {
            running.note_progress();
        }
        Ok(())
    }

    async fn start(&self, arguments: &[&str], patience: Patience) -> Result<Running, Error> {
        let (running, _no_input) = self.start_in(&["sh", "-c", r#"exec "$@""#, "sh"], arguments, patience).await?;
        Ok(running)
    }

    /// Starts restic as the arguments of a shell script. The shell reports a missing restic with the code 127.
    async fn start_in(
        &self,
        shell: &[&str],
        arguments: &[&str],
        patience: Patience,
    ) -> Result<(Running, tokio::sync::mpsc::Sender<Vec<u8>>), Error> {
        let command = [words(shell), self.program.clone(), words(arguments)].concat();
        let Process { input, events } = self.runner.spawn(command, self.environment.clone()).await?;
        Ok((Running::new(events, patience, self.context.clone()), input))
    }
}

/// The content of a backup, as it arrives.
pub struct Download(Running);

impl Download {
    /// Returns the next bytes, or `None` once all have arrived intact.
    ///
    /// # Errors
    ///
    /// Fails if the repository is damaged or the connection breaks. The bytes so far are then incomplete.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        self.0.note_progress();
        self.0.output().await
    }
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(ToString::to_string).collect()
}

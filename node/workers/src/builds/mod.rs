//! The task of one build, in which `build.sh` runs buildah.
//!
//! # Invariants
//!
//! - A build's task gets its base images as archives, so it never holds a registry login.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use rialto_builds::BuildRequest;
use rialto_protocol::api::session::Exec;
use rialto_protocol::api::{ErrorCode, TaskRow, has_ended};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::system_task::SystemKind;
use tokio::time::{sleep, timeout};

use crate::Scoped;
use crate::http::error::Problem;
use crate::program::{self, Chunks, bytes, collect};
use crate::system_task::SystemTask;

const SCRIPT: &str = include_str!("build.sh");
/// A build ends when its machine's disk has less free space, in KiB.
const FREE_KIB_MIN: u64 = 1 << 20;
/// The cache is measured whenever the free space has fallen by one of this many parts of the build's limit.
const MEASUREMENTS: u64 = 16;
/// How long a report on the disk may take. Deleting or measuring a large cache is slow.
const REPORT_TIMEOUT: Duration = Duration::from_secs(300);
const REPORT_BYTES_MAX: usize = 1 << 20;
/// The time in which a machine reports that a task has ended.
const END_TIME: Duration = Duration::from_secs(1);

fn command(arguments: &[&str]) -> Vec<String> {
    ["sh", "-c", SCRIPT, "build"].iter().chain(arguments).map(ToString::to_string).collect()
}

/// The main process of a build's task. It keeps a cache of up to half the build's disk limit.
pub fn main_command(request: &BuildRequest) -> Vec<String> {
    command(&["main", &(request.settings.disk_bytes / 2 / 1024).to_string()])
}

/// The name of a base image in the builder's store.
pub fn base_name(tag: &str) -> String {
    format!("localhost/base:{tag}")
}

/// A running task. It ends when this and its streams are dropped, and its app stays as a finished run.
pub struct Builder {
    task: Arc<SystemTask>,
    pub machine: String,
}

/// Why a task does not run.
#[non_exhaustive]
pub struct NoBuilder {
    /// The machine that has taken the task, if any.
    pub machine: Option<String>,
    pub reason: String,
}

impl Builder {
    /// Starts the task. A machine must take it within `wait`, and may then need longer for the builder's image.
    pub async fn start(scoped: &Scoped, spec: AppSpec, wait: Duration) -> Result<Result<Self, NoBuilder>, Problem> {
        let mut task = SystemTask::new(scoped, SystemKind::Build).await?;
        let mut started = task.start(spec, None, wait).await?;
        loop {
            let app = task.app.clone();
            let claim =
                scoped.read(move |view| view.claims(&app).into_iter().min_by_key(|one| has_ended(&one.row))).await?;
            let is_reachable = claim.as_ref().is_some_and(|claim| claim.reachable);
            let machine = claim.map(|claim| claim.owner_name);
            match started {
                Err(why) if is_reachable && !why.has_ended => started = task.started(None, wait).await?,
                Err(why) => return Ok(Err(NoBuilder { machine, reason: why.reason })),
                Ok(_) => {
                    if let Err(problem) = task.keep_alive(std::future::pending()).await {
                        return Ok(Err(NoBuilder { machine, reason: problem.into_body().message }));
                    }
                    task.is_kept = true;
                    return Ok(Ok(Self { task: Arc::new(task), machine: machine.unwrap_or_default() }));
                }
            }
        }
    }

    pub fn app(&self) -> &str {
        &self.task.app
    }

    fn step(&self, arguments: &[&str], input: Chunks) -> Chunks {
        program::run(self.task.clone(), Exec { command: command(arguments), ..Exec::default() }, input)
    }

    async fn feed(&self, arguments: &[&str], input: Chunks) -> Result<(), Problem> {
        collect(self.step(arguments, input), REPORT_BYTES_MAX).await.map(drop)
    }

    /// Waits until no other build uses the cache. Also returns the tags of the base images in it.
    pub async fn hold(&self, request: &BuildRequest) -> Result<(Cache, BTreeSet<String>), Problem> {
        let kib_max = request.settings.disk_bytes / 1024;
        let reports = self.step(&["hold", &(kib_max / MEASUREMENTS).to_string()], stream::pending().boxed());
        let mut cache = Cache { reports, unread: Vec::new(), kib_max, version: String::new() };
        loop {
            let report = cache.report().await?;
            if let Some(version) = report.strip_prefix("version ") {
                cache.version = version.chars().filter(char::is_ascii_graphic).collect();
            }
            if let Some(tags) = report.strip_prefix("ready ") {
                return Ok((cache, tags.split(' ').map(|path| path.trim_start_matches("./").into()).collect()));
            }
        }
    }

    pub async fn add_base(&self, tag: &str, archive: Chunks) -> Result<(), Problem> {
        self.feed(&["base", tag], archive).await
    }

    pub async fn add_context(&self, archive: Chunks) -> Result<(), Problem> {
        self.feed(&["context"], archive).await
    }

    /// The digests of those paths of the main context that are files.
    pub async fn digests(&self, paths: BTreeSet<&str>) -> Result<BTreeMap<String, String>, Problem> {
        if paths.is_empty() {
            return Ok(BTreeMap::new());
        }
        let arguments = Vec::from_iter(["digests"].into_iter().chain(paths));
        let output = collect(self.step(&arguments, bytes([])), REPORT_BYTES_MAX).await?;
        let output = String::from_utf8_lossy(&output);
        let pairs = output.lines().filter_map(|line| line.split_once(' ')).filter(|(digest, _)| !digest.is_empty());
        Ok(pairs.map(|(digest, path)| (path.into(), digest.into())).collect())
    }

    /// Starts the builder, and returns its output.
    pub async fn build(&self, request: &BuildRequest, dockerfile: &str) -> Result<Chunks, Problem> {
        self.feed(&["file", "Dockerfile"], bytes(dockerfile)).await?;
        let mut arguments = vec!["build".to_string()];
        arguments.extend(request.builder_options().cloned());
        for (number, (id, value)) in request.secrets.iter().enumerate() {
            self.feed(&["file", &format!("secret-{number}")], bytes(value.clone())).await?;
            arguments.push(format!("--secret=id={id},src=/run/build/secret-{number}"));
        }
        for (number, name) in (1..).zip(&request.contexts) {
            arguments.push(format!("--build-context={name}=/cache/work/{number}"));
        }
        Ok(self.step(&Vec::from_iter(arguments.iter().map(String::as_str)), bytes([])))
    }

    /// The built image as an archive.
    pub fn export(&self) -> Chunks {
        self.step(&["export"], bytes([]))
    }

    /// Adds a line to the task's log, if the task still runs.
    pub async fn note(&self, text: &str) {
        let _ = timeout(END_TIME, self.feed(&["note", text], bytes([]))).await;
    }

    /// The state of the task after a failure. `None` if a user has removed it.
    pub async fn state(&self) -> Result<Option<TaskRow>, Problem> {
        sleep(END_TIME).await;
        let app = self.task.app.clone();
        self.task.scoped.read(move |view| view.app_spec(&app).and(view.claims(&app).pop()).map(|claim| claim.row)).await
    }
}

/// The exclusive use of a cache.
pub struct Cache {
    reports: Chunks,
    unread: Vec<u8>,
    kib_max: u64,
    version: String,
}

impl Cache {
    /// The version of the buildah that uses it, such as `1.28.2`.
    pub fn builder_version(&self) -> &str {
        &self.version
    }

    /// Without reports the task is useless, so every error has the code `unreachable`.
    async fn report(&mut self) -> Result<String, Problem> {
        let lost = |text: &str| Problem::new(ErrorCode::Unreachable, text);
        while self.unread.len() < REPORT_BYTES_MAX {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                return Ok(String::from_utf8_lossy(self.unread.drain(..=end).as_slice()).trim().into());
            }
            match timeout(REPORT_TIMEOUT, self.reports.try_next()).await {
                Ok(Ok(Some(chunk))) => self.unread.extend(chunk),
                Ok(Err(problem)) => return Err(lost(&problem.body().message)),
                Ok(Ok(None)) | Err(_) => break,
            }
        }
        Err(lost("its task has stopped responding"))
    }

    /// Completes when the build must end.
    pub async fn watch(mut self) -> Problem {
        loop {
            let report = match self.report().await {
                Ok(report) => report,
                Err(problem) => return problem,
            };
            match report.split_once(' ').map(|(name, kib)| (name, kib.parse::<u64>())) {
                Some(("used", Ok(kib))) if kib > self.kib_max => {
                    let message = format!("it has used more than {} MiB of disk space", self.kib_max / 1024);
                    return Problem::invalid(message).hint("raise build.x-rialto.disk");
                }
                Some(("free", Ok(kib))) if kib < FREE_KIB_MIN => {
                    return Problem::new(ErrorCode::Conflict, "the disk of its machine has less than 1 GiB free");
                }
                _ => {}
            }
        }
    }
}

//! Keeps the standing forecast's answer current, while this peer is its worker.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rialto_node_base::background::spawn_blocking;
use rialto_node_runner::{Failure, Name, OrClosed, succeeded, supervise};
use rialto_operations::forecast::{self, Answer, Budget, Facts, Findings, Job, NAME, SETTLE_MS, Settling};
use rialto_protocol::effect::Note;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::rights::{Operation, RightsRequest};
use rialto_protocol::view::snapshot::Snapshot;
use tokio::time::{sleep, timeout};

use super::images::Images;
use super::{Checked, STANDING, command};
use crate::Context;

/// The interval at which the worker compares the voters, the rights and the disks, whose changes wake nobody.
const FACTS_INTERVAL: Duration = Duration::from_secs(30);
/// The CPU time that is charged for a child that ended without a result, in ms. It delays the next one by minutes.
const FAILURE_CPU_MS: u64 = 15_000;

pub fn start(context: &Arc<Context>) {
    let began = Instant::now();
    let worker = Worker {
        context: context.clone(),
        began,
        budget: Budget::default(),
        accounted: began,
        images: Images::default(),
    };
    supervise(Name::Forecast, &context.closing, worker, |worker| Box::pin(worker.take_turns()));
}

/// The budget outlives a panic, so that restarts cannot exceed it.
struct Worker {
    context: Arc<Context>,
    began: Instant,
    budget: Budget,
    /// The time up to which `budget` is current.
    accounted: Instant,
    images: Images,
}

/// The inputs of one check.
struct Inputs {
    as_of: u64,
    digest: u64,
    /// `None` if there is nothing to simulate.
    snapshot: Option<Snapshot>,
    job: Job,
}

/// Waits until this peer has become the worker, or has ceased to be it.
async fn turn(context: &Context, begins: bool) -> Result<(), Failure> {
    loop {
        let changed = context.handle.cluster_change();
        let is_worker =
            context.watch(|view| (forecast::is_on(&view) && view.is_worker_for(NAME), view.awaits_first_contact()));
        let seen = is_worker.await?;
        succeeded();
        match seen {
            (is_worker, _) if is_worker == begins => return Ok(()),
            (_, true) => sleep(Duration::from_secs(1)).await,
            (_, false) => changed.await.or_closed()?,
        }
    }
}

impl Worker {
    async fn take_turns(&mut self) -> Result<(), Failure> {
        let context = self.context.clone();
        loop {
            turn(&context, true).await?;
            // The end of the turn kills a child that is running.
            tokio::select! {
                ended = turn(&context, false) => ended?,
                stopped = self.keep_current() => stopped?,
            }
        }
    }

    async fn keep_current(&mut self) -> Result<(), Failure> {
        let (mut changes, mut settling) = (self.context.handle.changes(), Settling::default());
        loop {
            self.account(0);
            sleep(Duration::from_millis(SETTLE_MS.max(self.budget.rest_ms()))).await;
            changes.mark_unchanged();
            let (digest, last) = self.context.read(|view| (view.placement_digest(), forecast::latest(&view))).await?;
            let last = last.filter(|last| last.digest == digest);
            if last.is_none() && !settling.is_due(self.began.elapsed().as_millis() as u64, digest) {
                continue;
            }
            settling = Settling::default();
            let mut facts = facts(&self.context).await?;
            if let Ok(facts) = &mut facts {
                facts.image_volumes = self.images.declared_volumes(&self.context).await?;
            }
            // A failure to read the facts is published once, and leaves an answer for the same cluster in place.
            let is_current = |last: Answer| facts.as_ref().ok().is_none_or(|facts| last.facts == Some(facts.digest()));
            if last.is_some_and(is_current) {
                let _ = timeout(FACTS_INTERVAL, changes.changed()).await;
            } else {
                self.check(facts).await?;
            }
            succeeded();
        }
    }

    fn account(&mut self, cpu_ms: u64) {
        let passed = std::mem::replace(&mut self.accounted, Instant::now()).elapsed();
        self.budget.account(passed.as_millis() as u64, cpu_ms);
    }

    /// Runs one check, and publishes its answer.
    async fn check(&mut self, facts: Result<Facts, String>) -> Result<(), Failure> {
        let (known, mut facts_digest) = (facts.clone().unwrap_or_default(), facts.as_ref().ok().map(Facts::digest));
        let inputs = self.context.handle.read(move |brain, now| {
            let view = brain.view(now);
            let job = Job::new(&view, known);
            let snapshot = job.needs_simulation().then(|| view.snapshot());
            Inputs { as_of: now.wall, digest: view.placement_digest(), snapshot, job }
        });
        let Inputs { as_of, digest, snapshot, job } = inputs.await.or_closed()?;
        let found = match (facts, snapshot) {
            (Err(error), _) => Err(error),
            (Ok(_), None) => Ok(job.first_findings()),
            (Ok(_), Some(snapshot)) => self.simulate(&job, snapshot).await.unwrap_or_else(|error| {
                facts_digest = None;
                Err(error.to_string())
            }),
        };
        if let Err(error) = &found {
            tracing::info!(%error, "the standing forecast has no answer");
        }
        let published = self.context.handle.read(move |brain, now| {
            let view = brain.view(now);
            let answer = Answer::new(&view, as_of, digest, facts_digest, found);
            (answer.news(&view), answer, now.wall)
        });
        let (news, answer, at) = published.await.or_closed()?;
        let report = SettingChange::report(CLUSTER, NAME, Some(&answer));
        if let Err(error) = self.context.handle.submit(ClientRequest::Setting(report)).await {
            tracing::warn!(%error, "cannot publish the standing forecast");
        } else if let Some(text) = news {
            self.context.events.record(Note { what: "forecast", subject: "cluster".into(), text }, at);
        }
        Ok(())
    }

    /// Runs the child, which keeps to the budget by itself.
    async fn simulate(&mut self, job: &Job, snapshot: Snapshot) -> io::Result<Result<Findings, String>> {
        self.account(0);
        let mut line = serde_json::to_vec(&(job, self.budget))?;
        line.push(b'\n');
        match run_child(line, snapshot).await {
            Ok((found, budget)) => {
                (self.budget, self.accounted) = (budget, Instant::now());
                Ok(found)
            }
            Err(error) => {
                self.account(0);
                self.account(FAILURE_CPU_MS);
                Err(error)
            }
        }
    }
}

async fn run_child(line: Vec<u8>, snapshot: Snapshot) -> io::Result<Checked> {
    let mut child = command().arg(STANDING).spawn()?;
    if let Some(input) = child.stdin.take() {
        let mut input = BufWriter::new(File::from(input.into_owned_fd()?));
        // The snapshot shares its records with the brain, and is encoded straight into the pipe. If the child ends
        // early, its exit status gives the cause.
        spawn_blocking(move || {
            let _ = input.write_all(&line);
            let _ = cbor4ii::serde::to_writer(&mut input, &snapshot);
        });
    }
    let output = child.wait_with_output().await?;
    let failed = |_| io::Error::other(format!("its process ended ({}), perhaps at a limit", output.status));
    serde_json::from_slice(&output.stdout).map_err(failed)
}

/// Asks the lock group for its voters and for the rights under hard limits.
async fn facts(context: &Context) -> Result<Result<Facts, String>, Failure> {
    let ((up, down), limited) = context
        .read(|view| {
            let limited = view.namespaces().filter(|namespace| namespace.quota.hard);
            (view.members_by_state(), limited.map(|namespace| namespace.name.clone()).collect::<Vec<_>>())
        })
        .await?;
    let mut facts = Facts::default();
    facts.voters = context.voters.find().await.into_iter().collect();
    if facts.voters.is_empty() && down.is_empty() {
        return Ok(Err("no voter of the lock group answers".into()));
    }
    if facts.has_quorum(|voter| up.contains(voter)) {
        for namespace in limited {
            match context.voters.rights(RightsRequest::new(&namespace, Operation::List)).await {
                Ok(listed) => facts.rights.insert(namespace, listed.accounts),
                Err(error) => return Ok(Err(format!("cannot read the rights of namespace {namespace}: {error}"))),
            };
        }
    }
    Ok(Ok(facts))
}

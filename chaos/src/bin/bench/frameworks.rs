//! Measures the rate of a framework's named tasks, and the peers' memory over a long run.
//!
//! The null executor ends each task as soon as it starts. A task counts when its final event reaches the framework. The
//! framework talks to a peer that is not its leader, so every call is forwarded.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::Lab;
use rialto_client::{Client, EventRange};
use rialto_protocol::api::{ErrorCode, GroupRequest, NamedTask, OpenFramework};
use rialto_protocol::model::ServiceSpec;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::placement::client;
use crate::results::{Results, Target};

const PEERS: usize = 3;
/// The group whose template the tasks use.
const GROUP: &str = "null";
/// The framework acknowledges its events whenever this many more tasks have finished.
const ACK_EVERY: usize = 500;
/// The number of equal parts of a run. Each yields one sample.
const PARTS: usize = 10;
/// The benchmark fails if no event arrives for this long.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before a call that was refused as busy is repeated.
const BUSY_DELAY: Duration = Duration::from_millis(10);

/// The shape of a load.
#[derive(Clone, Copy)]
struct Load {
    tasks: usize,
    /// Tasks per call.
    batch: usize,
    /// The maximum number of calls in flight.
    calls: usize,
    /// The maximum number of unfinished tasks.
    unfinished: usize,
}

impl Load {
    fn batches(tasks: usize) -> Self {
        Self { tasks, batch: 100, calls: 8, unfinished: 4_000 }
    }
}

/// Runs `tasks` tasks in batches of 100, and then `singles` tasks with one call each.
pub fn measure_rates(results: &mut Results, tasks: usize, singles: usize) -> Result<()> {
    let lab = cluster()?;
    let single = |unfinished| Load { tasks: singles, batch: 1, calls: 32, unfinished };
    let loads = [
        ("batches", "in batches of 100", Load::batches(tasks), 3_000.0),
        ("calls", "one per call, 32 calls in flight", single(4_000), 1_000.0),
        ("singles", "one per call, 32 unfinished at a time", single(32), 1_000.0),
    ];
    for (name, how, load, target) in loads {
        let (before, began) = (processor_times(&lab), Instant::now());
        let rates = run(&lab, name, load, |_| {})?;
        let what = format!("{} named null tasks, {how}", load.tasks);
        let overall = load.tasks as f64 / began.elapsed().as_secs_f64();
        results.add(what, "/s", vec![overall], Target::AtLeast(target));
        results.add("  each tenth of that run", "/s", rates, Target::None);
        let used = processor_times(&lab).into_iter().zip(before).map(|(now, before)| now.saturating_sub(before));
        let per_task = used.map(|used| used.as_secs_f64() * 1e6 / load.tasks as f64).collect();
        results.add("  CPU time of each peer per task", "µs", per_task, Target::None);
    }
    Ok(())
}

/// Runs `tasks` tasks in batches, and samples the memory of the largest peer after each tenth.
pub fn measure_memory(results: &mut Results, tasks: usize) -> Result<()> {
    let lab = cluster()?;
    let mut samples = Vec::new();
    let rates = run(&lab, "memory", Load::batches(tasks), |finished| {
        let resident = lab.machines().iter().filter_map(|machine| machine.memory()).map(|(rss, _)| rss as f64 / 1e6);
        let resident: Vec<f64> = resident.collect();
        println!("after {finished} tasks, the peers use {resident:.1?} MB");
        samples.push(resident.into_iter().fold(0.0, f64::max));
    })?;
    let last = *samples.last().context("no samples")?;
    let growth = last - samples[(samples.len() - 1) / 2];
    results.add(
        format!("memory (RSS) of the largest peer after {tasks} tasks"),
        "MB",
        vec![last],
        Target::AtMost(100.0),
    );
    results.add("  after each tenth of that run", "MB", samples, Target::NearlyAllAtMost(100.0));
    results.add("  its growth in the second half", "MB", vec![growth], Target::AtMost(5.0));
    results.add("  tasks in each tenth", "/s", rates, Target::None);
    Ok(())
}

/// Three peers with the null executor and ample capacity.
pub fn cluster() -> Result<Lab> {
    let mut lab = Lab::new(PEERS)?;
    lab.set_flags(&["--executor", "null", "--cpus", "1000", "--memory", "1024g"]);
    lab.found()?;
    Ok(lab)
}

pub fn processor_times(lab: &Lab) -> Vec<Duration> {
    lab.machines().iter().map(|machine| machine.processor_time().unwrap_or_default()).collect()
}

/// Runs a load as a new framework. Calls `sample` after each part, and returns the rate of each part.
fn run(lab: &Lab, name: &'static str, load: Load, sample: impl FnMut(usize)) -> Result<Vec<f64>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let framework = Arc::new(Framework::open(lab, name, load).await?);
        let mut submitters = JoinSet::new();
        for _ in 0..load.calls {
            submitters.spawn(framework.clone().submit());
        }
        let submit = async {
            while let Some(submitted) = submitters.join_next().await {
                submitted??;
            }
            anyhow::Ok(())
        };
        let (cursor, cursors) = watch::channel(String::new());
        let (rates, (), ()) =
            tokio::try_join!(framework.follow(cursor, sample), framework.acknowledge(cursors), submit)?;
        framework.client.close_framework(name, Some(framework.epoch)).await?;
        anyhow::Ok(rates)
    })
}

struct Framework {
    client: Client,
    name: &'static str,
    epoch: u64,
    load: Load,
    /// The number of the next task to submit.
    next: AtomicUsize,
    /// One permit for each task that may be added to the unfinished ones.
    window: Semaphore,
}

impl Framework {
    async fn open(lab: &Lab, name: &'static str, load: Load) -> Result<Self> {
        let first = client(lab.machine(0));
        let mut settings = OpenFramework::default();
        settings.failover_seconds = 600;
        let epoch = first.open_framework(name, &settings).await?.data.epoch;
        let leader = first.framework(name).await?.data.summary.leader;
        let client = client(lab.machines().iter().find(|machine| machine.name() != leader).context("no other peer")?);
        let template = ServiceSpec { image: "host".into(), command: vec!["true".into()], ..ServiceSpec::default() };
        let mut group = GroupRequest::default();
        (group.epoch, group.template) = (epoch, Some(Arc::new(template)));
        client.set_group(name, GROUP, &group).await?;
        Ok(Self { client, name, epoch, load, next: AtomicUsize::new(0), window: Semaphore::new(load.unfinished) })
    }

    /// Submits batches, one call at a time, until none is left.
    async fn submit(self: Arc<Self>) -> Result<()> {
        loop {
            let first = self.next.fetch_add(self.load.batch, Ordering::Relaxed);
            let batch: Vec<NamedTask> = (first..self.load.tasks.min(first + self.load.batch)).map(task).collect();
            if batch.is_empty() {
                return Ok(());
            }
            self.window.acquire_many(batch.len() as u32).await?.forget();
            while let Err(error) = self.client.submit_tasks(self.name, self.epoch, &batch).await {
                ensure!(error.code() == Some(ErrorCode::Busy), "cannot submit task {first}: {error}");
                sleep(BUSY_DELAY).await;
            }
        }
    }

    /// Reads events until every task has finished.
    async fn follow(&self, cursor: watch::Sender<String>, mut sample: impl FnMut(usize)) -> Result<Vec<f64>> {
        let total = self.load.tasks;
        let mut events = self.client.framework_events(self.name, &EventRange::following(self.epoch, None)).await?;
        let (mut is_finished, mut finished) = (vec![false; total], 0);
        let (mut rates, mut part_began, mut part_first) = (Vec::new(), Instant::now(), 0);
        while finished < total {
            let next = timeout(TIMEOUT, events.next()).await;
            let next = next.with_context(|| format!("only {finished} of {total} tasks finished"))?;
            let event = next?.context("the event stream ended")?;
            if !event.finished {
                continue;
            }
            ensure!(event.exit_code == Some(0), "a task did not succeed: {event:?}");
            let seen = is_finished.get_mut(event.id.parse::<usize>()?).context("an unknown task finished")?;
            if std::mem::replace(seen, true) {
                continue;
            }
            finished += 1;
            self.window.add_permits(1);
            if finished.is_multiple_of(ACK_EVERY) {
                cursor.send_replace(event.cursor);
            }
            if finished.is_multiple_of(total.div_ceil(PARTS)) || finished == total {
                rates.push((finished - part_first) as f64 / part_began.elapsed().as_secs_f64());
                sample(finished);
                (part_began, part_first) = (Instant::now(), finished);
            }
        }
        Ok(rates)
    }

    /// Acknowledges the latest cursor, one call at a time.
    async fn acknowledge(&self, mut cursors: watch::Receiver<String>) -> Result<()> {
        while cursors.changed().await.is_ok() {
            let cursor = cursors.borrow_and_update().clone();
            while let Err(error) = self.client.ack_events(self.name, self.epoch, &cursor).await {
                ensure!(error.code() == Some(ErrorCode::Busy), "cannot acknowledge {cursor}: {error}");
                sleep(BUSY_DELAY).await;
            }
        }
        Ok(())
    }
}

fn task(number: usize) -> NamedTask {
    let mut task = NamedTask::default();
    (task.id, task.group) = (number.to_string(), Some(GROUP.into()));
    task
}

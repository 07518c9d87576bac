//! Simulates machines that services reserve completely, and an endless queue of spare jobs.

use anyhow::{Context, Result, ensure};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::{AppSpec, Resources, ServiceSpec};
use rialto_sim::spare::{spare, working};
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::usage::{Usage, UsageTotals};
use rialto_sim::{SimRng, World};

pub const GIB: u64 = 1 << 30;
const MINUTE_MS: u64 = 60_000;
/// A machine, in millicores and bytes. Each task of a service reserves a quarter of it.
const MACHINE: (u64, u64) = (8_000, 32 * GIB);
pub const TASKS_PER_MACHINE: u64 = 4;
/// The interval at which use changes and machines are measured, in ms.
const STEP_MS: u64 = 5_000;

/// A job's use of CPU and of memory, in percent of its reservation.
pub type Job = [Vec<f64>; 2];

/// The size of a replay.
pub struct Replay {
    pub machines: u64,
    /// What the tasks of a spare job reserve and use. Each job draws one shape, and a run time of 5 to 30 minutes.
    pub shapes: [(u64, u64); 4],
    /// The index of the first sample.
    pub first: usize,
    /// The number of the trace's samples that are replayed.
    pub samples: u64,
    /// The simulated time for which one sample lasts, in ms. In the trace it is five minutes.
    pub sample_ms: u64,
}

/// Reads rows of a job's ID, `cpu` or `memory`, and samples.
pub fn parse(text: &str) -> Result<Vec<Job>> {
    let mut jobs = std::collections::BTreeMap::<&str, Job>::new();
    for (number, line) in (1..).zip(text.lines()) {
        let mut fields = line.split(',');
        let (id, kind) = (fields.next().unwrap_or_default(), fields.next());
        let kind = ["cpu", "memory"].iter().position(|one| Some(*one) == kind);
        let kind = kind.with_context(|| format!("line {number} names neither cpu nor memory"))?;
        let samples: Result<Vec<f64>, _> = fields.map(|field| field.trim().parse()).collect();
        jobs.entry(id).or_default()[kind] = samples.with_context(|| format!("line {number} has an invalid sample"))?;
    }
    ensure!(!jobs.is_empty() && jobs.values().flatten().all(|row| !row.is_empty()), "a job lacks cpu or memory");
    Ok(jobs.into_values().collect())
}

fn deploy(world: &mut World, rng: &mut SimRng, app: &str, service: ServiceSpec) {
    let spec = AppSpec { services: [("main".to_string(), service)].into(), single_run: false };
    let at = rng.below(world.machines.len() as u64) as usize;
    world.ask(at, 0, Request::Deploy { change: ChangeId(rng.bytes()), author: "bench".into(), app: app.into(), spec });
}

impl Replay {
    /// Runs the replay. The totals begin when all services run, and before the first spare job is submitted.
    pub fn run(&self, jobs: &[Job]) -> Result<UsageTotals> {
        let capacity = Resources::of(MACHINE.0, MACHINE.1);
        let mut cluster = TestCluster::with_capacity(1, self.machines as usize, &capacity);
        let (mut rng, tasks) = (SimRng::new(1, "replay"), self.machines * TASKS_PER_MACHINE);
        let (millis, bytes) = (MACHINE.0 / TASKS_PER_MACHINE, MACHINE.1 / TASKS_PER_MACHINE);
        for number in 0..jobs.len() as u64 {
            let replicas = (tasks + number) / jobs.len() as u64;
            let spec = ServiceSpec { reservations: Resources::of(millis, bytes), ..service(replicas as u32, 0) };
            deploy(&mut cluster.world, &mut rng, &format!("service{number}"), spec);
        }
        cluster
            .wait("the services run", 2 * MINUTE_MS, |cluster| cluster.all().values().sum::<usize>() as u64 == tasks);

        let world = &mut cluster.world;
        let (began_ms, sample_ms, started) = (world.now_ms(), self.sample_ms, world.counts.containers);
        let first = self.first;
        world.set_usage_step(STEP_MS);
        for (number, job) in jobs.iter().cloned().enumerate() {
            world.set_usage(&format!("service{number}"), "main", move |_, now_ms| {
                let sample = first + ((now_ms - began_ms) / sample_ms) as usize;
                let part = |row: &[f64], of: u64| (row[sample % row.len()] * of as f64 / 100.0) as u64;
                Usage::new(part(&job[0], millis), part(&job[1], bytes))
            });
        }
        let mut submitted = 0;
        while world.now_ms() < began_ms + self.samples * sample_ms {
            while submitted < world.counts.containers - started + 2 * self.machines {
                let (millis, bytes) = self.shapes[rng.below(self.shapes.len() as u64) as usize];
                let cpu_ms = rng.between(5 * MINUTE_MS, 30 * MINUTE_MS) * millis / 1_000;
                let (app, tasks) = (format!("job{submitted}"), self.machines.div_ceil(2));
                world.set_usage(&app, "main", move |_, _| Usage::new(millis, bytes));
                deploy(world, &mut rng, &app, working(spare(tasks as u32, millis, bytes), cpu_ms));
                submitted += tasks;
            }
            world.run_until(world.now_ms() + STEP_MS);
            world.answers.clear();
            ensure!(world.promises.is_kept(), "an invariant was violated: {:?}", world.promises.violations());
        }
        Ok(world.usage_totals())
    }
}

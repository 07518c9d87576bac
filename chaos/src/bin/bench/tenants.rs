//! Measures how much of a cluster three tenants use when their loads peak at different times, first sharing all
//! machines and then with one machine each. The tasks are real containers that use all the CPU that they reserve.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Lab, Machine};
use rialto_client::{Client, new_change};
use rialto_protocol::api::{TaskRow, has_ended};
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::{AppSpec, Resources, ServiceSpec};
use tokio::time::sleep;

use crate::placement::client;
use crate::results::{Results, Target};

const TENANTS: [&str; 3] = ["morning", "noon", "evening"];
/// The app of each tenant. Its only service has the same name.
pub const APP: &str = "load";
/// The reservation and the limit of a task, in millicores.
const TASK_MILLIS: u64 = 50;
/// The number of tasks that fit on one machine. All machines together then use 1.2 of the host's cores.
pub const TASKS_PER_MACHINE: u32 = 8;
const CAPACITY: f64 = (TASKS_PER_MACHINE as usize * TENANTS.len()) as f64;
/// A tenant's number of replicas in each step of a cycle. The tenants are two steps apart, so together they alternate
/// between 27 and 20 tasks.
const DEMAND: [u32; 6] = [1, 6, 22, 12, 4, 2];
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const LIMIT: Duration = Duration::from_secs(120);

/// Runs `cycles` cycles of the load in each arrangement. Each cycle gives one sample.
pub fn measure(results: &mut Results, cycles: usize, step: Duration) -> Result<()> {
    let lab = small_machines(TENANTS.len())?;
    let mut clients = Vec::new();
    for (tenant, machine) in TENANTS.iter().zip(lab.machines()) {
        create_namespace(lab.machine(0), tenant, TASKS_PER_MACHINE)?;
        clients.push(client(machine).with_namespace(*tenant));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for (arrangement, is_split, target) in [("shared", false, Target::AtLeast(90.0)), ("split", true, Target::None)] {
        let mut samples: [Vec<f64>; 4] = Default::default();
        runtime.block_on(async {
            for (at, (tenant, machine)) in clients.iter().zip(lab.machines()).enumerate() {
                let mut spec = spec(demand(at, DEMAND.len() - 1), "trap exit TERM; while :; do :; done");
                let own = Constraint { label: None, equal: true, values: vec![machine.name().into()] };
                spec.services
                    .values_mut()
                    .for_each(|service| service.constraints.extend(is_split.then(|| own.clone())));
                deploy(tenant, spec).await?;
            }
            sleep(step).await;
            let admin = client(lab.machine(0));
            for _ in 0..cycles {
                let end = Instant::now() + step * DEMAND.len() as u32;
                let (seen, used) = tokio::try_join!(cycle(&clients, step), actual_use(&admin, end))?;
                let waiting = seen.iter().filter(|sample| sample.pending > 0.0);
                samples[0].push(percent(waiting.map(|sample| sample.allocated)));
                samples[1].push(percent(seen.iter().map(|sample| sample.allocated)));
                samples[2].push(percent(used.into_iter()));
                samples[3].push(mean(seen.iter().map(|sample| sample.pending)));
            }
            for tenant in &clients {
                tenant.remove(APP, new_change()).await?;
                until(tenant, "the tasks to end", |tasks| tasks.iter().all(has_ended)).await?;
            }
            anyhow::Ok(())
        })?;
        let [while_waiting, allocated, used, pending] = samples;
        let what = |text: &str| format!("three tenants, {arrangement} machines: {text}");
        results.add(what("CPU allocated while a task waits"), "%", while_waiting, target);
        results.add(what("CPU allocated"), "%", allocated, Target::None);
        results.add(what("CPU used"), "%", used, Target::None);
        results.add(what("pending"), "tasks", pending, Target::None);
    }
    Ok(())
}

/// Starts a cluster whose machines each fit [`TASKS_PER_MACHINE`] tasks.
pub fn small_machines(count: usize) -> Result<Lab> {
    let mut lab = Lab::new(count)?;
    lab.set_flags(&["--cpus", &cores(TASKS_PER_MACHINE)]);
    lab.found()?;
    Ok(lab)
}

/// Creates a namespace that is guaranteed the CPU of this many tasks.
pub fn create_namespace(machine: &Machine, name: &str, tasks: u32) -> Result<()> {
    let guarantee = format!("cpus={}", cores(tasks));
    let mut arguments = vec!["namespace", "create", name, "--allow", "image=host"];
    if tasks > 0 {
        arguments.extend(["--guaranteed", &guarantee]);
    }
    machine.done(&arguments)?;
    Ok(())
}

fn cores(tasks: u32) -> String {
    ((u64::from(tasks) * TASK_MILLIS) as f64 / 1000.0).to_string()
}

/// An app whose tasks run a shell script.
pub fn spec(replicas: u32, script: &str) -> AppSpec {
    let service = ServiceSpec {
        image: "host".into(),
        command: ["sh", "-c", script].map(String::from).into(),
        replicas,
        limits: Resources::of(TASK_MILLIS, 32 << 20),
        ..ServiceSpec::default()
    };
    AppSpec { services: [(APP.to_owned(), service)].into(), single_run: false }
}

/// Deploys [`APP`], once the client's peer knows the namespace.
pub async fn deploy(client: &Client, spec: AppSpec) -> Result<()> {
    await_namespace(client).await?;
    client.deploy(APP, spec, false, new_change()).await?;
    Ok(())
}

/// Waits until the client's peer knows the client's namespace.
pub async fn await_namespace(client: &Client) -> Result<()> {
    let began = Instant::now();
    while let Err(error) = client.apps().await {
        ensure!(began.elapsed() < LIMIT, error);
        sleep(SAMPLE_INTERVAL).await;
    }
    Ok(())
}

/// Waits until the tasks of the client's namespace meet a condition.
pub async fn until(client: &Client, what: &str, holds: impl Fn(&[TaskRow]) -> bool) -> Result<()> {
    let began = Instant::now();
    while !holds(&client.tasks(None, false).await?.data.tasks) {
        ensure!(began.elapsed() < LIMIT, "timed out after {LIMIT:?} waiting for {what}");
        sleep(SAMPLE_INTERVAL).await;
    }
    Ok(())
}

fn demand(tenant: usize, step: usize) -> u32 {
    DEMAND[(step + 2 * tenant) % DEMAND.len()]
}

/// The numbers of tasks at one moment.
#[derive(Default)]
struct Sample {
    /// Tasks that hold capacity, including those that are starting or stopping.
    allocated: f64,
    pending: f64,
}

/// Scales the tenants through one cycle, and samples their tasks meanwhile.
async fn cycle(clients: &[Client], step: Duration) -> Result<Vec<Sample>> {
    let (began, mut samples) = (Instant::now(), Vec::new());
    for number in 0..DEMAND.len() {
        for (at, tenant) in clients.iter().enumerate() {
            tenant.scale(APP, None, demand(at, number), new_change()).await?;
        }
        while began.elapsed() < step * (number as u32 + 1) {
            let mut sample = Sample::default();
            for tenant in clients {
                for task in tenant.tasks(None, false).await?.data.tasks.iter().filter(|task| !has_ended(task)) {
                    match task.state.as_str() {
                        // An accepted task may still wait for the end of a task that it preempts.
                        "pending" | "accepted" => sample.pending += 1.0,
                        _ => sample.allocated += 1.0,
                    }
                }
            }
            // The tenants are read one after the other, so one slot can be seen with both its holders.
            sample.allocated = sample.allocated.min(CAPACITY);
            samples.push(sample);
            sleep(SAMPLE_INTERVAL).await;
        }
    }
    Ok(samples)
}

/// Samples the measured CPU use of all tenants until `end`, in units of one task's reservation.
async fn actual_use(client: &Client, end: Instant) -> Result<Vec<f64>> {
    let mut samples = Vec::new();
    while Instant::now() < end {
        let usage = client.usage().await?.data;
        ensure!(usage.unanswered.is_empty(), "no measurement from {}", usage.unanswered.join(", "));
        let millis: u64 = usage.namespaces.iter().map(|row| row.used.get(CPU_MILLIS)).sum();
        samples.push(millis as f64 / TASK_MILLIS as f64);
        sleep(Duration::from_secs(1)).await;
    }
    Ok(samples)
}

fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let (sum, count) = values.fold((0.0, 0.0), |(sum, count), value| (sum + value, count + 1.0));
    sum / count
}

/// The mean of some numbers of tasks, as a percentage of the cluster's capacity.
fn percent(tasks: impl Iterator<Item = f64>) -> f64 {
    100.0 * mean(tasks) / CAPACITY
}

//! The CPU and memory that simulated tasks use, the kernel that divides them, and the daemon's measurements.
//!
//! Nothing here runs until [`World::set_usage`] is called. A task without a usage is absent from the measurements.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use rialto_foresee::engine::EngineEvent;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event::TaskReport;
use rialto_protocol::model::TaskSpec;
use rialto_protocol::model::options::Tier;
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_protocol::model::sample::{MachineSample, TaskSample};
use rialto_protocol::{Event, Input};

use crate::executor::{ContainerStep, Phase};
use crate::invariants::settles;
use crate::world::{SimEvent, World};

/// The default length of a step of the model, in ms.
const STEP_MS: u64 = 1_000;
/// The command `work N` succeeds once it has had N ms of one core.
const WORK: &str = "work";

/// What a task would use if nothing held it back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
}

impl Usage {
    pub fn new(cpu_millis: u64, memory_bytes: u64) -> Self {
        Self { cpu_millis, memory_bytes }
    }
}

/// What the simulated kernels have counted. CPU time is in ms of one core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UsageTotals {
    pub capacity_cpu_ms: u64,
    pub ordinary_cpu_ms: u64,
    pub spare_cpu_ms: u64,
    /// The CPU time of the spare tasks that ended without success.
    pub lost_cpu_ms: u64,
    /// The spare tasks that the kernel killed for a machine's shortage.
    pub spare_kills: u64,
    /// The same for ordinary tasks.
    pub ordinary_kills: u64,
    /// The tasks that the kernel killed at their own memory limit.
    pub limit_kills: u64,
}

type Curve = Box<dyn Fn(&TaskSpec, u64) -> Usage + Send + Sync + UnwindSafe + RefUnwindSafe>;

#[derive(Default)]
pub(crate) struct UsageModel {
    /// By app and service.
    curves: BTreeMap<String, BTreeMap<String, Curve>>,
    step_ms: Option<u64>,
    /// The memory that other processes use, by machine.
    host_bytes: BTreeMap<usize, u64>,
    /// When each machine was last measured, in simulated ms.
    sampled_ms: BTreeMap<usize, u64>,
    /// The CPU time of each `work` command and whether it is spare, by machine.
    worked_ms: BTreeMap<usize, BTreeMap<ClaimId, (u64, bool)>>,
    totals: UsageTotals,
}

impl fmt::Debug for UsageModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.totals.fmt(f)
    }
}

/// A container during one step.
struct Running {
    claim: ClaimId,
    spec: Arc<TaskSpec>,
    usage: Usage,
    is_spare: bool,
}

impl World {
    /// Sets the usage of a service's tasks as a function of the task and of the simulated time in ms. `app` is the name
    /// within any namespace.
    pub fn set_usage(
        &mut self,
        app: &str,
        service: &str,
        curve: impl Fn(&TaskSpec, u64) -> Usage + Send + Sync + UnwindSafe + RefUnwindSafe + 'static,
    ) {
        if self.usage.curves.is_empty() {
            self.schedule(self.now_us, SimEvent::Usage);
        }
        self.usage.curves.entry(app.into()).or_default().insert(service.into(), Box::new(curve));
    }

    /// Sets the length of a step. No machine is measured more often, so a long step makes a long simulation cheaper.
    pub fn set_usage_step(&mut self, ms: u64) {
        self.usage.step_ms = Some(ms.max(1));
    }

    /// Sets the memory that a machine's other processes use.
    pub fn set_host_memory(&mut self, machine: usize, bytes: u64) {
        self.usage.host_bytes.insert(machine, bytes);
    }

    pub fn usage_totals(&self) -> UsageTotals {
        self.usage.totals
    }

    pub(super) fn step_usage(&mut self) {
        let step_ms = self.usage.step_ms.unwrap_or(STEP_MS);
        for machine in 0..self.machines.len() {
            let mut tasks = self.demands(machine);
            let (available, has_killed) = self.divide_memory(machine, &mut tasks);
            self.divide_cpu(machine, &mut tasks, step_ms);
            let interval_ms = settles::look(self, machine).and_then(|view| view.sample_interval_ms());
            let last_ms = self.usage.sampled_ms.get(&machine).copied().unwrap_or(0);
            if interval_ms.is_some_and(|ms| has_killed || last_ms + ms <= self.now_ms()) {
                self.usage.sampled_ms.insert(machine, self.now_ms());
                let tasks =
                    tasks.iter().map(|one| TaskSample::new(one.claim, one.usage.cpu_millis, one.usage.memory_bytes));
                self.tell(machine, Input::Sample(Box::new(MachineSample::new(tasks.collect(), Some(available)))));
            }
            self.count_work(machine, &tasks, step_ms);
        }
        self.schedule(self.now_us + step_ms * 1000, SimEvent::Usage);
    }

    fn demands(&self, machine: usize) -> Vec<Running> {
        let started = self.machines[machine].executor.live.iter().filter(|(_, one)| one.phase != Phase::Starting);
        let demands = started.filter_map(|(claim, container)| {
            let spec = container.spec.clone();
            let curve = self.usage.curves.get(&spec.task.app.name)?.get(&spec.task.service)?;
            let (usage, is_spare) = (curve(&spec, self.now_ms()), spec.container.options().tier == Tier::Spare);
            Some(Running { claim: *claim, spec, usage, is_spare })
        });
        demands.collect()
    }

    /// Kills the tasks that exceed their limit, and then the largest ones until the rest fit, spare tasks first.
    /// Returns the free bytes, and whether the machine was short.
    fn divide_memory(&mut self, machine: usize, tasks: &mut Vec<Running>) -> (u64, bool) {
        let exceeds = |one: &mut Running| (1..one.usage.memory_bytes).contains(&one.spec.limits.get(MEMORY_BYTES));
        for one in tasks.extract_if(.., exceeds) {
            self.usage.totals.limit_kills += 1;
            self.kill_for_memory(machine, one.claim);
        }
        let host = self.usage.host_bytes.get(&machine).copied().unwrap_or(0);
        let capacity = self.machines[machine].capacity.get(MEMORY_BYTES).saturating_sub(host);
        let mut used: u64 = tasks.iter().map(|one| one.usage.memory_bytes).sum();
        let is_short = used > capacity;
        if is_short {
            tasks.sort_by_key(|one| (one.is_spare, one.usage.memory_bytes));
        }
        while let Some(one) = tasks.pop_if(|_| used > capacity) {
            used -= one.usage.memory_bytes;
            if one.is_spare {
                self.usage.totals.spare_kills += 1;
                self.promises.history.interrupted(one.claim);
                self.tell(machine, Input::KilledForShortage(one.claim));
            } else {
                self.usage.totals.ordinary_kills += 1;
            }
            self.kill_for_memory(machine, one.claim);
        }
        (capacity - used, is_short)
    }

    fn kill_for_memory(&mut self, machine: usize, claim: ClaimId) {
        let wall = self.machines[machine].wall(self.now_us);
        let executor = &mut self.machines[machine].executor;
        if executor.live.remove(&claim).is_none() {
            return;
        }
        let report = TaskReport::Exited { exit_code: 137, oom_killed: true, ended_at: wall };
        executor.exits.insert(claim, report.clone());
        self.promises.history.ended(claim, self.now_us / 1000, 137);
        self.promises.strict.gone(&claim);
        let process = self.machines[machine].process;
        self.schedule(self.now_us + 300, EngineEvent::Feed { machine, process, event: Event::Task { claim, report } });
    }

    /// Reduces each task's CPU to what it gets. Spare tasks get what ordinary tasks leave.
    fn divide_cpu(&mut self, machine: usize, tasks: &mut [Running], step_ms: u64) {
        let mut left = self.machines[machine].capacity.get(CPU_MILLIS);
        let totals = &mut self.usage.totals;
        totals.capacity_cpu_ms += left * step_ms / 1000;
        for one in tasks.iter_mut().filter(|one| one.spec.limits.get(CPU_MILLIS) > 0) {
            one.usage.cpu_millis = one.usage.cpu_millis.min(one.spec.limits.get(CPU_MILLIS));
        }
        for (is_spare, total) in [(false, &mut totals.ordinary_cpu_ms), (true, &mut totals.spare_cpu_ms)] {
            let wanted: u64 = tasks.iter().filter(|one| one.is_spare == is_spare).map(|one| one.usage.cpu_millis).sum();
            let given = wanted.min(left);
            for one in tasks.iter_mut().filter(|one| one.is_spare == is_spare) {
                one.usage.cpu_millis = one.usage.cpu_millis * given / wanted.max(1);
            }
            *total += given * step_ms / 1000;
            left -= given;
        }
    }

    /// Adds a step to the CPU time of each task, ends the commands whose work is done, and counts lost work.
    fn count_work(&mut self, machine: usize, tasks: &[Running], step_ms: u64) {
        let mut before = self.usage.worked_ms.remove(&machine).unwrap_or_default();
        let mut after = BTreeMap::new();
        for one in tasks {
            let work = one.spec.command.get(1).filter(|_| one.spec.command[0] == WORK);
            let work_ms = work.and_then(|ms| ms.parse::<u64>().ok());
            let done_ms = before.remove(&one.claim).map_or(0, |(ms, _)| ms) + one.usage.cpu_millis * step_ms / 1000;
            let runs =
                self.machines[machine].executor.live.get(&one.claim).is_some_and(|it| it.phase == Phase::Running);
            if runs && work_ms.is_some_and(|ms| ms <= done_ms) {
                // The task ends within this step, and leaves the rest of it unused.
                let unused_ms = (done_ms - work_ms.unwrap_or(0)).min(one.usage.cpu_millis * step_ms / 1000);
                let totals = &mut self.usage.totals;
                let total = if one.is_spare { &mut totals.spare_cpu_ms } else { &mut totals.ordinary_cpu_ms };
                *total = total.saturating_sub(unused_ms);
                self.container_moves(machine, self.machines[machine].boot, one.claim, ContainerStep::End { code: 0 });
            } else if work_ms.is_some() {
                after.insert(one.claim, (done_ms, one.is_spare));
            }
        }
        let lost = before.into_values().filter(|(_, is_spare)| *is_spare);
        self.usage.totals.lost_cpu_ms += lost.map(|(ms, _)| ms).sum::<u64>();
        self.usage.worked_ms.insert(machine, after);
    }
}

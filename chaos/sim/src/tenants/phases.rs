//! The checks of a run that has tenants: soft limits hold after the faults, saturating namespaces converge to their
//! fair shares and stay there, and a guarantee is returned in time without breaking another.

use std::collections::BTreeMap;

use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::{CPU_MILLIS, DISK_BYTES};
use rialto_protocol::model::{AppSpec, ServiceSpec};

use super::workload::{NAMESPACES, unsettled};
use super::{cpu, is_known, running, scoped, set_quota};
use crate::World;
use crate::disk_use::{WRITES, Written};
use crate::invariants::{FAIR_SHARE, GUARANTEES, SETTLES, settles};
use crate::oracle::AppEdit;
use crate::run::Run;
use crate::test_cluster::service;

const TASK_MILLIS: u64 = 1_000;
/// The deadline for reaching a limit or a fair share, in ms.
const CONVERGED_MS: u64 = 90_000;
/// How long the shares are observed afterwards, in ms. It exceeds the longest back-off.
const STEADY_MS: u64 = 12_000;
/// The deadline for a guarantee: the grace period of a task, plus 5 s. In ms.
const RECLAIMED_MS: u64 = 6_000;
/// The time in which the tasks of removed apps end, in ms.
const REMOVED_MS: u64 = 6_000;
/// The number of apps that reclaim a guarantee at the same time.
const RECLAIMERS: usize = 3;
/// The number of tasks that write, the bytes that each adds between two measurements, and the disk limit in such steps.
const WRITERS: u64 = 2;
const STEP_BYTES: u64 = 8 << 20;
const DISK_LIMIT_STEPS: u64 = 12;

impl Run {
    /// Checks that each tenant runs exactly what its limit allows. Then removes the tenants' apps.
    pub(crate) fn check_limits(&mut self) {
        if self.tenants.is_none() || !self.world.promises.is_kept() {
            return;
        }
        if !self.watch(CONVERGED_MS, |world| unsettled(world).is_none()) {
            let text = unsettled(&self.world).unwrap_or_default();
            return self.fail(SETTLES, text);
        }
        self.remove_apps(&NAMESPACES);
    }

    /// Checks that tasks which keep writing stay near their namespace's disk limit, and run without it.
    pub(crate) fn check_disk_limit(&mut self) {
        if self.tenants.is_none() || !self.world.promises.is_kept() {
            return;
        }
        let (name, mut quota, mut written) = (NAMESPACES[0], Quota::default(), Written::default());
        quota.limit.set(DISK_BYTES, DISK_LIMIT_STEPS * STEP_BYTES);
        self.set_quota(name, &quota);
        let mut web = service(WRITERS as u32, 1);
        web.environment.insert(WRITES.into(), STEP_BYTES.to_string());
        let edit = AppEdit::Deploy(AppSpec { services: BTreeMap::from([("web".into(), web)]), single_run: false });
        self.demand(|change| scoped(name, edit.request(change, "tenant-writer")));
        // A machine learns of the others' use one or two measurements late.
        let steps = self.world.run_with_writes(&mut written, STEADY_MS) / STEP_BYTES;
        if steps > DISK_LIMIT_STEPS + 4 * WRITERS {
            self.fail(SETTLES, format!("{name} has written {steps} units under a disk limit of {DISK_LIMIT_STEPS}"));
        }
        self.set_quota(name, &Quota::default());
        self.world.run_with_writes(&mut written, 1);
        if !self.watch(CONVERGED_MS, |world| running(world, name).count() as u64 == WRITERS) {
            self.fail(SETTLES, format!("the tasks of {name} do not run although its disk limit is gone"));
        }
        self.remove_apps(&[name]);
    }

    /// Gives the whole cluster to three namespaces, one after another.
    pub(crate) fn check_shares(&mut self) {
        let Some(tenants) = self.tenants.as_mut().filter(|_| self.world.promises.is_kept()) else { return };
        let weights = [tenants.rng.between(1, 3) as usize, tenants.rng.between(1, 3) as usize];
        let pause_ms = tenants.rng.below(2) * 3_000;
        self.remove_apps(&[NAMESPACE]);
        let capacity = self.world.machines.iter().map(|machine| machine.capacity.get(CPU_MILLIS) / TASK_MILLIS);
        let replicas = capacity.sum::<u64>() as usize + 1;
        for (at, name) in NAMESPACES.into_iter().enumerate() {
            let mut quota = Quota::default();
            quota.weight = weights[at] as u32;
            self.set_quota(name, &quota);
            // A priority must not help the first namespace to keep more than its share.
            self.deploy_in(name, "tenant-load", replicas, if at == 0 { 100 } else { 0 });
            self.pass(pause_ms);
        }
        if self.check_fairness(weights) {
            self.check_guarantees();
        }
        self.remove_apps(&[NAMESPACES[0], NAMESPACES[1], "green"]);
    }

    /// Returns whether the shares became fair and then stayed the same.
    fn check_fairness(&mut self, weights: [usize; 2]) -> bool {
        let counts = |world: &World| NAMESPACES.map(|name| running(world, name).count());
        // No task could change hands without leaving its owner below the other namespace.
        let is_fair = |counts: [usize; 2]| {
            let owes = |from: usize, to: usize| {
                counts[from].saturating_sub(1) * weights[to] * 100 > (counts[to] + 1) * weights[from] * 101
            };
            !owes(0, 1) && !owes(1, 0)
        };
        let started = |world: &World| world.counts.containers;
        let until = self.world.now_ms() + self.world.stretched(CONVERGED_MS);
        let mut before = started(&self.world);
        while self.watch(STEADY_MS, |world| started(world) != before) && self.world.now_ms() < until {
            before = started(&self.world);
        }
        let (counts, is_steady) = (counts(&self.world), started(&self.world) == before);
        if !is_steady || !is_fair(counts) {
            let state = if is_steady { "have settled" } else { "keep changing" };
            self.fail(FAIR_SHARE, format!("the shares {state} at {counts:?} tasks for the weights {weights:?}"));
        }
        self.world.promises.is_kept()
    }

    /// Guarantees the second namespace what it has, and a third one more than the rest.
    fn check_guarantees(&mut self) {
        let [borrowed, kept] = NAMESPACES.map(|name| running(&self.world, name).count());
        for (name, tasks) in [(NAMESPACES[1], kept), ("green", borrowed + RECLAIMERS)] {
            let mut quota = Quota::default();
            quota.guaranteed = cpu(tasks as u64 * TASK_MILLIS);
            self.set_quota(name, &quota);
        }
        for app in 1..=RECLAIMERS {
            self.deploy_in("green", &format!("tenant-owner{app}"), borrowed / RECLAIMERS + 1, -100);
        }
        let has_lost = |world: &World| running(world, NAMESPACES[1]).count() < kept;
        let is_returned = |world: &World| running(world, "green").count() >= borrowed;
        let is_in_time = self.watch(RECLAIMED_MS, |world| has_lost(world) || is_returned(world));
        if !is_in_time || self.watch(STEADY_MS, |world| has_lost(world) || !is_returned(world)) {
            let [owner, other] = ["green", NAMESPACES[1]].map(|name| running(&self.world, name).count());
            let text = format!(
                "one namespace has {owner} of {borrowed} borrowed tasks back, and another keeps {other} of its guaranteed {kept}"
            );
            self.fail(GUARANTEES, text);
        }
    }

    fn set_quota(&mut self, name: &str, quota: &Quota) {
        self.demand(|_| set_quota(name, quota.clone()));
        if !self.watch(CONVERGED_MS, |world| is_known(world, name, quota)) {
            self.fail(SETTLES, format!("not every peer has learned the quota of {name}"));
        }
    }

    fn deploy_in(&mut self, namespace: &str, app: &str, replicas: usize, priority: i32) {
        let web = ServiceSpec { priority, ..service(replicas as u32, TASK_MILLIS) };
        let edit = AppEdit::Deploy(AppSpec { services: BTreeMap::from([("web".into(), web)]), single_run: false });
        self.demand(|change| scoped(namespace, edit.request(change, app)));
    }

    fn remove_apps(&mut self, namespaces: &[&str]) {
        for namespace in namespaces {
            let apps = settles::reader(&self.world).map(|view| view.in_namespace(namespace).apps());
            for app in apps.unwrap_or_default() {
                self.demand(|change| scoped(namespace, AppEdit::Remove.request(change, &app.app)));
            }
        }
        self.allow(REMOVED_MS);
    }

    fn fail(&mut self, invariant: &'static str, text: String) {
        self.world.promises.broken(invariant, self.world.now_ms(), text);
    }
}

//! Random sequences of lost disks, dead machines and restores. No task starts on data other than the latest, and an
//! imported image regains its copies.

use std::collections::BTreeSet;

use rialto_protocol::base::ids::{ClaimId, VolumeId};
use rialto_protocol::event::{ClientRequest, Description, Request};
use rialto_protocol::model::Executor;
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::images::IMPORT_MARK;
use rialto_protocol::model::volume_scan::VolumeScan;
use rialto_sim::rng::SimRng;
use rialto_sim::test_cluster::TestCluster;

use super::volume_presence::mounting;

const MACHINES: usize = 4;
const STEPS: usize = 6;
const VOLUME: &str = "shop/data";
const IMAGE: &str = "tools";
/// The time in which the cluster recovers from a step, in ms.
const WITHIN_MS: u64 = 120_000;

struct Run {
    cluster: TestCluster,
    rng: SimRng,
    /// The machine and the ID of the volume that has the latest data.
    latest: (usize, VolumeId),
    /// Whether that volume's disk is mounted.
    is_mounted: bool,
    /// The containers that have been checked.
    seen: BTreeSet<ClaimId>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut cluster = TestCluster::new(seed, MACHINES);
        // Only a peer that runs containers stores images.
        for machine in &mut cluster.world.machines {
            machine.own = Some(Description { executor: Executor::Container, ..machine.description() });
        }
        for at in 0..MACHINES {
            cluster.world.crash(at, false);
            cluster.world.start(at);
        }
        cluster.run(10_000);
        cluster.deploy("shop", vec![("db", mounting("data"))]);
        cluster.wait("the task", WITHIN_MS, |cluster| cluster.running("shop") == 1);
        let home = super::restores::home(&cluster);
        let latest = (home, cluster.containers(home, "shop")[0].spec.volumes[VOLUME]);
        let mut run =
            Self { cluster, rng: SimRng::new(seed, "stored data"), latest, is_mounted: true, seen: BTreeSet::new() };
        run.record_image(home, true);
        run.settle();
        run
    }

    fn up(&self) -> Vec<usize> {
        (0..MACHINES).filter(|at| self.cluster.world.machines[*at].brain.is_some()).collect()
    }

    fn record_image(&mut self, at: usize, brought: bool) {
        let (name, digest, layers) = (IMAGE.into(), format!("sha256:{}", "01".repeat(32)), vec![IMPORT_MARK]);
        self.cluster.world.ask(at, 0, Request::Image { name, digest, bytes: 10, layers, present: true, brought });
    }

    /// Runs for `ms`, and checks the volume of each new container.
    fn pass(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(20) {
            self.cluster.run(20);
            for (at, machine) in self.cluster.world.machines.iter().enumerate() {
                for (_, task) in machine.executor.live.iter().filter(|(claim, _)| self.seen.insert(**claim)) {
                    assert_eq!((at, task.spec.volumes[VOLUME]), self.latest, "a task starts on other data");
                    assert!(self.is_mounted, "a task starts without its disk");
                }
            }
        }
    }

    /// Lets the machines fetch the copies that they should have, as their daemons do. Returns whether three have one.
    fn copy_image(&mut self) -> bool {
        let mut holders = 0;
        for at in self.up() {
            let (me, builds) = (self.cluster.world.machines[at].id, self.cluster.view(at).image_builds(IMAGE));
            holders += builds.iter().filter(|build| build.holders.contains(&me)).count();
            if builds.iter().any(|build| build.wanted_on.contains(&me)) {
                self.record_image(at, false);
            }
        }
        holders >= 3
    }

    fn until(&mut self, what: &str, condition: impl Fn(&mut Self) -> bool) {
        let until_ms = self.cluster.world.now_ms() + WITHIN_MS;
        while !condition(self) {
            assert!(self.cluster.world.now_ms() < until_ms, "{what}: not within {WITHIN_MS} ms");
            self.pass(500);
        }
    }

    fn settle(&mut self) {
        self.until("the task runs", |run| run.cluster.running("shop") == 1);
        self.until("three copies of the image", Self::copy_image);
        self.pass(10_000);
    }

    fn pass_a_while(&mut self) {
        let ms = self.rng.between(2_000, 20_000);
        self.pass(ms);
    }

    /// Mounts or unmounts the disk of the latest volume, and reports the scan.
    fn set_mounted(&mut self, is_mounted: bool) {
        let mut scan = VolumeScan::default();
        scan.missing.extend((!is_mounted).then_some(self.latest.1));
        self.is_mounted = is_mounted;
        self.cluster.world.report_volumes(self.latest.0, scan);
        self.pass(2_000);
    }

    fn reboot(&mut self, at: usize) {
        self.cluster.world.crash(at, true);
        self.pass_a_while();
        self.cluster.world.start(at);
    }

    /// Restores the volume on another machine, as soon as that machine accepts it.
    fn restore(&mut self) {
        let others: Vec<usize> = (0..MACHINES).filter(|at| *at != self.latest.0).collect();
        let (at, id) = (*self.rng.pick(&others).unwrap(), VolumeId(self.rng.bytes()));
        // No task may use the former volume from here on.
        (self.latest, self.is_mounted) = ((at, id), true);
        self.until("the restore", |run| {
            let (scope, ticket) = (Scope::administrator("ada"), run.rng.number());
            run.cluster.world.submit(at, ticket, ClientRequest::VolumeRestored { scope, name: VOLUME.into(), id });
            run.pass(1_000);
            run.cluster.world.answers.iter().any(|answer| answer.ticket == ticket && answer.reply.is_ok())
        });
    }

    fn step(&mut self) {
        let (home, any) = (self.latest.0, self.rng.below(MACHINES as u64) as usize);
        match self.rng.below(4) {
            0 => self.reboot(any),
            kind @ (1 | 2) => {
                self.set_mounted(false);
                self.reboot(home);
                self.pass_a_while();
                if kind == 1 { self.set_mounted(true) } else { self.restore() }
            }
            _ => {
                self.cluster.world.crash(home, true);
                self.restore();
                self.settle();
                self.cluster.world.start(home);
            }
        }
        self.settle();
    }
}

#[test]
fn tasks_start_only_on_the_latest_data_and_images_keep_three_copies() {
    for seed in 1..=4 {
        eprintln!("seed {seed}");
        let mut run = Run::new(seed);
        (0..STEPS).for_each(|_| run.step());
        assert!(run.seen.len() > 1, "no task was replaced");
    }
}

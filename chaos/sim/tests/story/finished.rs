//! Tests which exits the invariant "finished work stays finished" treats as final.

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::{Resources, Restart, ServiceSpec};
use rialto_sim::executor::Phase;
use rialto_sim::invariants::finished::Finished;
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::usage::Usage;

const LIMIT_BYTES: u64 = 64 << 20;
const DEADLINE_MS: u64 = 20_000;

/// Runs a job that fills its machine, and lets `end` end it. Returns whether the invariant reports a second start.
fn is_final(end: impl FnOnce(&mut TestCluster, ClaimId)) -> bool {
    let mut cluster = TestCluster::new(1, 1);
    let mut job = ServiceSpec { restart: Restart::No, limits: Resources::of(0, LIMIT_BYTES), ..service(1, 4_000) };
    job.batch.deadline_ms = Some(DEADLINE_MS);
    cluster.deploy("job", vec![("main", job)]);
    cluster.wait("the job runs", 5_000, |cluster| cluster.running("job") == 1);
    let task = cluster.containers(0, "job")[0].spec.task.clone();
    let claim = cluster.world.promises.history.of(&task)[0].claim;
    end(&mut cluster, claim);
    cluster.run(3_000);
    assert_eq!((cluster.running("job"), cluster.starts("job")), (0, 1));

    let now_ms = cluster.world.now_ms();
    let finished = Finished::look(&cluster.world, now_ms).unwrap();
    cluster.world.promises.history.made(now_ms, 0, ClaimId([1; 16]), task, 2).unwrap();
    finished.again(&cluster.world).is_some()
}

#[test]
fn a_job_that_exceeds_its_memory_limit_or_its_deadline_has_finished() {
    assert!(is_final(|cluster, _| cluster.world.set_usage("job", "main", |_, _| Usage::new(0, 2 * LIMIT_BYTES))));
    assert!(is_final(|cluster, _| cluster.run(DEADLINE_MS)));
}

#[test]
fn the_exit_code_of_a_signal_is_final_unless_the_task_was_stopped() {
    for code in [137, 143] {
        assert!(is_final(|cluster, claim| cluster.world.exit_task(0, claim, code)), "{code}");
        let preempt = |cluster: &mut TestCluster, claim| {
            cluster.deploy("urgent", vec![("main", ServiceSpec { priority: 100, ..service(1, 4_000) })]);
            while cluster.world.machines[0].executor.live[&claim].phase != Phase::Stopping {
                cluster.run(1);
            }
            cluster.world.exit_task(0, claim, code);
        };
        assert!(!is_final(preempt), "{code}");
    }
}

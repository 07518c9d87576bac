//! Tests the priorities of spare tasks, and their eviction for memory. Skipped where containers cannot run.

use std::fs;

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event::TaskReport;
use rialto_protocol::model::options::Tier;
use rialto_protocol::model::{Resources, TaskSpec};

use super::support::session::exec;
use super::support::*;

const MIB: u64 = 1 << 20;

fn spare(mut spec: TaskSpec) -> TaskSpec {
    let mut options = spec.container.options().clone();
    options.tier = Tier::Spare;
    spec.container.set_options(options);
    spec
}

/// A task that takes memory in a child process, and then prints `full`.
fn holding(mib: u64) -> TaskSpec {
    script(&format!("dd if=/dev/zero bs={mib}M count=1 | (head -c 1 >/dev/null; echo full; exec sleep 600)"))
}

async fn fill(peer: &mut Peer, spec: TaskSpec) -> ClaimId {
    let claim = peer.start(spec);
    peer.running(claim).await;
    peer.line(claim, "full").await;
    claim
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spare_task_and_its_sessions_rank_last_for_cpu_io_and_memory() {
    if !containers_run() {
        return;
    }
    const RANK: &str = "cat /proc/self/oom_score_adj; ionice";
    let mut peer = Peer::delegated().await;
    assert_eq!(peer.run(spare(script(RANK))).await, (0, "1000\nidle\n".into()));
    let claim = peer.start(spare(host(&["sleep", "600"])));
    peer.running(claim).await;
    let parent = hierarchy("cpu").join(peer.top()).join("rialto-spare");
    assert!(parent.join("peer").join(claim.hex()).is_dir());
    let is_set = |(name, value)| fs::read_to_string(parent.join(name)).is_ok_and(|text| text.trim() == value);
    assert!([("cpu.idle", "1"), ("cpu.weight", "1"), ("cpu.shares", "2")].into_iter().any(is_set));
    assert_eq!(exec(&peer, claim, &["sh", "-c", RANK]).await.output, "1000\nidle\n");
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_adopted_spare_task_is_killed_when_ordinary_tasks_need_the_memory() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::delegated().await;
    let (small, large) = (fill(&mut peer, spare(holding(1))).await, fill(&mut peer, spare(holding(60))).await);
    peer.restart().await;
    let sessions = peer.executor().sessions().unwrap();
    sessions.offer_memory(128 * MIB);
    let available = sessions.memory_available().await.unwrap();
    assert!((40 * MIB..68 * MIB).contains(&available), "{available}");

    let ordinary = fill(&mut peer, holding(80)).await;
    let report = peer.ended(large).await;
    assert!(matches!(report, TaskReport::Exited { exit_code: 137, oom_killed: false, .. }), "{report:?}");
    assert_eq!([small, large, ordinary].map(|claim| sessions.was_evicted(claim)), [false, true, false]);
    sessions.memory_fell().await;

    peer.stop(small, 0);
    peer.until(small, exited(137)).await;
    assert!(!sessions.was_evicted(small), "the brain knows why it has stopped a task");
    drop(sessions);
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_daemon_the_kernel_evicts_the_spare_task() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::delegated().await;
    let glutton = host(&["dd", "if=/dev/zero", "of=/dev/null", "bs=64M", "count=1"]);
    let glutton = peer.start(spare(TaskSpec { limits: Resources::of(0, 16 * MIB), ..glutton }));
    assert!(matches!(peer.ended(glutton).await, TaskReport::Exited { oom_killed: true, .. }));

    // It is smaller than the ordinary task, and its first process outlives the one that holds the memory.
    let victim = fill(&mut peer, spare(TaskSpec { limits: Resources::of(0, 100 * MIB), ..holding(50) })).await;
    let surge = "trap 'exec dd if=/dev/zero of=/dev/null bs=90M count=1' USR1; echo full; sleep 600 & wait";
    let ordinary = fill(&mut peer, script(surge)).await;
    let top = hierarchy("memory").join(peer.top());
    let (limit, swap) =
        if is_unified() { ("memory.max", "memory.swap.max") } else { ("memory.limit_in_bytes", "memory.swappiness") };
    fs::write(top.join(limit), (128 * MIB).to_string()).unwrap();
    // The file is missing without swap.
    let _ = fs::write(top.join(swap), "0");
    peer.die();

    peer.signal(ordinary, nix::sys::signal::Signal::SIGUSR1);
    peer.shim_gone(ordinary).await;
    let found = peer.restart().await;
    assert!(found.iter().any(|(claim, report)| *claim == ordinary && exited(0)(report)), "{found:?}");
    if !found.iter().any(|(claim, report)| *claim == victim && report.is_end()) {
        peer.until(victim, exited(137)).await;
    }
    let sessions = peer.executor().sessions().unwrap();
    assert_eq!([glutton, victim].map(|claim| sessions.was_evicted(claim)), [false, true]);
    drop(sessions);
    peer.close().await;
}

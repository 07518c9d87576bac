//! Checks client histories of the lock group on real peers under faults: registers are linearizable, the lock is
//! exclusive, and fencing tokens increase.
//!
//! All clients use the host's clock, so the test knows the true order of events.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use etcd_client::{Client, Compare, CompareOp, Error, LockOptions, Txn, TxnOp};
use rialto_chaos::netns::{Lab, NetworkHandle, until};
use rialto_locks_sim::history::{Action, Op};
use rialto_locks_sim::linearizability::{Verdict, check};
use rialto_protocol::api::{Envelope, Locks, Machines};

use crate::{TIMEOUT, require_lab};

const ETCD: &str = "127.0.0.1:2379";
const KEYS: usize = 3;
/// Each set of keys is used for this many µs, because a long history of one key takes too long to check.
const AGE_US: usize = 5_000_000;
/// The request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const HOUR: i64 = 3_600;
const TTL_SECONDS: i64 = 3;
/// A holder relies on its lease for this long after requesting it.
const TRUSTED: Duration = Duration::from_millis(2_900);

/// The state that all clients share.
struct Stage {
    began: Instant,
    over: AtomicBool,
    /// A counter that makes every written value unique.
    numbers: AtomicU64,
}

impl Stage {
    fn now(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    fn is_over(&self) -> bool {
        self.over.load(SeqCst)
    }
}

/// One interval in which a client held the lock, in µs.
#[derive(Debug)]
struct Held {
    token: i64,
    from: u64,
    to: u64,
}

/// Runs a client in a machine's network namespace until it finishes.
fn live<T: Send>(at: &NetworkHandle, client: impl Future<Output = T> + Send) -> T {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    at.within(|| runtime().block_on(client)).unwrap()
}

/// Connects, retrying while the peer is down. Returns `None` when the test is over.
async fn connected(stage: &Stage) -> Option<Client> {
    while !stage.is_over() {
        match tokio::time::timeout(REQUEST_TIMEOUT, Client::connect([ETCD], None)).await {
            Ok(Ok(client)) => return Some(client),
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
    None
}

/// Reads, writes and swaps registers. An operation with an unknown outcome has no end time.
async fn run_register_client(stage: &Stage, seed: u64) -> Vec<(usize, Op)> {
    let mut reported = Vec::new();
    let mut rng = rialto_sim::SimRng::new(seed, "reckoner");
    while let Some(mut client) = connected(stage).await {
        loop {
            if stage.is_over() {
                return reported;
            }
            let number = 1 + stage.numbers.fetch_add(1, SeqCst);
            let key = stage.now() as usize / AGE_US * KEYS + rng.below(KEYS as u64) as usize;
            let wanted = match rng.below(3) {
                0 => Action::Read(0),
                1 => Action::Write(number),
                _ => Action::Swap(number.saturating_sub(1 + rng.below(6)), number, false),
            };
            let begun = stage.now();
            let answer = tokio::time::timeout(REQUEST_TIMEOUT, act(&mut client, key, wanted)).await;
            let ended = stage.now();
            match answer {
                Ok(Ok(act)) => reported.push((key, Op { begun, ended: Some(ended), act })),
                _ => {
                    let is_read = matches!(wanted, Action::Read(_));
                    reported.extend((!is_read).then_some((key, Op { begun, ended: None, act: wanted })));
                    // The peer may be down.
                    tokio::time::sleep(Duration::from_millis(200)).await;
                    break;
                }
            }
            tokio::time::sleep(Duration::from_millis(20 + rng.below(60))).await;
        }
    }
    reported
}

async fn act(client: &mut Client, key: usize, wanted: Action) -> Result<Action, Error> {
    let key = format!("number/{key}");
    Ok(match wanted {
        Action::Read(_) => {
            let found = client.get(key, None).await?;
            let number = found.kvs().first().and_then(|kv| kv.value_str().ok()?.parse().ok());
            Action::Read(number.unwrap_or(0))
        }
        Action::Write(number) => client.put(key, number.to_string(), None).await.map(|_| wanted)?,
        Action::Swap(old, new, _) => {
            let is_old = match old {
                0 => Compare::create_revision(key.clone(), CompareOp::Equal, 0),
                old => Compare::value(key.clone(), CompareOp::Equal, old.to_string()),
            };
            let swap = Txn::new().when([is_old]).and_then([TxnOp::put(key, new.to_string(), None)]);
            Action::Swap(old, new, client.txn(swap).await?.succeeded())
        }
    })
}

/// Repeatedly takes the lock, holds it briefly and releases it.
async fn hold(stage: &Stage, seed: u64) -> Vec<Held> {
    let mut all = Vec::new();
    let mut rng = rialto_sim::SimRng::new(seed, "holder");
    while let Some(mut client) = connected(stage).await {
        while !stage.is_over() {
            let for_ms = 10 + rng.below(150);
            match tokio::time::timeout(REQUEST_TIMEOUT, hold_once(stage, &mut client, for_ms)).await {
                Ok(Ok(held)) => all.extend(held),
                _ => {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                    break;
                }
            }
        }
    }
    all
}

async fn hold_once(stage: &Stage, client: &mut Client, for_ms: u64) -> Result<Option<Held>, Error> {
    let asked = stage.now();
    let lease = client.lease_grant(TTL_SECONDS, None).await?.id();
    let options = LockOptions::new().with_lease(lease);
    let key = client.lock("the-one", Some(options)).await?.key().to_vec();
    let found = client.get(key, None).await?;
    let from = stage.now();
    let until = asked + TRUSTED.as_micros() as u64;
    let Some(token) = found.kvs().first().map(|kv| kv.create_revision()).filter(|_| from < until) else {
        return Ok(None);
    };
    let to = until.min(from + for_ms * 1_000);
    tokio::time::sleep(Duration::from_micros(to - from)).await;
    // The client stops relying on the lock here, whether or not the revoke succeeds.
    let to = until.min(stage.now());
    let revoked = tokio::time::timeout(Duration::from_millis(500), client.lease_revoke(lease)).await;
    drop(revoked);
    Ok(Some(Held { token, from, to }))
}

/// Describes two holds that overlap or whose tokens are out of order.
fn overlap(all: &mut [Held]) -> Option<String> {
    all.sort_by_key(|held| held.token);
    let wrong = all.windows(2).find(|two| two[0].token == two[1].token || two[1].from < two[0].to);
    wrong.map(|two| format!("{:?} and {:?}", two[0], two[1]))
}

fn reported(lab: &Lab, at: usize) -> Result<Locks, String> {
    let answer = lab.machine(at).api::<Envelope<Locks>>("/v1/locks").map_err(|error| error.to_string())?;
    Ok(answer.data)
}

/// The leader as reported by machine `by`, once that machine sees a quorum.
fn leader(lab: &Lab, by: usize) -> usize {
    let leads = || {
        let reported = reported(lab, by)?;
        let name = reported.leader.clone().filter(|_| reported.quorum && reported.voters.len() >= 3);
        name.and_then(|name| lab.index_of(&name)).ok_or(format!("{reported:?}"))
    };
    until("a leader", TIMEOUT, leads).unwrap().0
}

#[test]
fn timed_histories_stay_valid_while_leaders_die_pause_and_are_partitioned() {
    histories(Duration::ZERO);
}

#[test]
#[ignore = "takes half an hour"]
fn histories_stay_valid_for_half_an_hour() {
    histories(Duration::from_secs(30 * 60));
}

/// Runs rounds of faults until `lasting` has passed, at least one, and checks the histories.
fn histories(lasting: Duration) {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(5).unwrap();
    lab.set_flags(&["--etcd", ETCD]);
    lab.machines().iter().for_each(|machine| machine.set_clock(0).unwrap());
    lab.found_with(3).unwrap();
    leader(&lab, 0);
    let (over, numbers) = (AtomicBool::new(false), AtomicU64::new(0));
    let stage = Stage { began: Instant::now(), over, numbers };
    let entrances: Vec<NetworkHandle> = (0..3).map(|at| lab.machine(at).entrance()).collect();
    let (histories, mut held) = std::thread::scope(|scope| {
        let stage = &stage;
        let register_clients: Vec<_> = (entrances.iter().cycle().take(4).enumerate())
            .map(|(nth, at)| scope.spawn(move || live(at, run_register_client(stage, nth as u64))))
            .collect();
        let holders: Vec<_> = (entrances.iter().enumerate())
            .map(|(nth, at)| scope.spawn(move || live(at, hold(stage, 10 + nth as u64))))
            .collect();
        // The guard stops the clients even if the test panics.
        let over = Over(stage);
        inject_faults(&mut lab, stage, lasting);
        drop(over);
        let histories = register_clients.into_iter().flat_map(|one| one.join().unwrap()).collect::<Vec<_>>();
        let held = holders.into_iter().flat_map(|one| one.join().unwrap()).collect::<Vec<_>>();
        (histories, held)
    });
    let unknown = histories.iter().filter(|(_, op)| op.ended.is_none()).count();
    let seconds = stage.began.elapsed().as_secs_f64();
    eprintln!("{} acts, {unknown} without an answer, {} holds, {seconds:.1} s", histories.len(), held.len());
    assert!(histories.len() > 300 && unknown > 0 && held.len() > 20, "clients must make progress and see faults");
    let mut keys: BTreeMap<usize, Vec<Op>> = BTreeMap::new();
    histories.iter().for_each(|(key, op)| keys.entry(*key).or_default().push(*op));
    for (key, ops) in &keys {
        assert!(check(ops) == Verdict::Linearizable, "{key}: {:?}: {ops:?}", check(ops));
    }
    assert_eq!(overlap(&mut held), None);
    // The checkers must detect a corrupted history.
    let stale = |op: &Op| Op { act: Action::Read(u64::MAX), ..*op };
    let ops = keys.get_mut(&0).expect("the first key was used");
    let read = ops.iter().position(|op| matches!(op.act, Action::Read(_))).expect("a read was recorded");
    ops[read] = stale(&ops[read]);
    assert_eq!(check(ops), Verdict::Violated);
    held[1].from = held[0].to - 1;
    assert!(overlap(&mut held).is_some());
}

struct Over<'a>(&'a Stage);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.over.store(true, SeqCst);
    }
}

/// Adds two peers, injects leader faults until `lasting` has passed, and then removes one peer.
fn inject_faults(lab: &mut Lab, stage: &Stage, lasting: Duration) {
    // The two new peers become voters after a delay.
    let token = lab.machine(0).invite(&["--uses", "2"]).unwrap();
    for at in 3..5 {
        lab.machine_mut(at).spawn(&["--join", &token]).unwrap();
    }
    loop {
        inject_faults_once(lab);
        if stage.began.elapsed() >= lasting {
            break;
        }
    }
    vote(lab, 5);
    // One peer is removed, and the group continues without it.
    let goes = lab.machine(4).name().to_string();
    lab.machine_mut(4).kill_peer();
    lab.machine(0).done(&["machine", "rm", "--force", &goes]).unwrap();
    // Four voters tolerate no more failures than three.
    vote(lab, 3);
}

/// Waits until the remaining voters all report this number of voters. A non-voter does not know the number.
fn vote(lab: &Lab, voters: usize) {
    let they_do = || {
        let reported: Vec<_> = (0..4).map(|at| reported(lab, at)).collect();
        let say_so =
            reported.iter().flatten().filter(|reported| reported.voters.len() == voters && reported.quorum).count();
        (say_so >= voters.min(reported.len())).then_some(()).ok_or_else(|| format!("{reported:?}"))
    };
    until(&format!("{voters} voters"), Duration::from_secs(90), they_do).unwrap();
}

/// Injects each kind of fault into the leader once.
fn inject_faults_once(lab: &mut Lab) {
    let pass = |ms| std::thread::sleep(Duration::from_millis(ms));
    pass(1_500);
    // Kill and restart the leader.
    let dies = leader(lab, 0);
    lab.machine_mut(dies).kill_peer();
    pass(1_500);
    lab.machine_mut(dies).start(&[]).unwrap();
    pass(1_000);
    // Pause the leader for longer than a lease.
    let stops = leader(lab, 0);
    lab.machine(stops).pause();
    pass(3_500);
    lab.machine(stops).resume();
    pass(1_000);
    // Isolate the leader together with its clients.
    let cut = leader(lab, 0);
    lab.isolate(cut).unwrap();
    pass(3_500);
    lab.heal().unwrap();
    // Cut one direction of a link.
    let leads = leader(lab, 0);
    lab.cut_one_way(leads, (leads + 1) % 3).unwrap();
    pass(1_500);
    lab.heal().unwrap();
    pass(1_000);
    // Set the leader's clock an hour ahead and another clock an hour back, then reset both.
    let leads = leader(lab, 0);
    let clocks = [(leads, HOUR), ((leads + 1) % 3, -HOUR)];
    for (at, seconds) in clocks {
        lab.machine(at).set_clock(seconds).unwrap();
    }
    // Each machine reports the other's offset from the majority's time, regardless of its own clock.
    clock_seen(lab, clocks[0].0, clocks[1].0, -HOUR);
    clock_seen(lab, clocks[1].0, clocks[0].0, HOUR);
    pass(1_000);
    for (at, _) in clocks {
        lab.machine(at).set_clock(0).unwrap();
    }
    clock_seen(lab, clocks[0].0, clocks[1].0, 0);
}

/// Waits until a machine reports this offset of another machine's clock from the majority's time.
fn clock_seen(lab: &Lab, at: usize, other: usize, seconds: i64) {
    let name = lab.machine(other).name();
    let seen = || {
        let reported = lab.machine(at).api::<Machines>("/v1/machines").map_err(|error| error.to_string())?;
        let row = reported.machines.into_iter().find(|row| row.name == name).ok_or("it is not known")?;
        let is_near = |offset_ms: i64| (offset_ms - seconds * 1_000).abs() < 5_000;
        row.clock_offset_ms.filter(|offset| is_near(*offset)).map(drop).ok_or(format!("{:?}", row.clock_offset_ms))
    };
    until("a clock that was set", TIMEOUT, seen).unwrap();
}

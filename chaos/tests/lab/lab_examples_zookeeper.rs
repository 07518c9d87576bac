//! `examples/zookeeper` on three peers: the ensemble forms by name, and keeps its data through a rolling restart and a
//! dead machine.

use rialto_chaos::netns::{Lab, example, until};

use crate::replicas::placement;
use crate::slow::{SLOW, rialto};
use crate::{images, live, three};

/// Runs a command of ZooKeeper's client in a replica, against that replica's server, until it prints `expected`.
fn client(lab: &Lab, at: usize, slot: u32, command: &str, expected: &str) {
    let script = format!("zkCli.sh -server zk-{slot} {command} 2>&1; true");
    let probe = || {
        let printed = rialto(lab, at, &["exec", &format!("ensemble.zk.{slot}"), "--", "sh", "-c", &script])?;
        if printed.lines().any(|line| line.ends_with(expected)) { Ok(()) } else { Err(printed) }
    };
    until(command, SLOW, probe).unwrap();
}

fn mode(lab: &Lab, at: usize, slot: u32) -> String {
    let script = "exec 3<>/dev/tcp/127.0.0.1/2181 && echo srvr >&3 && sed -n 's/^Mode: //p' <&3";
    let printed = rialto(lab, at, &["exec", &format!("ensemble.zk.{slot}"), "--", "bash", "-c", script]);
    printed.unwrap_or_default().trim().to_owned()
}

/// Waits until the slots have one leader and otherwise followers. Returns the leader's slot.
fn leader_of(lab: &Lab, at: usize, slots: &[u32]) -> u32 {
    let probe = || {
        let mut modes: Vec<(String, u32)> = slots.iter().map(|slot| (mode(lab, at, *slot), *slot)).collect();
        modes.sort();
        match modes.split_last() {
            Some(((last, slot), rest)) if last == "leader" && rest.iter().all(|(mode, _)| mode == "follower") => {
                Ok(*slot)
            }
            _ => Err(format!("{modes:?}")),
        }
    };
    until("one leader", SLOW, probe).unwrap().0
}

#[test]
#[ignore = "builds an image from Debian's packages"]
fn the_ensemble_survives_a_rolling_restart_and_a_dead_machine() {
    let Some(mut lab) = three() else { return };
    if !images::import(&lab, &["zookeeper"]) {
        return;
    }
    let file = example("zookeeper/compose.yaml");
    rialto(&lab, 0, &["deploy", "--timeout", "280s", "-f", &file.to_string_lossy()]).unwrap();
    leader_of(&lab, 0, &[1, 2, 3]);
    client(&lab, 0, 1, "create /before one", "/before");

    let before = placement(&lab, 0, "ensemble");
    rialto(&lab, 0, &["restart", "--timeout", "280s", "ensemble.zk"]).unwrap();
    let leader = leader_of(&lab, 0, &[1, 2, 3]);
    let after = placement(&lab, 0, "ensemble");
    assert!(before.iter().zip(&after).all(|(old, new)| old.0 == new.0 && old.1 != new.1), "{before:?} {after:?}");
    client(&lab, 0, 3, "get /before", "one");

    let survivors: Vec<u32> = (1..=3).filter(|slot| *slot != leader).collect();
    let (dead, at) = (after[leader as usize - 1].0, after[survivors[0] as usize - 1].0);
    lab.die(dead).unwrap();
    leader_of(&lab, at, &survivors);
    client(&lab, at, survivors[0], "create /during two", "/during");
    client(&lab, at, survivors[1], "get /before", "one");

    // The replica returns to its volume, and catches up.
    lab.revive(dead).unwrap();
    leader_of(&lab, at, &[1, 2, 3]);
    client(&lab, at, leader, "get /during", "two");

    // With every server stopped, the data can come only from the volumes.
    rialto(&lab, at, &["scale", "ensemble.zk=0"]).unwrap();
    lab.machine(at).ps_until("no replica", SLOW, |rows| live(rows, "ensemble").is_empty()).unwrap();
    rialto(&lab, at, &["scale", "ensemble.zk=3"]).unwrap();
    client(&lab, at, 2, "ls /", "[before, during, zookeeper]");
}

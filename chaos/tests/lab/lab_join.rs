//! Joining a cluster: valid and invalid tokens, removed machines and stale data directories.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use rialto_chaos::netns::until;

use crate::{TIMEOUT, cluster_of, exactly, three, three_with_web};

const PEER_PORT: u16 = 7400;

#[test]
fn a_valid_token_joins_through_any_peer_and_invalid_tokens_do_not() {
    let Some(mut lab) = cluster_of(3, 4) else { return };

    // A malformed token stops the peer with an error message.
    let output = lab.machine(3).start_in_vain(&["--join", "rialto1.bm8"], Duration::from_secs(10)).unwrap();
    assert_ne!(output.code, 0);
    assert!(output.stderr.contains("--join") && !output.stderr.contains("panicked"), "{output:?}");

    // An expired token is rejected on every retry.
    let stale = lab.machine(0).invite(&["--ttl", "1s"]).unwrap();
    std::thread::sleep(Duration::from_millis(1500));
    lab.machine_mut(3).spawn(&["--join", &stale]).unwrap();
    let refused = || {
        let refused: u64 = lab.machine(0).status().map(|status| status.refused.values().sum()).unwrap_or(0);
        if refused > 0 { Ok(()) } else { Err("nothing counted".into()) }
    };
    until("the refusal counted", TIMEOUT, refused).unwrap();
    assert_eq!(lab.machine(0).status().unwrap().machines_known, 3);
    lab.machine_mut(3).kill_peer();

    // A peer that creates its own cluster stays separate.
    std::fs::remove_dir_all(lab.machine(3).data()).unwrap();
    lab.machine_mut(3).start(&[]).unwrap();
    lab.machine(3).sees(1, TIMEOUT).unwrap();
    lab.machine(3).done(&["run", "host", "--", "true"]).unwrap();
    assert_eq!(lab.machine(0).status().unwrap().machines_known, 3);
    lab.machine_mut(3).kill_peer();

    // Random bytes on the peer port do no harm.
    let target = SocketAddr::from((lab.machine(0).address(), PEER_PORT));
    let noise = || -> std::io::Result<()> {
        let mut stream = TcpStream::connect_timeout(&target, Duration::from_secs(2))?;
        let junk: Vec<u8> = (0..65536_u32).map(|at| (at.wrapping_mul(2654435761) >> 24) as u8).collect();
        // The peer may close the connection before reading everything.
        stream.write_all(&junk).ok();
        Ok(())
    };
    for _ in 0..20 {
        lab.machine(3).within(noise).unwrap().unwrap();
    }

    // A valid token from any peer works with an empty data directory.
    std::fs::remove_dir_all(lab.machine(3).data()).unwrap();
    let token = lab.machine(2).invite(&["--uses", "1"]).unwrap();
    lab.machine_mut(3).start(&["--join", &token]).unwrap();
    for machine in lab.machines() {
        machine.sees(4, TIMEOUT).unwrap();
    }
    assert!(!lab.machine(0).log().contains("panicked"));
}

#[test]
fn a_peer_that_fails_after_admission_restarts_without_a_token() {
    let Some(mut lab) = cluster_of(2, 3) else { return };
    let token = lab.machine(0).invite(&["--uses", "1"]).unwrap();
    // No machine has this address, so the peer is admitted and then fails to bind it.
    let wrong = ["--join", &token, "--api", "203.0.113.9:7401"];
    let output = lab.machine(2).start_in_vain(&wrong, TIMEOUT).unwrap();
    assert!(output.code == 1 && output.stderr.contains("--api"), "{output:?}");
    lab.machine_mut(2).start(&[]).unwrap();
    for machine in lab.machines() {
        machine.sees(3, TIMEOUT).unwrap();
    }
}

#[test]
fn a_removed_machine_reports_its_removal_and_the_remedy() {
    let Some(mut lab) = three() else { return };
    lab.machine_mut(2).stop(TIMEOUT).unwrap();
    lab.machine(0).done(&["machine", "rm", "--force", lab.machine(2).name()]).unwrap();
    lab.machine_mut(2).start(&[]).unwrap();
    let reported = || {
        let warnings = lab.machine(2).status().map_err(|error| error.to_string())?.warnings;
        let way_out = format!("move {} away and join again", lab.machine(2).data().display());
        if warnings.iter().any(|warning| warning.contains(&way_out)) { Ok(()) } else { Err(format!("{warnings:?}")) }
    };
    until("word of the removal", TIMEOUT, reported).unwrap();
}

#[test]
fn a_peer_with_a_stale_ledger_stops_its_tasks_and_exits() {
    let Some(mut lab) = three_with_web() else { return };
    let ledger = lab.machine(2).data().join("ledger.redb");
    let old = lab.folder().join("old.redb");
    lab.machine_mut(2).stop(TIMEOUT).unwrap();
    std::fs::copy(&ledger, &old).unwrap();
    lab.machine_mut(2).start(&[]).unwrap();
    lab.machine(0).sees(3, TIMEOUT).unwrap();
    // The other peers now hold records of this peer that the old copy lacks.
    lab.machine(2).done(&["run", "host", "--", "true"]).unwrap();
    lab.machine_mut(2).kill_peer();
    assert!(!lab.machine(2).processes_named("httpd").is_empty(), "its tasks go on without it");

    std::fs::copy(&old, &ledger).unwrap();
    lab.machine_mut(2).spawn(&[]).unwrap();
    let gone = || match lab.machine(2).processes_named("httpd").len() {
        0 => Ok(()),
        left => Err(format!("{left} tasks run")),
    };
    until("the end of its tasks", TIMEOUT, gone).unwrap();
    let retired = || match lab.machine(2).log().contains("this peer's identity is retired") {
        true => Ok(()),
        false => Err(lab.machine(2).last_words(3)),
    };
    until("its last word", TIMEOUT, retired).unwrap();
    lab.machine(0).ps_until("others in their places", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();
}

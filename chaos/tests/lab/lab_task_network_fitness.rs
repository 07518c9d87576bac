//! A machine whose task network is broken: for good, or for a moment.

use std::os::unix::fs::PermissionsExt;

use rialto_chaos::netns::{run_within, until};
use rialto_protocol::api::TaskRow;

use crate::{TIMEOUT, app_file, cluster_of, exactly, live, tool};

/// Imitates a kernel without `numgen` while the file `NFT.broken` exists. Only services with several tasks use it.
const NFT: &str = r#"#!/bin/sh
[ "$1" != --interactive ] || exit 1
[ "$1" = -f ] && [ -e "$0.broken" ] || exec REAL "$@"
script=$(cat)
case $script in *numgen*) echo 'Error: No such file or directory' >&2; exit 1 ;; esac
printf '%s\n' "$script" | REAL "$@"
"#;

const SLEEPERS: &str = "\
services:
  sleeper: {image: host, command: [sleep, '999'], stop_grace_period: 0s, deploy: {replicas: 4}}
";

#[test]
fn a_machine_without_an_nftables_feature_gets_no_tasks_until_it_is_cured() {
    let Some(real) = tool("nft") else { return };
    let Some(mut lab) = cluster_of(1, 2) else { return };
    let bin = lab.folder().join("bin");
    std::fs::create_dir_all(&bin).unwrap();
    std::fs::write(bin.join("nft"), NFT.replace("REAL", &real.to_string_lossy())).unwrap();
    std::fs::set_permissions(bin.join("nft"), std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::write(bin.join("nft.broken"), "").unwrap();

    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let token = lab.machine(0).invite(&[]).unwrap();
    lab.machine_mut(1).spawn_with_variables(&["--join", &token], &[("PATH", &path)]).unwrap();
    lab.machine_mut(1).ready().unwrap();
    let (fit, unfit) = (lab.machine(0), lab.machine(1));
    fit.sees(2, TIMEOUT).unwrap();

    let file = app_file(&lab, "shop", SLEEPERS);
    fit.set_up(&["deploy", "--app", "shop", "-f", &file.to_string_lossy()]).unwrap();
    let (rows, _) = fit.ps_until("four tasks", TIMEOUT, |rows| exactly(rows, "shop", 4)).unwrap();
    let is_first_on_fit = |row: &&TaskRow| row.machine.as_deref() == Some(fit.name()) && row.attempt == 1;
    assert!(live(&rows, "shop").iter().all(is_first_on_fit), "{rows:?}");

    let doctor = || unfit.cli(&["doctor", "--no-probe"]).unwrap();
    let output = doctor();
    assert!(output.code == 1 && output.stdout.contains("modprobe nft_numgen"), "{output:?}");

    std::fs::remove_file(bin.join("nft.broken")).unwrap();
    let is_cured = || {
        let output = doctor();
        if output.stdout.contains("cannot set up the task network") || output.stdout.contains("numgen") {
            return Err(format!("{output:?}"));
        }
        Ok(())
    };
    until("the cure", 2 * TIMEOUT, is_cured).unwrap();
}

#[test]
fn a_job_runs_once_although_its_bridge_is_deleted() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    machine.done(&["run", "host", "--", "true"]).unwrap();

    // Repairs that follow each other get slower, so the later jobs find no bridge.
    let delete = "for name in $(ip -br link show type bridge | cut -d ' ' -f 1); do ip link del $name; done";
    for _ in 0..4 {
        run_within(machine.inside("sh").args(["-ec", delete]), TIMEOUT).unwrap().ok().unwrap();
        assert_eq!(machine.done(&["run", "host", "--", "echo", "ran"]).unwrap().stdout, "ran\n");
    }
}

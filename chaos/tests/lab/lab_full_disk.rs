//! A peer whose disk is full says so, and recovers when space returns.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use rialto_chaos::netns::{Lab, until};
use serde_json::Value;

use crate::{TIMEOUT, app_file, require_lab};

#[test]
fn a_full_disk_is_reported_and_timeouts_hold() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    lab.set_flags(&["--executor", "null"]);
    // The tmpfs disappears with the machine's mount namespace.
    let data = lab.machine(0).data();
    fs::create_dir_all(&data).unwrap();
    let options = ["-t", "tmpfs", "-o", "mode=700,size=16m", "data"];
    assert!(lab.machine(0).inside("mount").args(options).arg(&data).status().unwrap().success());
    lab.found().unwrap();
    let machine = lab.machine(0);
    let is_warned = || machine.status().unwrap().warnings.iter().any(|warning| warning.contains("is full"));
    let health = || machine.api::<Value>("/v1/healthz").unwrap();
    assert!(!is_warned());

    let filler = PathBuf::from(format!("/proc/{}/root{}/filler", machine.pid().unwrap(), data.display()));
    assert!(fs::File::create(&filler).unwrap().write_all(&vec![1; 17 << 20]).is_err());
    assert!(is_warned());
    assert_eq!(health()["where"], "disk");
    // The change must not compress, so that it does not fit into the ledger's free pages.
    let noise: String = (0..6_000_u64).map(|n| format!("{:x}", (n * n).wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    let variables: Vec<String> = (0..5).map(|n| format!("V{n}: x{}", &noise[n * 16_000..][..16_000])).collect();
    // Every app must fit, however many it takes to fill the log.
    let small = "deploy: {resources: {reservations: {cpus: '0.005', memory: 4m}}}";
    let environment = variables.join(", ");
    let text =
        format!("services:\n  web: {{image: host, command: forever, {small}, environment: {{{environment}}}}}\n");
    let file = app_file(&lab, "shop", &text);
    let deploy = |app: &str| {
        machine.cli(&["deploy", "--detach", "--app", app, "-f", &file.to_string_lossy(), "--timeout", "2s"]).unwrap()
    };
    // The write-ahead log is preallocated, so it may still have room for some changes.
    let mut deploys = (0..100).map(|number| format!("shop{number}")).map(|app| (deploy(&app), app));
    let (late, app) = deploys.find(|(output, _)| output.code != 0).expect("the log fills up");
    assert!(late.code == 6 && late.stderr.contains("is full") && late.took < Duration::from_secs(15), "{late:?}");

    fs::remove_file(&filler).unwrap();
    let is_healthy = || if health()["status"] == "ok" { Ok(()) } else { Err(health().to_string()) };
    until("a healthy peer", TIMEOUT, is_healthy).unwrap();
    machine.done(&["wait", &app, "--timeout", "30s"]).unwrap();
    assert!(!is_warned());
}

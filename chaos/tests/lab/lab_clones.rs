//! A cloned machine does not run a task twice or take the original's volumes, and new hardware can be confirmed.

use std::time::Duration;

use rialto_chaos::netns::{Hardware, Lab, run, until};

use crate::{TIMEOUT, app_file, cluster_of, exactly};

const ORIGINAL: usize = 1;
const COPY: usize = 3;
const APP: &str = "services:
  db:
    image: host
    command: [sh, -c, 'echo started >> /data/starts; exec sleep 3600']
    stop_grace_period: 1s
    volumes: ['data:/data']
volumes: {data: {}}
";

fn deploy_database(lab: &Lab, on: usize) {
    lab.machine(0).done(&["volume", "create", "shop/data", "--machine", lab.machine(on).name()]).unwrap();
    let file = app_file(lab, "shop", APP);
    lab.machine(0).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    wait_for_starts(lab, on, 1);
}

/// How often the database has started on a machine's copy of the volume.
fn starts(lab: &Lab, at: usize) -> usize {
    let volumes = std::fs::read_dir(lab.machine(at).data().join("volumes")).unwrap().flatten();
    let logs = volumes.filter_map(|volume| std::fs::read_to_string(volume.path().join("data/starts")).ok());
    logs.map(|log| log.lines().count()).sum()
}

fn wait_for_starts(lab: &Lab, at: usize, count: usize) {
    let started = || if starts(lab, at) == count { Ok(()) } else { Err(format!("{} starts", starts(lab, at))) };
    until("the database", TIMEOUT, started).unwrap();
    lab.machine(0).ps_until("the database", TIMEOUT, |rows| exactly(rows, "shop", 1)).unwrap();
}

fn wait_for_warning(lab: &Lab, at: usize, text: &str) {
    until(text, TIMEOUT, || {
        let warnings = lab.machine(at).status().map_err(|error| error.to_string())?.warnings;
        if warnings.iter().any(|warning| warning.contains(text)) { Ok(()) } else { Err(format!("{warnings:?}")) }
    })
    .unwrap();
}

fn assert_copy_retires(lab: &mut Lab) {
    assert_eq!(lab.machine_mut(COPY).wait_for_exit(TIMEOUT).unwrap(), 3);
    let message = lab.machine(COPY).last_words(1);
    assert!(message.contains("clone") && message.contains("rialtod --join TOKEN"), "{message}");
    assert_eq!(lab.machine(COPY).processes_named("sleep").len(), 1, "only the lab's own process is left");
    assert_eq!(lab.machine_mut(ORIGINAL).exit_code(), None);
}

#[test]
fn a_clone_yields_to_the_original_and_joins_as_a_new_machine() {
    let Some(mut lab) = cluster_of(3, 4) else { return };
    deploy_database(&lab, ORIGINAL);

    // An exact copy of the running machine starts. Its task directory names the original's processes.
    lab.clone_machine(ORIGINAL, COPY, Hardware::Same).unwrap();
    let boot_id = |at: usize| lab.machine(at).data().with_file_name("boot_id");
    std::fs::write(boot_id(COPY), std::fs::read(boot_id(ORIGINAL)).unwrap()).unwrap();
    let processes = lab.machine(ORIGINAL).processes_named("sleep");
    lab.machine_mut(COPY).spawn(&[]).unwrap();
    assert_copy_retires(&mut lab);
    assert_eq!(lab.machine(ORIGINAL).processes_named("sleep"), processes);
    assert_eq!((starts(&lab, ORIGINAL), starts(&lab, COPY)), (1, 1));

    // A copy of the stopped machine starts first and writes records, among them a deploy.
    lab.die(ORIGINAL).unwrap();
    lab.clone_machine(ORIGINAL, COPY, Hardware::Changed).unwrap();
    lab.machine_mut(COPY).start(&[]).unwrap();
    wait_for_warning(&lab, 0, "rialto machine confirm m4");
    let file = app_file(
        &lab,
        "web",
        "services:\n  web:\n    image: host\n    command: [sleep, '3600']\n    stop_grace_period: 1s\n",
    );
    lab.machine(COPY).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "web"]).unwrap();
    lab.revive(ORIGINAL).unwrap();
    assert_copy_retires(&mut lab);
    wait_for_starts(&lab, ORIGINAL, 2);
    assert_eq!(starts(&lab, COPY), 1);

    let token = lab.machine(0).invite(&[]).unwrap();
    lab.machine_mut(COPY).rejoin(&token).unwrap();
    for machine in lab.machines() {
        machine.sees(4, TIMEOUT).unwrap();
        let is_right = |rows: &[_]| exactly(rows, "shop", 1) && exactly(rows, "web", 1);
        machine.ps_until("both apps", TIMEOUT, is_right).unwrap();
    }
    lab.machine(ORIGINAL).done(&["lock", "after-the-clone", "--", "true"]).unwrap();
}

#[test]
fn a_single_machine_with_a_new_card_needs_a_confirmation_only_if_its_files_were_copied() {
    let Some(mut lab) = cluster_of(1, 1) else { return };
    deploy_database(&lab, 0);
    lab.die(0).unwrap();
    lab.machine_mut(0).replace_card();
    lab.revive(0).unwrap();
    wait_for_starts(&lab, 0, 2);

    lab.die(0).unwrap();
    let (data, original) = (lab.machine(0).data(), lab.folder().join("original"));
    std::fs::rename(&data, &original).unwrap();
    run("cp", &["-ax", &original.to_string_lossy(), &data.to_string_lossy()]).unwrap();
    lab.machine_mut(0).replace_card();
    lab.revive(0).unwrap();
    wait_for_warning(&lab, 0, "the MAC address of m1 changed");
    let is_declined = |rows: &[rialto_protocol::api::TaskRow]| {
        rows.iter().any(|row| row.reason.as_ref().is_some_and(|reason| reason.contains("not confirmed")))
    };
    lab.machine(0).ps_until("the reason", TIMEOUT, is_declined).unwrap();
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(starts(&lab, 0), 2);

    let confirmed = lab.machine(0).done(&["machine", "confirm", "m1"]).unwrap();
    assert!(confirmed.stderr.contains("confirmed the new hardware of m1"), "{confirmed:?}");
    wait_for_starts(&lab, 0, 3);
    // The process writes before its peer learns that it runs.
    lab.machine(0).ps_until("the task", TIMEOUT, |rows| rows.iter().any(|row| row.state == "running")).unwrap();
    assert_eq!(lab.machine(0).status().unwrap().warnings, [] as [String; 0]);
}

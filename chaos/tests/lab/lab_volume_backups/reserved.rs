//! System tasks run on a fully reserved machine, in a namespace that has reached its hard limit. A user can remove one.

use rialto_chaos::netns::GitServer;
use rialto_protocol::api::{TaskRow, has_ended};

use super::{PASSWORD, back_up_until, machines, set_secret};
use crate::{TIMEOUT, app_file, wait_for_output};

const APP: &str = "services:
  db:
    image: host
    command: [sleep, '3600']
    stop_grace_period: 0s
    volumes: ['data:/data']
    deploy: {resources: {reservations: {cpus: '1'}}}
secrets: {key: {external: true}}
volumes:
  data: {x-rialto: {backup: {secret: key, to: 'TARGET', schedule: '0 0 29 2 *'}}}
";

#[test]
fn a_source_and_a_backup_need_no_room_and_no_quota() {
    let Some((mut lab, target)) = machines(1) else { return };
    let to = target.to_str().unwrap();
    lab.set_flags(&["--cpus", "1"]);
    lab.found().unwrap();
    let machine = lab.machine(0);
    let limit = ["namespace", "set", "default", "--limit", "cpus=1", "--hard"];
    wait_for_output("the limit", machine, &limit, |output| output.code == 0);
    set_secret(&lab, "default", &format!("RESTIC_PASSWORD={PASSWORD}\n"));
    let login = lab.folder().join("login");
    std::fs::write(&login, GitServer::LOGIN).unwrap();
    machine.done(&["secret", "set", "login", login.to_str().unwrap()]).unwrap();
    let server = GitServer::start(&lab, machine).unwrap();
    server.commit("Reserve everything", &[("compose.yaml", &APP.replace("TARGET", to))]).unwrap();
    server.push().unwrap();

    // The database starts beside the task of git.
    machine.done(&["source", "add", "shop", "--repo", &server.url(), "--secret", "login"]).unwrap();
    wait_for_output("the database", machine, &["exec", "shop.db", "--", "touch", "/data/f"], |output| output.code == 0);

    // New tasks of git and restic start beside the database.
    let git = machine.ps().unwrap().into_iter().find(|row| row.service == "git" && row.state == "running").unwrap();
    let scaled = machine.cli(&["scale", &format!("{}.git=9", git.app)]).unwrap();
    assert!(scaled.stderr.contains("is a system task"), "{scaled:?}");
    let restarted = machine.cli(&["restart", &git.task]).unwrap();
    assert!(restarted.stderr.contains("is a system task"), "{restarted:?}");
    machine.done(&["rm", "--yes", &git.app]).unwrap();
    machine.done(&["source", "sync", "shop"]).unwrap();
    back_up_until(machine, "default", "shop/data", |output| output.code == 0);

    let is_restic = |row: &TaskRow| row.service == "restic";
    machine
        .ps_until("the end of restic", TIMEOUT, |rows| rows.iter().all(|row| !is_restic(row) || has_ended(row)))
        .unwrap();
    assert!(!machine.done(&["ps"]).unwrap().stdout.contains("restic"));
    assert!(machine.done(&["ps", "--all"]).unwrap().stdout.contains("restic"));
    assert!(machine.json::<Vec<TaskRow>>(&["ps"]).unwrap().iter().any(is_restic));
}

#[test]
fn removing_the_task_of_restic_ends_a_backup_whose_dump_hangs() {
    let Some((mut lab, target)) = machines(1) else { return };
    lab.found().unwrap();
    let machine = lab.machine(0);
    set_secret(&lab, "default", &format!("RESTIC_PASSWORD={PASSWORD}\n"));
    let dump = "dump: [sh, -c, 'echo rows; if mv /data/hang /data/first; then exec sleep 3600; fi'], secret:";
    let file = app_file(&lab, "shop", &APP.replace("secret:", dump).replace("TARGET", target.to_str().unwrap()));
    machine.set_up(&["deploy", "--app", "shop", "-f", file.to_str().unwrap()]).unwrap();
    // After this one, the volume gets no backup by itself.
    back_up_until(machine, "default", "shop/data", |output| output.code == 0);
    machine.done(&["exec", "shop.db", "--", "touch", "/data/hang"]).unwrap();
    let mut first = machine.cli_command(&["volume", "backup", "shop/data", "--now"]).spawn().unwrap();
    wait_for_output("the dump", machine, &["exec", "shop.db", "--", "ls", "/data/first"], |output| output.code == 0);

    let restic = machine.ps().unwrap().into_iter().find(|row| row.service == "restic" && row.state == "running");
    machine.done(&["rm", "--yes", &restic.unwrap().app]).unwrap();
    back_up_until(machine, "default", "shop/data", |output| output.code == 0);
    assert!(!first.wait().unwrap().success());
}

//! A drill proves that the backups of an app restore, and leaves the app and the cluster as they were.

use std::process::Stdio;

use rialto_chaos::netns::until;
use rialto_protocol::api::{DrillStatus, TypedStatus};

use super::PASSWORD;
use super::apps::Cluster;
use super::databases::postgresql;
use super::repositories::{PATIENCE, assert_fails};
use crate::polling::eventually;
use crate::restic_keys::cheapen_keys;

/// The service `web` is healthy only if it has its data and reaches `db`.
const APP: &str = "services:
  db:
    image: host
    command: [busybox, httpd, -f, -p, '8000', -h, /data]
    stop_grace_period: 0s
    ports: ['8080:8000']
    volumes: ['data:/data']
  web:
    image: host
    command: [sleep, '3600']
    stop_grace_period: 0s
    healthcheck: {test: 'busybox nc -w 1 db 8000 </dev/null', interval: 1s}
    x-rialto: {drill: {DRILL}}
secrets: {key: {external: true}}
volumes:
  data: {x-rialto: {BACKUP}}
";

/// Each row of the table names an upload, and has its checksum.
const WITH_UPLOADS: &str = "services:
  db:
    image: host
    environment: {PATH: 'PROGRAMS:/usr/bin:/bin', PGDATA: /data, PGHOST: /tmp, PGUSER: postgres}
    command:
      - sh
      - -ec
      - |
        run='setpriv --reuid nobody --regid nogroup --clear-groups'
        [ -e /data/PG_VERSION ] || { chown nobody /data; $$run initdb -k -U postgres -A trust; }
        exec $$run postgres -k /tmp -c shared_buffers=32MB
    stop_signal: SIGINT
    healthcheck: {test: [CMD, pg_isready], interval: 1s, start_period: 120s}
    volumes: ['data:/data', 'uploads:/uploads']
    x-rialto:
      drill:
        command: [sh, -ec, 'psql -XAtc \"table uploads\" | sha256sum --quiet -c']
        load: [psql, -q, -vON_ERROR_STOP=1]
secrets: {key: {external: true}}
volumes:
  data: {x-rialto: {backup: {PLACE, DUMP}}}
  uploads: {x-rialto: {BACKUP}}
";
const UPLOAD: &str = "for n in $(seq 100000); do head -c 9000 /dev/urandom >/uploads/$n; \
    psql -qc \"insert into uploads values ('$(sha256sum /uploads/$n)')\"; [ -e /tmp/enough ] && break; done; true";

/// The apps, the volumes, the secrets and the live tasks.
fn inventory(cluster: &Cluster) -> Vec<String> {
    let first_words = |line: &str| {
        let listed = cluster.rialto(line).ok().unwrap().stdout;
        listed.lines().filter_map(|row| row.split(' ').next().map(String::from)).collect::<Vec<_>>()
    };
    let tasks = cluster.lab.machine(0).ps().unwrap().into_iter().filter(|row| row.state == "running");
    let names = ["app ls", "volume ls", "secret ls"].into_iter().flat_map(first_words);
    names.chain(tasks.filter(|row| !row.app.starts_with("run-")).filter_map(|row| row.claim)).collect()
}

fn wait_for_inventory(cluster: &Cluster, expected: &[String]) {
    let probe = || Some(inventory(cluster)).filter(|found| found != expected).map_or(Ok(()), |f| Err(format!("{f:?}")));
    eventually(&format!("only {expected:?}"), PATIENCE, probe).unwrap();
}

fn wait_for_status(cluster: &Cluster, is_expected: impl Fn(&DrillStatus) -> bool) {
    let probe = || {
        let drills = cluster.lab.machine(0).api::<TypedStatus>("/v1/status").map(|status| status.drills);
        if drills.as_ref().is_ok_and(|all| all.iter().any(&is_expected)) { Ok(()) } else { Err(format!("{drills:?}")) }
    };
    until("the status of the drill", PATIENCE, probe).unwrap();
}

#[test]
fn a_drill_runs_an_isolated_copy_and_removes_it() {
    let Some(cluster) = Cluster::start(1) else { return };
    cluster.deploy(&APP.replace("DRILL", ""));
    cluster.exec("shop.db", "echo saved >/data/order");
    cluster.rialto("volume backup shop/data --now").ok().unwrap();
    cheapen_keys(&cluster.lab, &cluster.target, PASSWORD);
    cluster.exec("shop.db", "echo live >/data/order");
    let before = inventory(&cluster);

    let address = cluster.lab.machine(0).address();
    let live = cluster.exec("shop.web", "getent hosts db | cut -d ' ' -f 1");
    let script = format!(
        "for at in db:8000 {}:8000 {address}:8080; do \
         timeout 2 busybox wget -qO- http://$at/order 2>/dev/null || echo none; done",
        live.trim()
    );
    assert_eq!(cluster.exec("shop.web", &script), "live\nlive\nlive\n");
    let drilled = cluster.run(&["app", "drill", "shop.web", "--", "sh", "-c", &script]).ok().unwrap();
    assert_eq!(drilled.stdout, "saved\nnone\nnone\n");
    wait_for_inventory(&cluster, &before);
    assert!(cluster.rialto("status").stdout.contains("restored "));

    assert_fails(&cluster.rialto("app drill shop.db -- rm /data/order /data/missing"), "exited with code 1");
    assert_eq!(cluster.exec("shop.db", "cat /data/order"), "live\n");
    assert!(cluster.lab.machine(0).status().unwrap().warnings.concat().contains("exited with code 1"));

    cluster.deploy(&APP.replace("DRILL", "schedule: '*/10 * * * * *'"));
    wait_for_status(&cluster, |drill| drill.running_on.is_some());
    // This request meets the scheduled drill. Another command must not get that drill's result.
    assert_fails(&cluster.rialto("app drill shop.db -- false"), "exited with code 1");
    wait_for_status(&cluster, |drill| drill.running_on.is_some());
    cluster.rialto("app drill shop").ok().unwrap();
    wait_for_status(&cluster, |drill| drill.error.is_none() && drill.took_ms.is_some());
    cluster.deploy(&APP.replace("DRILL", ""));
    wait_for_inventory(&cluster, &before);
}

#[test]
fn the_copy_of_an_interrupted_drill_is_removed() {
    let Some(mut cluster) = Cluster::start(1) else { return };
    cluster.deploy(&APP.replace("DRILL", ""));
    cluster.rialto("volume backup shop/data --now").ok().unwrap();
    let before = inventory(&cluster);
    let mut drill = cluster.lab.machine(0).cli_command(&["app", "drill", "shop.db", "--", "sleep", "600"]);
    let mut drill = drill.stderr(Stdio::null()).spawn().unwrap();
    let is_up = |row: &rialto_protocol::api::TaskRow| row.app.starts_with("drill-") && row.state == "running";
    cluster.lab.machine(0).ps_until("the copy", PATIENCE, |rows| rows.iter().any(is_up)).unwrap();

    cluster.lab.machine_mut(0).kill_peer();
    assert!(!drill.wait().unwrap().success());
    cluster.lab.machine_mut(0).start(&[]).unwrap();
    wait_for_inventory(&cluster, &before);
    cluster.rialto("app drill shop").ok().unwrap();
}

#[test]
#[ignore = "takes minutes"]
fn a_drill_of_postgresql_with_uploads_fails_only_on_a_damaged_backup() {
    let Some(programs) = postgresql() else { return };
    let Some(cluster) = Cluster::start(3) else { return };
    let app = WITH_UPLOADS.replace("PROGRAMS", &programs);
    cluster.deploy(&app.replace("DUMP", ""));
    cluster.exec("shop", "psql -c 'create table uploads (line text)'");
    let mut load = cluster.lab.machine(0).cli_command(&["exec", "shop", "--", "sh", "-ec", UPLOAD]).spawn().unwrap();
    cluster.exec("shop", "test -e /uploads/20");
    let before = inventory(&cluster);

    cluster.rialto("app backup shop").ok().unwrap();
    cluster.rialto("app drill shop --from latest").ok().unwrap();
    wait_for_inventory(&cluster, &before);

    // The uploads are backed up after the dump, so they have every file that it names.
    cluster.deploy(&app.replace("DUMP", "dump: [pg_dump, postgres]"));
    for volume in ["data", "uploads"] {
        cluster.rialto(&format!("volume backup shop/{volume} --now")).ok().unwrap();
    }
    assert!(cluster.rialto("app drill shop").ok().unwrap().stderr.contains("loading the dump"));

    cluster.damage("shop/uploads");
    assert_fails(&cluster.rialto("app drill shop --from latest"), "cannot restore volume shop/uploads");
    wait_for_inventory(&cluster, &before);
    assert!(load.try_wait().unwrap().is_none(), "a drill has disturbed the live app");
    cluster.exec("shop", "touch /tmp/enough");
    assert!(load.wait().unwrap().success());
    assert_eq!(cluster.exec("shop", "psql -XAtc 'table uploads' | sha256sum --quiet -c; echo intact"), "intact\n");
}

//! Paths beside the Compose file, and `build`, on real peers.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::PathBuf;
use std::process::Command;

use rialto_chaos::netns::{Lab, Machine, Output, run_within, until};
use rialto_protocol::api::{BACKUP_PASSPHRASE_VARIABLE, History, ImageRow, VolumeRow};

use crate::builder::with_buildah;
use crate::{TIMEOUT, cluster_of, in_namespace, live, three};

/// The keys of a service that only waits.
const IDLE: &str = "image: host, command: sleep 3600, stop_grace_period: 0s";

/// A directory with a Compose file, which is deployed as the app `shop`.
struct Project(PathBuf);

impl Project {
    fn new(lab: &Lab, files: &[(&str, &str)]) -> Self {
        let project = Self(lab.folder().join("shop"));
        files.iter().for_each(|(path, text)| project.write(path, text));
        project
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.0.join(path).parent().unwrap()).unwrap();
        fs::write(self.0.join(path), content).unwrap();
    }

    fn command(&self, machine: &Machine, arguments: &[&str]) -> Command {
        let mut command = machine.cli_command(arguments);
        command.current_dir(&self.0);
        command
    }

    fn run(&self, machine: &Machine, arguments: &[&str]) -> Output {
        run_within(&mut self.command(machine, arguments), 4 * TIMEOUT).unwrap()
    }
}

/// Waits until a script prints `expected` in a task of the namespace.
fn prints(machine: &Machine, namespace: &str, task: &str, script: &str, expected: &str) {
    let probe = || match in_namespace(machine, namespace, &["exec", task, "--", "sh", "-c", script]) {
        output if output.stdout == expected => Ok(()),
        output => Err(format!("{output:?}")),
    };
    until(script, 2 * TIMEOUT, probe).unwrap();
}

/// The number of shipped versions in a machine's store of the namespace `team`.
fn versions(machine: &Machine) -> usize {
    fs::read_dir(machine.data().join("executor/images/namespaces/team/names")).map_or(0, Iterator::count)
}

#[test]
fn shipped_content_rolls_out_rolls_back_and_survives_its_machines() {
    let Some(mut lab) = cluster_of(4, 5) else { return };
    lab.machine(0).done(&["namespace", "create", "team", "--allow", "image=host"]).unwrap();
    let mounts = "['./site:/srv/site:ro', './app.conf:/srv/app.conf']";
    let file = format!("services: {{web: {{{IDLE}, scale: 2, volumes: {mounts}}}}}");
    let files = [("compose.yaml", &*file), ("app.conf", "conf"), ("site/page", "one"), ("site/bin/run", "echo ran")];
    let project = Project::new(&lab, &files);
    fs::set_permissions(project.0.join("site/bin/run"), Permissions::from_mode(0o750)).unwrap();
    symlink("../page", project.0.join("site/bin/link")).unwrap();
    // A file of the average layer size ends its layer.
    project.write("site/large", vec![7; 8 << 20]);
    let deploy = |lab: &Lab| project.run(lab.machine(0), &["--namespace", "team", "deploy"]);
    let first = deploy(&lab).ok().unwrap().stderr;
    assert!(first.contains("shipped ./site (8 MiB sent); stored on 3 peers"), "{first}");
    let script = "cd /srv/site; cat bin/link; bin/run; stat -c %a bin/run; touch new || echo ro; echo w >> ../app.conf && echo rw";
    prints(lab.machine(1), "team", "shop.web.2", script, "oneran\n750\nro\nrw\n");
    assert_eq!(fs::read_dir(lab.machine(0).data().join("executor/images/names")).unwrap().count(), 0);
    assert_eq!(
        in_namespace(lab.machine(0), "team", &["-o", "json", "image", "ls"]).json::<Vec<ImageRow>>().unwrap(),
        []
    );

    // An error leaves the app as it is, and so does a new modification time.
    symlink("../../app.conf", project.0.join("site/bin/out")).unwrap();
    let refused = deploy(&lab);
    assert!(refused.code == 4 && refused.stderr.contains("outside the mounted directory"), "{refused:?}");
    fs::remove_file(project.0.join("site/bin/out")).unwrap();
    File::open(project.0.join("site/page")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(deploy(&lab).ok().unwrap().stderr.contains("already up to date"));

    project.write("site/page", "two");
    let second = deploy(&lab).ok().unwrap().stderr;
    assert!(second.contains("./site has changed") && second.contains("KiB sent"), "{second}");
    prints(lab.machine(2), "team", "shop.web.1", "cat /srv/site/page", "two");

    // The content is in a backup, and the copies of a lost machine are replaced.
    let (backup, passphrase) = (project.0.join("backup").display().to_string(), (BACKUP_PASSPHRASE_VARIABLE, "word"));
    run_within(lab.machine(3).cli_command(&["backup", &backup]).envs([passphrase]), 2 * TIMEOUT).unwrap().ok().unwrap();
    lab.die(0).unwrap();
    lab.machine_mut(4).spawn_with_variables(&["--restore", &backup], &[passphrase]).unwrap();
    lab.machine_mut(4).ready().unwrap();
    let restored = lab.machine(4);
    prints(restored, "team", "shop.web.1", "cat /srv/site/page /srv/app.conf", "twoconf");
    let history: History = restored.api("/v1/apps/shop/history?namespace=team").unwrap();
    in_namespace(restored, "team", &["rollback", "shop", "--to", &history.revisions[0].revision]).ok().unwrap();
    prints(restored, "team", "shop.web.1", "cat /srv/site/page", "one");
    let copies = || match [1, 2, 3].map(|at| versions(lab.machine(at))) {
        [3, 3, 3] => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three copies of each version", 2 * TIMEOUT, copies).unwrap();
}

#[test]
fn writable_paths_become_volumes_that_are_filled_once() {
    let Some(lab) = three() else { return };
    let third = lab.machine(2).name();
    let file = format!(
        "services:
  db: {{{IDLE}, volumes: ['./data:/srv/data', './acme.json:/srv/acme.json']}}
  logs: {{{IDLE}, volumes: ['./logs:/srv/logs']}}
  viewer:
    {{{IDLE}, volumes: ['./data/sub:/srv/sub:ro', './logs:/srv/logs:ro'],
     deploy: {{placement: {{constraints: [node.hostname == {third}]}}}}}}
"
    );
    let project = Project::new(&lab, &[("compose.yaml", &*file), ("data/sub/table", "old\n"), ("acme.json", "{}")]);
    chown(project.0.join("data"), Some(70), Some(71)).unwrap();
    let machine = lab.machine(0);
    let exec = |task, script, expected| prints(lab.machine(1), "default", task, script, expected);
    let plan = || project.run(machine, &["plan"]).ok().unwrap().stdout;
    assert!(plan().contains("./data becomes the volume shop/dir-data, filled once with 1 file"), "{}", plan());
    assert!(plan().contains("later edits of the directory are ignored (add :ro"), "{}", plan());
    // An interrupted copy leaves an empty volume.
    machine.done(&["volume", "create", "shop/dir-data", "--machine", third]).unwrap();
    until("the volume", TIMEOUT, || {
        machine.done(&["volume", "inspect", "shop/dir-data"]).map_err(|error| error.to_string())
    })
    .unwrap();
    project.run(machine, &["deploy"]).ok().unwrap();
    let volumes: Vec<VolumeRow> = machine.json(&["volume", "ls"]).unwrap();
    assert!(volumes.len() == 3 && volumes.iter().all(|row| row.machine == third), "{volumes:?}");
    exec("shop.db.1", "cd /srv; echo new >> data/sub/table; printf key > acme.json; stat -c %u:%g data", "70:71\n");
    exec("shop.logs.1", "echo line > /srv/logs/log && echo done", "done\n");
    exec("shop.viewer.1", "cat /srv/sub/table /srv/logs/log; touch /srv/sub/x || echo ro", "old\nnew\nline\nro\n");
    assert!(plan().contains("no changes") && !plan().contains("has changed"), "{}", plan());

    project.write("data/sub/table", "local\n");
    let again = project.run(machine, &["deploy"]).ok().unwrap().stderr;
    assert!(
        again.contains("./data has changed locally") && again.contains("volume restore shop/dir-data /"),
        "{again}"
    );
    machine.done(&["restart", "shop.db"]).unwrap();
    exec("shop.db.1", "cat /srv/data/sub/table /srv/acme.json", "old\nnew\nkey");

    // Another owner and mode keep what tasks have written.
    chown(project.0.join("acme.json"), Some(1001), Some(1002)).unwrap();
    fs::set_permissions(project.0.join("acme.json"), Permissions::from_mode(0o646)).unwrap();
    project.run(machine, &["deploy"]).ok().unwrap();
    exec("shop.db.1", "stat -c '%u:%g %a' /srv/acme.json; cat /srv/acme.json", "1001:1002 646\nkey");

    // The command from the note copies the directory in. A changed file replaces the tasks' copy.
    machine.done(&["rm", "--yes", "shop"]).unwrap();
    let restore = || project.run(machine, &["volume", "restore", "shop/dir-data", "data"]).ok();
    until("the tasks to stop", TIMEOUT, || restore().map_err(|error| error.to_string())).unwrap();
    project.write("acme.json", "[]");
    assert!(!project.run(machine, &["deploy"]).ok().unwrap().stderr.contains("has changed locally"));
    exec("shop.db.1", "cat /srv/data/sub/table /srv/acme.json", "local\n[]");
}

#[test]
fn a_service_is_built_and_a_failed_build_changes_nothing() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let file = "services:
  web: {build: {context: app, args: {WORD: built}, cache_from: ['web:1', type=gha]}, stop_grace_period: 0s}
  worker: {image: shop-web, stop_grace_period: 0s}
";
    let dockerfile =
        "FROM scratch\nCOPY . /bin/\nARG WORD\nENV WORD=$WORD\nCMD [\"/bin/busybox\", \"sleep\", \"3600\"]\n";
    let project = Project::new(&lab, &[("compose.yaml", file), ("app/Dockerfile", dockerfile), ("app/version", "1")]);
    fs::copy("/bin/busybox", project.0.join("app/busybox")).unwrap();
    symlink("busybox", project.0.join("app/sh")).unwrap();
    let machine = lab.machine(0);
    let deploy = || run_within(with_buildah(&lab, &mut project.command(machine, &["deploy"])), 4 * TIMEOUT).unwrap();
    let runs =
        |expected| prints(machine, "default", "shop.worker.1", "echo $WORD $(busybox cat /bin/version)", expected);
    let claims = || live(&machine.ps().unwrap(), "shop").iter().map(|row| row.claim.clone()).collect::<Vec<_>>();

    let mut without = project.command(machine, &["deploy"]);
    let refused = run_within(without.env("RIALTO_BUILDER", "buildah").env("PATH", &project.0), TIMEOUT).unwrap();
    assert!(refused.code == 1 && refused.stderr.contains("install docker, podman or buildah"), "{refused:?}");
    deploy().ok().unwrap();
    runs("built 1\n");
    let before = claims();
    assert!(deploy().ok().unwrap().stderr.contains("already up to date"));
    assert!(project.run(machine, &["plan"]).stdout.contains("no changes"));

    project.write("app/Dockerfile", format!("{dockerfile}COPY missing /\n"));
    let failed = deploy();
    assert!(failed.code == 1 && failed.stderr.contains("the build of web failed"), "{failed:?}");
    assert_eq!(claims(), before);

    project.write("app/Dockerfile", dockerfile);
    project.write("app/version", "2");
    deploy().ok().unwrap();
    runs("built 2\n");
    machine.done(&["image", "gc"]).unwrap();
    machine.done(&["rollback", "shop"]).unwrap();
    runs("built 1\n");

    // buildah alone would reuse the step that has the old value.
    project.write("compose.yaml", file.replace("WORD: built", "WORD: changed"));
    deploy().ok().unwrap();
    runs("changed 2\n");

    // The builder's cache holds the same steps for this machine's architecture.
    project.write("compose.yaml", "services: {web: {build: {context: app, platforms: [linux/s390x]}}}");
    let foreign = deploy();
    let causes = ["the image is built for s390x", "deploy through a peer that is s390x"];
    assert!(foreign.code != 0 && causes.iter().all(|cause| foreign.stderr.contains(cause)), "{foreign:?}");
    runs("changed 2\n");
}

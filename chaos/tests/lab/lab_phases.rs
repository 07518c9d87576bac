//! Faults during a task's start and stop: the daemon is killed in every phase, the registry fails, and a layer is
//! corrupt. The test holds each phase until it has injected the fault.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rialto_chaos::netns::{Lab, Machine, run_within, until};
use rialto_protocol::api::{ImageRow, TaskRow};

use crate::faulty_registry::{Registry, WEB};
use crate::{TIMEOUT, app_file, exactly, live, require_lab};

/// One machine with a registry, and a directory that tasks may write to.
fn with_registry() -> Option<(Lab, Registry, PathBuf)> {
    if !require_lab() {
        return None;
    }
    let mut lab = Lab::new(1).unwrap();
    let out = lab.folder().join("out");
    fs::create_dir(&out).unwrap();
    lab.set_flags(&["--allow", &format!("bind={}", out.display())]);
    lab.found().unwrap();
    let registry = Registry::start(&lab);
    Some((lab, registry, out))
}

/// Deploys a task that appends a line to `began` at each start and to `asked` on SIGTERM. It exits once the file
/// `leave` exists.
fn deploy(lab: &Lab, out: &Path) {
    let end = "echo x >> /out/asked; while [ ! -e /out/leave ]; do sleep 0.05; done; exit 0";
    let text = format!(
        "services:
  web:
    image: {WEB}
    command: [sh, -c, 'trap \"{end}\" TERM; echo x >> /out/began; while :; do sleep 0.05; done']
    stop_grace_period: 10m
    volumes: ['{}:/out']
",
        out.display()
    );
    let file = app_file(lab, "life", &text);
    lab.machine(0).done(&["deploy", "-f", file.to_str().unwrap(), "--app", "life", "--detach"]).unwrap();
}

fn lines(file: PathBuf) -> usize {
    fs::read_to_string(file).unwrap_or_default().lines().count()
}

fn until_there(file: PathBuf) {
    let probe = || file.exists().then_some(()).ok_or_else(|| "it is not there".into());
    until(&file.display().to_string(), TIMEOUT, probe).unwrap();
}

/// Waits for the task and checks that this is its first attempt.
fn runs(lab: &Lab) -> TaskRow {
    let (rows, _) = lab.machine(0).ps_until("its task", TIMEOUT, |rows| exactly(rows, "life", 1)).unwrap();
    let row = live(&rows, "life")[0].clone();
    assert_eq!(row.attempt, 1, "{row:?}");
    row
}

fn restart(lab: &mut Lab) {
    lab.machine_mut(0).kill_peer();
    lab.machine_mut(0).start(&[]).unwrap();
}

/// Freezes the cgroup of a peer's tasks, including processes that enter it later. Dropping the guard thaws it, because
/// frozen processes cannot be killed.
struct Frozen<'a>(&'a Path);

impl<'a> Frozen<'a> {
    fn new(peers: &'a Path) -> Self {
        // The daemon would remove and recreate an empty cgroup at startup.
        fs::create_dir_all(peers.join("kept")).unwrap();
        freeze(peers, true).unwrap();
        Self(peers)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        freeze(self.0, false).ok();
        fs::remove_dir(self.0.join("kept")).ok();
    }
}

fn freeze(peers: &Path, still: bool) -> std::io::Result<()> {
    let v1 = peers.join("freezer.state");
    match v1.exists() {
        true => fs::write(v1, if still { "FROZEN" } else { "THAWED" }),
        false => fs::write(peers.join("cgroup.freeze"), if still { "1" } else { "0" }),
    }
}

/// The subdirectories of a directory, one per task.
fn tasks_in(peers: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(peers).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.filter(|path| path.is_dir()).collect()
}

/// The kernel objects and files that belong to running tasks.
fn traces(machine: &Machine, peers: &Path) -> BTreeSet<String> {
    let data = machine.data().display().to_string();
    let printed = |words: &[&str]| {
        let output = run_within(machine.inside(words[0]).args(&words[1..]), TIMEOUT).and_then(|output| output.ok());
        output.unwrap().stdout
    };
    let links = printed(&["ip", "-o", "link"]);
    let links = links.lines().filter_map(|line| line.split(' ').nth(1)).map(|name| format!("link {name}"));
    let rules = printed(&["nft", "list", "ruleset"]);
    let rules = rules.lines().map(|line| format!("rule {}", line.trim()));
    let mounts = printed(&["cat", "/proc/self/mounts"]);
    let mounts = mounts.lines().filter(|line| line.contains(&data)).map(|line| format!("mount {line}"));
    let processes = printed(&["ps", "-eo", "args"]);
    let processes = processes.lines().filter(|line| line.contains(&data)).map(|line| format!("process {line}"));
    let cgroups = tasks_in(peers).into_iter().map(|path| format!("cgroup {}", path.display()));
    let kept = machine.data().join("executor");
    // A task's log and exit status stay until its claim is garbage-collected.
    let living = |task: PathBuf| ["upper", "work", "control.sock"].map(|name| task.join(name));
    let of_tasks = tasks_in(&kept.join("tasks")).into_iter().flat_map(living).filter(|path| path.exists());
    let partial = fs::read_dir(kept.join("images/partial")).unwrap().map(|entry| entry.unwrap().path());
    let files = of_tasks.chain(partial).map(|path| format!("file {}", path.display()));
    links.chain(rules).chain(mounts).chain(processes).chain(cgroups).chain(files).collect()
}

#[test]
fn a_daemon_killed_in_any_phase_duplicates_loses_and_leaks_nothing() {
    let Some((mut lab, registry, out)) = with_registry() else { return };
    let id = lab.machine(0).machines().unwrap()[0].id.clone();
    let v1 = Path::new("/sys/fs/cgroup/freezer");
    let root = if v1.exists() { v1 } else { Path::new("/sys/fs/cgroup") };
    let peers = root.join("rialto").join(&id[..12]);
    lab.machine(0).done(&["run", "host", "--", "true"]).unwrap();
    let before = traces(lab.machine(0), &peers);

    // Phase: the image is being pulled.
    registry.stalls_after(200 << 10);
    deploy(&lab, &out);
    registry.until_spent();
    lab.machine_mut(0).kill_peer();
    registry.heal();

    // Phase: the container is being created, and its first process is frozen.
    let frozen = Frozen::new(&peers);
    lab.machine_mut(0).start(&[]).unwrap();
    let in_making = || match tasks_in(&peers).iter().any(|task| lines(task.join("cgroup.procs")) > 0) {
        true => Ok(()),
        false => Err("nobody is in its cgroup".into()),
    };
    until("a container in the making", TIMEOUT, in_making).unwrap();
    restart(&mut lab);
    assert!(!out.join("began").exists());
    drop(frozen);

    // Phase: the task is running.
    let first = runs(&lab);
    until_there(out.join("began"));
    restart(&mut lab);
    let then = runs(&lab);
    assert_eq!((then.claim, then.started_at), (first.claim, first.started_at));

    // Phase: the task is being stopped and has not exited.
    lab.machine(0).done(&["stop", "life", "--detach"]).unwrap();
    until_there(out.join("asked"));
    restart(&mut lab);
    let stopping = |rows: &[TaskRow]| live(rows, "life").iter().any(|row| row.state == "stopping");
    lab.machine(0).ps_until("that it is being stopped", TIMEOUT, stopping).unwrap();
    fs::write(out.join("leave"), "").unwrap();
    lab.machine(0).ps_until("its end", TIMEOUT, |rows| live(rows, "life").is_empty()).unwrap();
    assert_eq!(lines(out.join("began")), 1, "it ran once");
    lab.machine(0).done(&["rm", "life", "--yes"]).unwrap();

    let left = || {
        let now = traces(lab.machine(0), &peers);
        let left: Vec<_> = now.difference(&before).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:#?}")) }
    };
    until("that nothing is left", TIMEOUT, left).unwrap();
}

#[test]
fn a_task_waits_for_its_registry_and_for_an_intact_layer() {
    let Some((mut lab, registry, out)) = with_registry() else { return };
    let fails = |what: &str, why: &dyn Fn(&str) -> bool| {
        let of_image = |row: &TaskRow| row.reason.as_ref().is_some_and(|printed| printed.contains(WEB) && why(printed));
        let reported = || match lab.machine(0).json::<Vec<TaskRow>>(&["ps", "-a", "life"]) {
            Ok(rows) if rows.iter().any(of_image) => Ok(()),
            other => Err(format!("{other:?}")),
        };
        until(what, TIMEOUT, reported).unwrap();
    };
    let is_rotten = |printed: &str| printed.contains("has the digest");
    let layer = registry.layer();
    let good = fs::read(&layer).unwrap();
    let mut rotten = good.clone();
    rotten[1000] ^= 1;
    fs::write(&layer, rotten).unwrap();
    deploy(&lab, &out);
    fails("a rotten layer", &is_rotten);

    // The layer is repaired, but the connection breaks during the download.
    registry.breaks_after(200 << 10);
    fs::write(&layer, good).unwrap();
    registry.until_spent();
    fails("a registry that is gone", &|printed| !is_rotten(printed));
    assert!(!out.join("began").exists());

    registry.heal();
    lab.machine(0).ps_until("its task", TIMEOUT, |rows| exactly(rows, "life", 1)).unwrap();
    until_there(out.join("began"));
    fs::write(out.join("leave"), "").unwrap();
    lab.machine(0).done(&["rm", "life", "--yes"]).unwrap();
    assert_eq!(lines(out.join("began")), 1);

    // An unused image is evicted once it is old enough.
    let images = |lab: &Lab| lab.machine(0).json::<Vec<ImageRow>>(&["image", "ls"]).unwrap();
    assert_eq!(images(&lab).len(), 1);
    lab.machine_mut(0).kill_peer();
    lab.machine_mut(0).start(&["--keep-images", "1s"]).unwrap();
    let gone = || match images(&lab) {
        left if left.is_empty() => Ok(()),
        left => Err(format!("{left:?}")),
    };
    until("the end of an old image", TIMEOUT, gone).unwrap();
}

//! The cluster builds images with the real buildah. `builders` has three versions of it, and `versions` tests the
//! choice among them. `forge` pushes to Gitea, `large` builds a large context, and
//! `newer` builds with a recent buildah.
//!
//! `cache` compares builds with and without the cache, and `sharing` counts the builds of equal inputs.

mod builders;
mod cache;
mod forge;
mod http_proxy;
mod large;
mod newer;
mod sharing;
mod versions;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rialto_chaos::netns::{GitServer, Lab, Machine, Output, run_within, until};

use crate::registry::{self, Registry};
use crate::{TIMEOUT, cluster_of, in_namespace, live, require_lab, wait_for_output};

const BUSYBOX: &str =
    "FROM scratch AS tools\nCOPY busybox /bin/\nRUN [\"/bin/busybox\", \"--install\", \"-s\", \"/bin\"]\n";

/// A directory with busybox.
struct Project(PathBuf);

impl Project {
    fn new(lab: &Lab) -> Self {
        let project = Self(lab.folder().join("shop"));
        project.write(".dockerignore", "compose.yaml\nDockerfile\n**/*.key\n");
        fs::copy("/bin/busybox", project.0.join("busybox")).unwrap();
        project
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.0.join(path).parent().unwrap()).unwrap();
        fs::write(self.0.join(path), content).unwrap();
    }

    /// Defines a service that only sleeps. `build` has further keys.
    fn define(&self, build: &str, dockerfile: &str) {
        let web = format!("{{build: {{context: ., {build}}}, command: [sleep, '600'], stop_grace_period: 0s}}");
        self.write("compose.yaml", format!("services: {{web: {web}}}\nsecrets: {{token: {{environment: TOKEN}}}}"));
        self.write("Dockerfile", dockerfile);
    }

    /// A deploy on a computer without a builder.
    fn command(&self, machine: &Machine, namespace: &str) -> Command {
        let mut command = machine.cli_command(&["--namespace", namespace, "deploy"]);
        command.current_dir(&self.0).env_remove("RIALTO_BUILDER").env("PATH", &self.0).env("TOKEN", "hunter2");
        command
    }

    fn deploy(&self, machine: &Machine, namespace: &str) -> Output {
        run_within(&mut self.command(machine, namespace), 20 * TIMEOUT).unwrap()
    }
}

fn sh(machine: &Machine, script: &str) -> String {
    machine.done(&["exec", "shop.web.1", "--", "sh", "-c", script]).unwrap().stdout
}

/// The name of a service's image.
fn image_of(machine: &Machine, service: &str) -> String {
    let found: serde_json::Value = machine.json(&["inspect", "shop"]).unwrap();
    found[0]["spec"]["services"][service]["image"].as_str().unwrap_or_else(|| panic!("{found}")).into()
}

/// Sets the content of a file that the Git server's web server offers without a login, and returns its URL.
fn publish(server: &GitServer, content: &str) -> String {
    let file = server.repository().with_file_name("download");
    // A new time would count as a change.
    if !fs::read(&file).is_ok_and(|old| old == content.as_bytes()) {
        fs::write(file, content).unwrap();
    }
    server.url().replace("cgi-bin/git/app.git", "download")
}

/// Waits until a build has printed a line, and returns its machine.
fn building_machine(at: &Machine, line: &str) -> String {
    let probe = || {
        let rows = at.ps().map_err(|error| error.to_string())?;
        let has_printed = |app: &str| at.cli(&["logs", app]).unwrap().stdout.lines().any(|one| one.ends_with(line));
        let row = rows.iter().find(|row| row.service == "build" && row.state == "running" && has_printed(&row.app));
        row.and_then(|row| row.machine.clone()).ok_or(format!("{rows:?}"))
    };
    until("the build", 4 * TIMEOUT, probe).unwrap().0
}

#[test]
fn a_deploy_without_a_builder_builds_in_the_cluster_and_only_what_has_changed() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let project = Project::new(&lab);
    let steps = "FROM tools AS app\nVOLUME /data\nARG WORD\nCOPY --link --chown=7:8 src /src\nCOPY --from=extra note /\n\
                 RUN --mount=type=secret,id=token echo $WORD $(wc -c </run/secrets/token) >/made\n\
                 RUN --mount=type=bind,source=version,target=/in cat /in >>/made && mkdir -p /data/kept\n\
                 USER 7\nRUN ls /data/kept && grep NoNewPrivs:.0 /proc/self/status\nFROM absent.invalid/image\n";
    let build = "target: app, args: {WORD: hello}, secrets: [token], additional_contexts: {extra: ../extra}";
    project.define(build, &format!("{BUSYBOX}{steps}"));
    for (path, content) in [("version", "1"), ("src/main", ""), ("src/private.key", ""), ("../extra/note", "noted")] {
        project.write(path, content);
    }
    let output = project.deploy(machine, "default").ok().unwrap().stderr;
    assert!(output.contains("ARG WORD") && !output.contains("hunter2"), "{output}");
    assert_eq!(
        sh(machine, "echo $(cat /made) $(stat -c '%n %u:%g' /src/*) $(cat /note)"),
        "hello 7 1 /src/main 7:8 noted\n"
    );
    let app = output.split_whitespace().find(|word| word.starts_with("build-")).unwrap();
    wait_for_output("the build's end", machine, &["ps", "--all", app], |output| output.stdout.contains("exited (0)"));
    assert!(machine.done(&["logs", app]).unwrap().stdout.contains("ARG WORD"));

    project.write("src/private.key", "ignored");
    project.write("version", "1");
    let output = project.deploy(machine, "default").ok().unwrap().stderr;
    assert!(output.contains("already up to date") && !output.contains("building"), "{output}");
    project.write("version", "2");
    assert!(project.deploy(machine, "default").ok().unwrap().stderr.contains("Using cache"));
    assert_eq!(sh(machine, "tail -n 1 /made"), "2");

    let claims = || Vec::from_iter(live(&machine.ps().unwrap(), "shop").iter().map(|row| row.claim.clone()));
    let before = claims();
    project.write("README", "no step reads this");
    assert!(project.deploy(machine, "default").ok().unwrap().stderr.contains("already up to date"));
    for (limit, step, error) in [
        ("", "exit 3", "exit status 3"),
        ("memory: 128m", "dd if=/dev/zero of=/dev/null bs=400M count=1", "raise build.x-rialto.memory"),
        ("deadline: 5s", "sleep 600", "did not finish within 5 s"),
        ("disk: 64m", "dd if=/dev/zero of=/big bs=1M count=90; sleep 600", "more than 64 MiB of disk space"),
    ] {
        project.define(&format!("x-rialto: {{{limit}}}"), &format!("{BUSYBOX}RUN {step}\n"));
        let failed = project.deploy(machine, "default");
        assert!(failed.code == 1 && failed.stderr.contains(error), "{failed:?}");
    }
    assert_eq!(claims(), before);
    let is_trimmed = || {
        let found =
            Command::new("find").arg(machine.data().join("executor/caches")).args(["-name", "big"]).output().unwrap();
        if found.stdout.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
    };
    until("a cache within its limit", 2 * TIMEOUT, is_trimmed).unwrap();
}

#[test]
fn a_build_gets_a_private_base_image_and_sees_nothing_of_its_machine_or_of_others() {
    if !require_lab() || !registry::can_run() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    let registry = Registry::start(&lab, 0);
    fs::write(lab.machine(0).data().with_file_name("rialtod.toml"), Registry::settings(&registry.name)).unwrap();
    lab.found().unwrap();
    let machine = lab.machine(0);
    let layout = registry::image(&lab, "base", &["first"]);
    registry.push(&lab, 0, &layout, "base:1");
    let image = format!("{}/base:1", registry.name);
    let project = Project::new(&lab);
    let checks = [
        "test -e /first && test ! -e /shared/mark && touch /shared/mark".to_string(),
        "awk '$2 < 65536 { exit 1 }' /proc/self/uid_map".into(),
        format!("test ! -e {} && test ! -e /cache && test ! -e /run/rialto", machine.data().display()),
        "! ls /proc/1/root/ && ! chroot / true && ! mount -t tmpfs none /shared".into(),
        "! env | grep -i -e rialto -e auth && ! find / -xdev -name auth.json -o -name config.json | grep .".into(),
    ];
    let steps = format!(
        "ARG BASE\nFROM $BASE AS base\n{BUSYBOX}COPY --from=base /first /\nRUN --mount=type=cache,target=/shared set -x; "
    );
    project.define(&format!("args: {{BASE: '{image}'}}"), &(steps + &checks.join(" && ")));
    registry.log_in(machine, "default");
    project.deploy(machine, "default").ok().unwrap();

    let fails_with = |text: &str| {
        let output = project.deploy(machine, "team");
        assert!(output.code == 1 && output.stderr.contains(text), "{output:?}");
    };
    machine.done(&["namespace", "create", "team"]).unwrap();
    fails_with("--allow build");
    machine.done(&["namespace", "set", "team", "--allow", "build", "--allow", "network=machines"]).unwrap();
    fails_with("cannot get the image");
    registry.log_in(machine, "team");
    assert!(!project.deploy(machine, "team").ok().unwrap().stderr.contains("Using cache"));

    // A service can have a user namespace too, and follows its tag.
    let extension = "{user_namespace: true, follow_image: 1s}";
    project.write(
        "compose.yaml",
        format!("services: {{web: {{image: '{image}', stop_grace_period: 0s, x-rialto: {extension}}}}}"),
    );
    project.deploy(machine, "team").ok().unwrap();
    let map = in_namespace(machine, "team", &["exec", "shop.web.1", "--", "busybox", "cat", "/proc/self/uid_map"])
        .ok()
        .unwrap();
    assert_ne!(map.stdout.split_whitespace().nth(1), Some("0"));
    // umoci does not pad a file of this size.
    fs::write(lab.folder().join("second"), "2").unwrap();
    registry::add(&lab, &layout, "second");
    registry.push(&lab, 0, &layout, "base:1");
    let has_second = ["--namespace", "team", "exec", "shop.web.1", "--", "busybox", "test", "-e", "/second"];
    wait_for_output("the new image", machine, &has_second, |output| output.code == 0);
}

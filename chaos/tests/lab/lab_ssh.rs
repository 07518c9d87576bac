//! A context over SSH, with the real `ssh` and `sshd`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rialto_chaos::netns::{Lab, Machine, Output, run, run_within, until};

use crate::{TIMEOUT, app_file, three, tool};

/// The task serves a file that the deploy uploads.
const APP: &str = r#"name: site
services:
  web:
    image: host
    command: [python3, -m, http.server, -d, /srv, "8000"]
    volumes: ["./page:/srv/page:ro"]
    deploy:
      placement:
        constraints: [node.hostname == m3]
"#;

/// A process that ends when this is dropped.
struct Running(Child);

impl Running {
    fn start(mut command: Command) -> (Self, impl Iterator<Item = String>) {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        (Self(child), lines)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// Starts an sshd on port 2222, whose account `ada` may open the peer's socket.
fn start_sshd(lab: &Lab, machine: &Machine, sshd: &Path) -> Running {
    let at = |name: &str| lab.folder().join(name).display().to_string();
    let rialto = machine.cli_command(&[]).get_program().to_owned();
    let programs = Path::new(&rialto).parent().unwrap().display();

    // An sshd that is not root needs no directory of its own. Its account exists only in its mount namespace.
    let enter = r#"mount --bind "$0" /etc/passwd && exec unshare --map-user=65534 --map-group=65534 "$@""#;
    let mut command = machine.inside("unshare");
    command.args(["--mount", "sh", "-c", enter, &at("passwd")]).arg(sshd);
    command.args(["-D", "-f", "/dev/null", "-p", "2222", "-h", &at("host"), "-oStrictModes=no", "-oPidFile=none"]);
    command.arg(format!("-oAuthorizedKeysFile={}", at("user.pub")));
    command.arg(format!("-oSetEnv=PATH={programs} RIALTO_SOCKET={}", machine.socket().display()));
    Running(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}

/// Gives the user an `ssh` whose configuration has the aliases `first` and `second`, and the port and the key.
fn configure_ssh(lab: &Lab) {
    let at = |name: &str| lab.folder().join(name).display().to_string();
    for key in ["host", "user"] {
        run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &at(key)]).unwrap();
    }
    fs::write(at("passwd"), "ada:x:65534:65534::/:/bin/sh\n").unwrap();
    fs::write(at("known_hosts"), format!("* {}", fs::read_to_string(at("host.pub")).unwrap())).unwrap();

    let [first, second] = [0, 1].map(|index| lab.machine(index).address());
    let aliases = format!("Host first\nHostName {first}\nHost second\nHostName {second}\n");
    let keys = format!("IdentityFile {}\nIdentityAgent none\nUserKnownHostsFile {}\n", at("user"), at("known_hosts"));
    fs::write(at("ssh_config"), format!("{aliases}Host *\nPort 2222\nUser ada\nBatchMode yes\n{keys}")).unwrap();

    // `ssh` finds its configuration through the account's home, and not through HOME.
    fs::create_dir(at("bin")).unwrap();
    fs::write(at("bin/ssh"), format!("#!/bin/sh\nexec /usr/bin/ssh -F {} \"$@\"\n", at("ssh_config"))).unwrap();
    fs::set_permissions(at("bin/ssh"), fs::Permissions::from_mode(0o755)).unwrap();
}

/// Builds a command of a user whose computer has the network of m3.
fn laptop(lab: &Lab, arguments: &[&str]) -> Command {
    let machine = lab.machine(2);
    let mut command = machine.inside(machine.cli_command(&[]).get_program());
    command.args(arguments).env_clear().env("HOME", lab.folder()).env("RIALTO_CONTEXT", "prod");
    command.env("PATH", format!("{}/bin:/usr/bin:/bin", lab.folder().display()));
    command
}

fn done(lab: &Lab, arguments: &[&str]) -> Output {
    run_within(&mut laptop(lab, arguments), 2 * TIMEOUT).unwrap().ok().unwrap()
}

/// Waits until a URL on the user's computer responds, and returns the body.
fn fetch(lab: &Lab, arguments: &[&str]) -> String {
    let curl = || {
        let output =
            run_within(lab.machine(2).inside("curl").args(["-fsS", "--noproxy", "*"]).args(arguments), TIMEOUT);
        output.and_then(Output::ok).map_err(|error| error.to_string())
    };
    until("a response", TIMEOUT, curl).unwrap().0.stdout
}

/// Waits until the user has no `ssh`.
fn expect_no_ssh(lab: &Lab) {
    let none = || match lab.machine(2).processes_named("ssh") {
        left if left.is_empty() => Ok(()),
        left => Err(format!("{left:?}")),
    };
    until("the end of ssh", TIMEOUT, none).unwrap();
}

#[test]
fn everything_works_over_ssh_and_continues_when_a_machine_dies() {
    let Some(sshd) = tool("sshd") else { return };
    let Some(mut lab) = three() else { return };
    configure_ssh(&lab);
    let _servers = [0, 1].map(|index| start_sshd(&lab, lab.machine(index), &sshd));
    let create = ["context", "create", "--replace", "prod", "ssh://first", "ssh://second"];
    let both_answer = || match run_within(&mut laptop(&lab, &create), TIMEOUT).unwrap() {
        output if output.code == 0 && !output.stderr.contains("warning") => Ok(()),
        output => Err(output.stderr),
    };
    until("sshd", TIMEOUT, both_answer).unwrap();

    // The page is larger than the window of a connection.
    let page = "a line of the page\n".repeat(40_000);
    let (original, copy) = (lab.folder().join("page"), lab.folder().join("copy"));
    fs::write(&original, &page).unwrap();
    done(&lab, &["deploy", "--yes", "-f", &app_file(&lab, "site", APP).to_string_lossy()]);
    done(&lab, &["cp", &original.to_string_lossy(), "site.web.1:/tmp/page"]);
    done(&lab, &["cp", "site.web.1:/tmp/page", &copy.to_string_lossy()]);
    assert!(fs::read_to_string(copy).unwrap() == page);
    assert_eq!(done(&lab, &["exec", "site.web.1", "--", "wc", "-l", "/srv/page"]).stdout, "40000 /srv/page\n");
    assert_eq!(done(&lab, &["locks", "run", "door", "--", "echo", "held"]).stdout, "held\n");
    expect_no_ssh(&lab);

    let (forward, mut ports) = Running::start(laptop(&lab, &["port-forward", "site.web", "8080:8000"]));
    ports.next().unwrap();
    assert!(fetch(&lab, &["http://127.0.0.1:8080/page"]) == page);

    let (ui, mut links) = Running::start(laptop(&lab, &["ui", "--no-open", "--port", "8081"]));
    let link = links.next().unwrap();
    let offer = format!(r#"{{"code": "{}"}}"#, link.split_once("#code=").unwrap().1);
    let session = fetch(&lab, &["--data", &offer, "http://127.0.0.1:8081/ui/session"]);
    let session: serde_json::Value = serde_json::from_str(&session).unwrap();
    let key = format!("Authorization: Bearer {}", session["key"].as_str().unwrap());
    let responder = |lab: &Lab| {
        let status = fetch(lab, &["--header", &key, "http://127.0.0.1:8081/v1/status"]);
        serde_json::from_str::<serde_json::Value>(&status).unwrap()["machine"].clone()
    };
    assert_eq!(responder(&lab), "m1");
    assert_eq!(lab.machine(2).processes_named("ssh").len(), 2, "each command has one connection");

    // The running commands and a new one all move to the other machine.
    lab.die(0).unwrap();
    assert_eq!(responder(&lab), "m2");
    assert!(fetch(&lab, &["http://127.0.0.1:8080/page"]) == page);
    let listed = done(&lab, &["ps"]);
    assert!(listed.stdout.contains("site.web.1") && listed.stderr.contains("skipped ssh://first"), "{listed:?}");

    // Dropping them sends SIGKILL.
    drop((forward, ui));
    expect_no_ssh(&lab);

    lab.machine(1).done(&["machine", "rm", "--force", "--yes", "m1"]).unwrap();
    assert!(done(&lab, &["ps"]).stderr.contains("ssh://first was removed from the cluster"));
}

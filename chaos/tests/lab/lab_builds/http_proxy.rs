//! Git and builds on a machine that has an HTTP proxy with a password.

use std::fs;
use std::process::{Child, Command, Stdio};

use rialto_chaos::netns::{GitServer, Lab};

use super::{BUSYBOX, Project, sh};
use crate::{in_namespace, require_lab, wait_for_output};

/// The slash would make git quote the password in an error, if it got the URL as it is.
const URL: &str = "http://ada:proxy/password@127.0.0.1:3128";

/// A proxy that ends when this is dropped.
struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn lab_with_proxy(flags: &[&str]) -> Lab {
    let mut lab = Lab::new(1).unwrap();
    lab.machine_mut(0).spawn_with_variables(flags, &[("HTTP_PROXY", URL), ("NO_PROXY", "direct.test")]).unwrap();
    lab.machine_mut(0).ready().unwrap();
    lab
}

#[test]
fn git_reaches_a_local_proxy_from_a_confined_namespace_and_hides_its_password() {
    if !require_lab() {
        return;
    }
    let lab = lab_with_proxy(&[]);
    let machine = lab.machine(0);
    let server = GitServer::start(&lab, machine).unwrap();
    server.commit("Start", &[("compose.yaml", "services: {web: {image: host, scale: 0, command: [sh]}}")]).unwrap();
    server.push().unwrap();

    let login = lab.folder().join("login");
    fs::write(&login, GitServer::LOGIN).unwrap();
    machine.done(&["namespace", "create", "team"]).unwrap();
    machine.done(&["namespace", "set", "team", "--allow", "image=host"]).unwrap();
    in_namespace(machine, "team", &["secret", "set", "login", login.to_str().unwrap()]).ok().unwrap();

    // Only the proxy knows this host, and it does not run yet.
    let repo = "http://git.test/cgi-bin/git/app.git";
    let add = ["source", "add", "shop", "--repo", repo, "--secret", "login", "--branch", "stable"];
    let refused = in_namespace(machine, "team", &add);
    assert!(refused.stderr.contains("cannot connect to its HTTP proxy"), "{refused:?}");
    assert!(!refused.stderr.contains("password"), "{refused:?}");

    let url = server.url();
    let mut python = machine.inside("python3");
    python.args(["-c", include_str!("http_proxy.py"), url.split('/').nth(2).unwrap()]);
    let _proxy = Proxy(python.stderr(Stdio::null()).spawn().unwrap());
    let sync = ["--namespace", "team", "source", "sync", "shop"];
    wait_for_output("the remote's answer", machine, &sync, |output| output.stderr.contains("default branch is main"));
    in_namespace(machine, "team", &["source", "update", "shop", "--branch", "main"]).ok().unwrap();

    let mut search = Command::new("grep");
    search.args(["-rlsE", "-D", "skip", "proxy(/|%2F)password"]).arg(machine.data());
    assert_eq!(String::from_utf8_lossy(&search.output().unwrap().stdout), "");
    assert!(!machine.log().contains("ada:proxy"));
}

#[test]
fn a_build_has_the_proxy_only_on_a_machine_that_allows_it() {
    if !require_lab() {
        return;
    }
    for (allowed, expected) in [("privileged", "[] []\n"), ("build-proxy", "[127.0.0.1:3128] [direct.test]\n")] {
        let lab = lab_with_proxy(&["--allow", allowed]);
        let project = Project::new(&lab);
        project.define("", &[BUSYBOX, "RUN echo \"[${http_proxy##*@}] [$NO_PROXY]\" >/seen\n"].concat());
        project.deploy(lab.machine(0), "default").ok().unwrap();

        // The image's own environment has no proxy.
        assert_eq!(sh(lab.machine(0), "cat /seen; echo -n $http_proxy $HTTP_PROXY"), expected);
    }
}

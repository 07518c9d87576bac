//! `examples/kubernetes` on three peers: the control plane stores its objects through Rialto's etcd API, and keeps
//! working when the machine of the active controller manager or scheduler dies. `cluster` adds the nodes.

mod cluster;
pub mod remains;

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rialto_chaos::netns::{Lab, example, run, run_within};

use crate::slow::{SLOW, wait_for};
use crate::{TIMEOUT, app_file, images, live, three_voters, tool};

/// `kubectl` on one machine. It reaches the API servers through that machine's published port.
struct Kubectl {
    program: PathBuf,
    at: usize,
}

/// A running `kubectl get --watch`.
struct Watch(Child);

impl Drop for Watch {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Kubectl {
    fn command(&self, lab: &Lab, arguments: &[&str]) -> Command {
        let mut command = lab.machine(self.at).inside(&self.program);
        command.env("HOME", lab.folder()).env("KUBECONFIG", lab.folder().join("kube-credentials/admin.conf"));
        command.args(arguments);
        command
    }

    /// Repeats a command until it succeeds and `parse` accepts its output.
    fn until<T>(&self, lab: &Lab, arguments: &[&str], parse: impl Fn(&str) -> Option<T>) -> T {
        wait_for(lab, self.at, "kube", &arguments.join(" "), || {
            let output = run_within(&mut self.command(lab, arguments), TIMEOUT).and_then(|output| output.ok());
            let printed = output.map_err(|error| error.to_string())?.stdout;
            parse(&printed).ok_or(printed)
        })
    }

    fn done(&self, lab: &Lab, arguments: &[&str]) -> String {
        self.until(lab, arguments, |printed| Some(printed.to_owned()))
    }

    /// Applies `placeholder.yaml` with this many replicas. Waits until the controller manager has created the Pods and
    /// the scheduler has bound them.
    fn apply(&self, lab: &Lab, replicas: usize) {
        let objects = include_str!("placeholder.yaml");
        let file = app_file(lab, "objects", &objects.replace("replicas: 2", &format!("replicas: {replicas}")));
        self.done(lab, &["apply", "-f", &file.to_string_lossy()]);
        let are_bound = |nodes: &str| (nodes == vec!["placeholder"; replicas].join(" ")).then_some(());
        self.until(lab, &["get", "pods", "-o", "jsonpath={.items[*].spec.nodeName}"], are_bound);
    }

    fn pod_ids(&self, lab: &Lab) -> Vec<String> {
        let printed = self.done(lab, &["get", "pods", "-o", "jsonpath={.items[*].metadata.uid}"]);
        printed.split_whitespace().map(Into::into).collect()
    }

    /// Checks that a watch reports a change that is made after its initial list.
    fn watch_reports(&self, lab: &Lab, value: &str) {
        let file = lab.folder().join("watch");
        let arguments = ["get", "deployments", "--watch", "-o", "jsonpath=mark={.metadata.labels.mark}{'\\n'}"];
        let mut command = self.command(lab, &arguments);
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let mut start = || Watch(command.stdout(File::create(&file).unwrap()).spawn().unwrap());
        let (mut watch, mut attempt) = (start(), 0);
        wait_for(lab, self.at, "kube", "a watch event", || {
            // An API server ends its watches when it reloads its cache.
            if watch.0.try_wait().unwrap().is_some() {
                watch = start();
            }
            let printed = fs::read_to_string(&file).unwrap();
            let mut lines = printed.lines();
            let Some(initial) = lines.next() else { return Err("no initial list".into()) };
            if lines.any(|line| line != initial && line.starts_with(&format!("mark={value}-"))) {
                return Ok(());
            }
            attempt += 1;
            self.done(lab, &["label", "--overwrite", "deployment/web", &format!("mark={value}-{attempt}")]);
            Err(printed)
        });
    }

    /// The machine of the replica that holds a service's Lease. The holder's identity starts with its host name.
    fn machine_of_leader(&self, lab: &Lab, service: &str) -> usize {
        let lease = format!("lease/kube-{service}");
        self.until(lab, &["get", "-n", "kube-system", &lease, "-o", "jsonpath={.spec.holderIdentity}"], |holder| {
            let slot = holder.strip_prefix(&format!("{service}-"))?.split_once('_')?.0;
            let rows = lab.machine(self.at).ps().ok()?;
            let row = live(&rows, "kube").into_iter().find(|row| row.task == format!("kube.{service}.{slot}"))?;
            lab.index_of(row.machine.as_ref()?)
        })
    }
}

#[test]
#[ignore = "builds an image from conda-forge's packages"]
fn kubectl_works_before_and_after_a_machine_dies() {
    let Some(program) = tool("kubectl") else { return };
    let Some(mut lab) = three_voters("127.0.0.1") else { return };
    if !images::import(&lab, &["kubernetes"]) {
        return;
    }
    let credentials = lab.folder().join("kube-credentials");
    run(&example("kubernetes/make-credentials.sh").to_string_lossy(), &[&credentials]).unwrap();
    let file = example("kubernetes/compose.yaml");
    let mut deploy = lab.machine(0).cli_command(&["deploy", "--detach", "-f", &file.to_string_lossy()]);
    deploy.args(["scheduler", "controller-manager"]);
    run_within(deploy.env("KUBE_CREDENTIALS", &credentials), SLOW).unwrap().ok().unwrap();
    let mut kubectl = Kubectl { program, at: 0 };
    kubectl.apply(&lab, 2);
    kubectl.watch_reports(&lab, "start");

    // The objects are in the lock group's store.
    let mut get = lab.machine(0).inside("etcdctl");
    get.env("ETCDCTL_API", "3").args(["get", "--keys-only", "--prefix", "/registry/deployments/"]);
    assert_eq!(run_within(&mut get, TIMEOUT).unwrap().stdout.trim(), "/registry/deployments/default/web");

    // Each machine also has an API server and a voter.
    for (service, replicas) in [("controller-manager", 3), ("scheduler", 4)] {
        let (before, dead) = (kubectl.pod_ids(&lab), kubectl.machine_of_leader(&lab, service));
        lab.die(dead).unwrap();
        kubectl.at = (dead + 1) % 3;
        kubectl.apply(&lab, replicas);
        let after = kubectl.pod_ids(&lab);
        assert!(before.iter().all(|id| after.contains(id)), "{before:?} {after:?}");
        kubectl.watch_reports(&lab, service);

        lab.revive(dead).unwrap();
        lab.machine(kubectl.at).sees(3, TIMEOUT).unwrap();
        wait_for(&lab, kubectl.at, "kube", "three healthy API servers", || {
            let service = lab.machine(dead).dig("tasks.apiserver.kube.rialto.internal", "A", &[]);
            match service.map_err(|error| error.to_string())?.1 {
                addresses if addresses.len() == 3 => Ok(()),
                addresses => Err(format!("{addresses:?}")),
            }
        });
    }
}

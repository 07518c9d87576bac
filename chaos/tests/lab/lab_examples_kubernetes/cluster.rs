//! The whole cluster, started by the README's commands: real pods, scaling, a dead machine, quotas and removal.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, run_within};
use rialto_protocol::api::{ClusterUsage, Tasks};
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};

use super::Kubectl;
use super::remains::{self, KernelSettings};
use crate::readme::{Readme, shell};
use crate::slow::wait_for;
use crate::{TIMEOUT, require_lab, tool};

struct Cluster {
    lab: Lab,
    readme: Readme,
    kubectl: Kubectl,
}

/// A pod of the Deployment `web`.
#[derive(Debug)]
struct Pod {
    name: String,
    node: String,
}

impl Pod {
    /// What the pod logs and serves.
    fn greeting(&self) -> String {
        format!("{} on {}", self.name, self.node)
    }
}

impl Cluster {
    /// Three peers with the flags that the README asks for.
    fn new() -> Option<Self> {
        require_lab().then_some(())?;
        let kubectl = Kubectl { program: tool("kubectl")?, at: 0 };
        let readme = Readme::open("kubernetes")?;
        let mut lab = Lab::new(3).unwrap();
        lab.set_flags(&["--etcd", "127.0.0.1:2379", "--allow", "privileged"]);
        lab.found().unwrap();
        Some(Self { lab, readme, kubectl })
    }

    fn follow(&self, heading: &str) {
        self.readme.run(&self.lab, self.kubectl.at, heading);
    }

    fn shell(&self, script: &str) -> String {
        shell(&self.lab, self.kubectl.at, script).ok().unwrap().stdout
    }

    fn wait_for<T>(&self, what: &str, probe: impl FnMut() -> Result<T, String>) -> T {
        wait_for(&self.lab, self.kubectl.at, "kube", what, probe)
    }

    fn field(&self, object: &str, path: &str) -> String {
        self.kubectl.done(&self.lab, &["get", object, "-o", &format!("jsonpath={{{path}}}")])
    }

    fn machine_of(&self, pod: &Pod) -> usize {
        let name = self.field(&format!("node/{}", pod.node), ".metadata.labels.rialto/machine");
        self.lab.index_of(&name).unwrap()
    }

    /// Waits until exactly the nodes 1 to `count` exist and accept pods. A taint goes a moment after a node is ready.
    fn wait_for_nodes(&self, count: usize) {
        let wanted: String = (1..=count).map(|slot| format!("node-{slot},")).collect();
        let columns = "jsonpath={range .items[*]}{.metadata.name}{.spec.taints},{end}";
        self.kubectl.until(&self.lab, &["get", "nodes", "-o", columns], |nodes| (nodes == wanted).then_some(()));
    }

    /// One request for the pods that are ready and not being deleted.
    fn ready_pods(&self) -> Result<Vec<Pod>, String> {
        let columns = "jsonpath={range .items[*]}{.metadata.name} {.spec.nodeName} \
            {.status.conditions[?(@.type=='Ready')].status}{.metadata.deletionTimestamp}{'\\n'}{end}";
        let mut get = self.kubectl.command(&self.lab, &["get", "pods", "--request-timeout=10s", "-o", columns]);
        let output = run_within(&mut get, TIMEOUT).and_then(|output| output.ok()).map_err(|error| error.to_string())?;
        let ready = output.stdout.lines().filter_map(|line| line.strip_suffix(" True")?.split_once(' '));
        Ok(ready.map(|(name, node)| Pod { name: name.into(), node: node.into() }).collect())
    }

    /// Waits until `count` pods are ready on `nodes` nodes, and each reaches all of them by the Service's name.
    fn serves(&self, count: usize, nodes: usize) -> Vec<Pod> {
        let pods = self.wait_for("ready pods", || {
            let pods = self.ready_pods()?;
            let used: BTreeSet<&String> = pods.iter().map(|pod| &pod.node).collect();
            if pods.len() == count && used.len() == nodes { Ok(pods) } else { Err(format!("{pods:?}")) }
        });
        let wanted: BTreeSet<String> = pods.iter().map(Pod::greeting).collect();
        let requests = "for n in $(seq 40); do timeout 5 wget -qO- http://web || exit; done";
        for pod in &pods {
            self.kubectl.until(&self.lab, &["exec", &pod.name, "--", "sh", "-c", requests], |answers| {
                (wanted == answers.lines().map(String::from).collect()).then_some(())
            });
        }
        pods
    }

    fn check_pods(&self) {
        let pods = self.serves(3, 3);
        let machines: BTreeSet<usize> = pods.iter().map(|pod| self.machine_of(pod)).collect();
        assert_eq!(machines.len(), 3, "{pods:?}");
        for pod in &pods {
            assert_eq!(self.shell(&format!("kubectl logs {}", pod.name)).trim(), pod.greeting());
            // 0.5 cores and 1 GiB, less 0.1 cores and 320 MiB.
            let node = format!("node/{}", pod.node);
            assert_eq!(self.field(&node, ".status.allocatable.cpu"), "400m");
            assert_eq!(self.field(&node, ".status.allocatable.memory"), "704Mi");
        }
    }

    /// A pod reaches the API with its service account, but not the etcd API that its node reaches.
    fn check_api_access(&self) {
        let overrides = r#"{"spec": {"volumes": [{"name": "node", "hostPath": {"path": "/"}}], "containers": [{
            "name": "client", "image": "localhost/demo:1", "volumeMounts": [{"name": "node", "mountPath": "/node"}],
            "command": ["sh", "-c", "ln -s /node/usr/lib* / && /node/usr/local/bin/kubectl auth whoami"]}]}}"#;
        self.shell(&format!("kubectl run client --image localhost/demo:1 --restart Never --overrides '{overrides}'"));
        let is_known = |log: &str| log.contains("system:serviceaccount:default:default").then_some(());
        self.kubectl.until(&self.lab, &["logs", "client"], is_known);
        self.shell("kubectl delete pod client");

        let pod = self.ready_pods().unwrap().into_iter().find(|pod| pod.node == "node-1").unwrap();
        let entry = self.shell("rialto exec kube.node.1 -- getent hosts etcd");
        let address = entry.split_whitespace().next().unwrap();
        let connect = format!("sh -c 'busybox nc -w 3 {address} 2379 -e true && echo open || echo closed'");
        assert_eq!(self.shell(&format!("rialto exec kube.node.1 -- {connect}")).trim(), "open");
        assert_eq!(self.shell(&format!("kubectl exec {} -- {connect}", pod.name)).trim(), "closed");
    }

    fn check_scaling(&self) {
        self.follow("Add nodes");
        self.wait_for_nodes(4);
        self.shell("kubectl scale deployment/web --replicas 6");
        self.serves(6, 4);
        self.follow("Remove nodes");
        self.serves(6, 3);
        assert_eq!(self.field("nodes", ".items[*].metadata.name"), "node-1 node-2 node-3");
    }

    fn check_removal(&self, mounts_before: &BTreeSet<String>) {
        let ids = self.kubectl.pod_ids(&self.lab);
        let held = remains::cgroups_and_processes(&self.lab, &ids);
        assert!(ids.iter().all(|id| held.iter().any(|path| path.ends_with(format!("pod{id}")))), "{ids:?} {held:?}");
        let began = Instant::now();
        self.follow("Remove the cluster");
        self.wait_for("nothing to remain", || {
            let mut left = remains::cgroups_and_processes(&self.lab, &ids);
            left.extend(held.iter().filter(|path| path.exists()).cloned());
            left.extend(remains::mounts(&self.lab).difference(mounts_before).map(Into::into));
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        });
        println!("{} cgroups and processes were gone after {:.1?}", held.len(), began.elapsed());
    }

    /// Waits until a service has these numbers of running and pending tasks.
    fn wait_for_tasks(&self, namespace: &str, service: &str, wanted: [usize; 2]) {
        self.wait_for(service, || {
            let rows = self.lab.machine(0).api::<Tasks>(&format!("/v1/tasks?namespace={namespace}")).unwrap().tasks;
            let count = |state| rows.iter().filter(|row| row.task.starts_with(service) && row.state == state).count();
            if ["running", "pending"].map(count) == wanted { Ok(()) } else { Err(format!("{rows:?}")) }
        });
    }
}

#[test]
#[ignore = "builds images from conda-forge's packages"]
fn pods_run_on_nodes_that_scale_and_leave_nothing_behind() {
    let Some(cluster) = Cluster::new() else { return };
    let settings = KernelSettings::read();
    let mounts = remains::mounts(&cluster.lab);
    cluster.follow("Start the cluster");
    settings.assert_unchanged();
    cluster.wait_for_nodes(3);
    cluster.follow("Run pods");
    cluster.check_pods();
    cluster.check_api_access();
    cluster.check_scaling();
    cluster.check_removal(&mounts);
    settings.assert_unchanged();
}

#[test]
#[ignore = "builds images from conda-forge's packages"]
fn a_deployment_returns_to_full_strength_after_a_machine_dies() {
    let Some(mut cluster) = Cluster::new() else { return };
    cluster.follow("Start the cluster");
    cluster.wait_for_nodes(3);
    cluster.follow("Run pods");
    // The worst case: the controller that must replace the pod dies with it.
    let dead = cluster.kubectl.machine_of_leader(&cluster.lab, "controller-manager");
    let (lost, kept): (Vec<_>, Vec<_>) =
        cluster.serves(3, 3).into_iter().partition(|pod| cluster.machine_of(pod) == dead);
    let node = format!("node/{}", lost[0].node);
    let address = cluster.field(&node, ".status.addresses[0].address");

    cluster.kubectl.at = (dead + 1) % 3;
    cluster.lab.die(dead).unwrap();
    let died = Instant::now();
    cluster.kubectl.done(&cluster.lab, &["label", "--overwrite", "--request-timeout=10s", "service/web", "mark=after"]);
    println!("the API accepted a write after {:.1?}", died.elapsed());
    let mut answered = died;
    let mut silence = Duration::ZERO;
    cluster.wait_for("a new pod", || {
        let pods = cluster.ready_pods()?;
        silence = silence.max(answered.elapsed());
        answered = Instant::now();
        let alive = pods.iter().filter(|pod| pod.node != lost[0].node).count();
        if alive == 3 { Ok(()) } else { Err(format!("{pods:?}")) }
    });
    println!("full strength after {:.1?}; the longest wait for the API was {silence:.1?}", died.elapsed());
    let pods = cluster.serves(3, 2);
    assert!(kept.iter().all(|old| pods.iter().any(|pod| pod.name == old.name)), "{kept:?} {pods:?}");

    // The pod network follows the node to its new address.
    cluster.lab.revive(dead).unwrap();
    cluster.wait_for_nodes(3);
    assert_ne!(cluster.field(&node, ".status.addresses[0].address"), address);
    cluster.shell("kubectl scale deployment/web --replicas 4");
    cluster.serves(4, 3);

    cluster.shell("rialto restart kube.node");
    cluster.wait_for_nodes(3);
    cluster.shell("kubectl scale deployment/web --replicas 6");
    cluster.serves(6, 3);
}

#[test]
#[ignore = "needs a 600 MB image"]
fn kubernetes_and_spark_work_within_their_quotas() {
    let Some(cluster) = Cluster::new() else { return };
    let Some(spark) = Readme::open("spark") else { return };
    cluster.follow("Share the machines with Spark");
    cluster.follow("Start the cluster");
    cluster.wait_for_nodes(3);
    cluster.follow("Run pods");
    cluster.shell("rialto scale kube.node=4; export RIALTO_NAMESPACE=spark");
    spark.run(&cluster.lab, 0, "spark");
    // The page counts twice, and the quota has room for one count at a time.
    let counted = shell(&cluster.lab, 0, "rialto wait --timeout 14m spark.count");
    let log = cluster.shell("rialto logs spark.count 2>&1");
    assert_eq!(counted.code, 0, "{}\n{log}", counted.stderr);
    assert!(log.contains("word the 345") && log.contains("executors 2"), "{log}");
    println!("Spark counted twice in {:.1?}", counted.took);
    cluster.shell("export RIALTO_NAMESPACE=kube");
    cluster.check_pods();

    // The machines have room for all these tasks, but the quotas do not.
    cluster.shell("rialto --namespace spark scale spark.master=5");
    cluster.wait_for_tasks("spark", "spark.master", [4, 1]);
    cluster.wait_for_tasks("kube", "kube.node", [3, 1]);
    let usage = cluster.lab.machine(0).api::<ClusterUsage>("/v1/usage").unwrap();
    for (namespace, millis) in [("kube", 2500), ("spark", 1000)] {
        let row = usage.namespaces.iter().find(|row| row.namespace == namespace).unwrap();
        assert!(row.allocated.get(CPU_MILLIS) <= millis && row.allocated.get(MEMORY_BYTES) <= 6 << 30, "{row:?}");
    }
    println!("{}", cluster.shell("env -u RIALTO_NAMESPACE rialto usage"));
    cluster.shell("rialto namespace set kube --limit cpus=3");
    cluster.wait_for_tasks("kube", "kube.node", [4, 0]);
}

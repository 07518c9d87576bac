//! `examples/shared-cluster`: Spark and Dask of two tenants beside a web service, through the failure of their peer.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Binaries, Lab, example, run_within, until};
use rialto_protocol::api::{ClusterUsage, TaskRow, Tasks, has_ended};
use rialto_protocol::model::resources::CPU_MILLIS;

use crate::{images, in_namespace, require_lab};

const LIMIT: Duration = Duration::from_secs(600);
/// Until the failure is detected, some requests go to the replica on the dead machine.
const OUTAGE_MAX: Duration = Duration::from_secs(20);
/// The machine that runs the drivers, and from which the test observes.
const SURVIVOR: usize = 1;

struct Tenant {
    name: &'static str,
    app: &'static str,
    sum: u128,
}

impl Tenant {
    fn start(&self, lab: &Lab, image: &Path) {
        let peers: Vec<String> = lab.machines().iter().map(|peer| format!("https://{}:7443", peer.address())).collect();
        let cli = Binaries::find().unwrap().rialto;
        let path = format!("{}:{}", cli.parent().unwrap().display(), std::env::var("PATH").unwrap());
        let mut command = lab.machine(SURVIVOR).inside(example("shared-cluster/deploy.sh"));
        command.arg(self.name).arg(image).env("PATH", path).env("PEERS", peers.join(","));
        command.env("DRIVER_MACHINE", lab.machine(SURVIVOR).name());
        command.env_remove("RIALTO_API").env("RIALTO_SOCKET", lab.machine(SURVIVOR).socket());
        run_within(&mut command, LIMIT).unwrap().ok().unwrap();
    }

    /// The driver's task, and those of its workers that have not ended.
    fn tasks(&self, lab: &Lab) -> (TaskRow, Vec<TaskRow>) {
        let rows = lab.machine(SURVIVOR).api::<Tasks>(&format!("/v1/tasks?namespace={}", self.name)).unwrap().tasks;
        let driver = rows.iter().find(|row| row.app == self.app).expect("the driver").clone();
        (driver, rows.into_iter().filter(|row| row.app != self.app && !has_ended(row) && !row.lost).collect())
    }

    fn log(&self, lab: &Lab) -> String {
        let output = in_namespace(lab.machine(SURVIVOR), self.name, &["logs", &format!("{}.driver", self.app)]);
        output.stdout + &output.stderr
    }

    /// Waits until the tenant has the three workers that its quota allows, and wants more. Returns their machines.
    fn wait_until_full(&self, lab: &Lab) -> Vec<String> {
        let full = until("three workers", LIMIT, || {
            std::thread::sleep(Duration::from_secs(1));
            let (driver, workers) = self.tasks(lab);
            assert!(!has_ended(&driver), "{}", self.log(lab));
            let running = workers.iter().filter(|row| row.state == "running");
            let machines: Vec<String> = running.filter_map(|row| row.machine.clone()).collect();
            let is_full = machines.len() == 3 && workers.iter().any(|row| row.state == "pending");
            if is_full { Ok(machines) } else { Err(format!("{workers:?}")) }
        });
        full.unwrap_or_else(|error| panic!("{error}\n{}", self.log(lab))).0
    }
}

#[test]
#[ignore = "needs a 600 MB image"]
fn two_tenants_finish_when_the_machine_of_their_peer_dies() {
    if !require_lab() {
        return;
    }
    let Some(archives) = images::build(&["spark-rialto", "dask"]) else { return };
    let mut lab = Lab::new(3).unwrap();
    lab.set_flags(&["--api-tls", "0.0.0.0:7443"]);
    lab.found().unwrap();
    lab.import_web(SURVIVOR).unwrap();
    lab.deploy_web(SURVIVOR).unwrap();
    let spark = Tenant { name: "spark", app: "squares", sum: (0..240_000).map(|n: u128| n.pow(2)).sum() };
    let dask = Tenant { name: "dask", app: "cubes", sum: (0..120_000).map(|n: u128| n.pow(3)).sum() };

    // Spark starts much more slowly.
    spark.start(&lab, &archives[0]);
    let spark_machines = spark.wait_until_full(&lab);
    let has_worked = || spark.log(&lab).contains("Finished task").then_some(()).ok_or_else(String::new);
    until("Spark to finish a piece", LIMIT, has_worked).unwrap();
    dask.start(&lab, &archives[1]);
    let dask_machines = dask.wait_until_full(&lab);
    println!("workers of Spark: {spark_machines:?}; of Dask: {dask_machines:?}");
    for tenant in [&spark, &dask] {
        assert!(!tenant.log(&lab).contains(&tenant.sum.to_string()), "{} finished too early", tenant.name);
    }

    lab.die(0).unwrap();
    let (died, web) = (Instant::now(), SocketAddr::from((lab.machine(2).address(), 8080)));
    let (mut answered, mut outage) = (died, Duration::ZERO);
    while [&spark, &dask].iter().any(|tenant| !has_ended(&tenant.tasks(&lab).0)) {
        assert!(died.elapsed() < LIMIT, "{}\n{}", spark.log(&lab), dask.log(&lab));
        let is_up = lab.machine(SURVIVOR).fetch(web, "/").is_ok();
        outage = outage.max(answered.elapsed());
        answered = if is_up { Instant::now() } else { answered };
        for row in lab.machine(SURVIVOR).api::<ClusterUsage>("/v1/usage").unwrap().namespaces {
            assert!(row.namespace == "default" || row.allocated.get(CPU_MILLIS) <= 1000, "{row:?}");
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    println!("finished {:?} after the failure; the longest wait for the web service was {outage:?}", died.elapsed());
    assert!(outage < OUTAGE_MAX, "{outage:?}");

    for tenant in [&spark, &dask] {
        let (log, (driver, _)) = (tenant.log(&lab), tenant.tasks(&lab));
        assert_eq!(driver.exit_code, Some(0), "{log}");
        assert!(log.contains(&format!("sum {}\n", tenant.sum)) && log.contains("all workers have ended"), "{log}");
        let left = || tenant.tasks(&lab).1.first().map_or(Ok(()), |worker| Err(format!("{worker:?}")));
        until("no worker to be left", LIMIT, left).unwrap();
    }
    let log = spark.log(&lab);
    assert!(log.contains("Changing from peer"), "{log}");
    assert_eq!(log.contains("on m1 was lost with its machine"), spark_machines.contains(&"m1".into()), "{log}");
}

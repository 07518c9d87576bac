//! The changes that the long run makes, and the record of those that the cluster acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use etcd_client::{Client, Error};
use rialto_chaos::netns::{Lab, example, run_within, until};
use rialto_sim::rng::SimRng;

use super::ETCD;
use super::mirror::Mirror;
use crate::app_file;

const APPS: usize = 6;
/// The app that keeps a volume.
pub const DATABASE: usize = 0;
/// The app whose tasks are spare.
const SPARE_TIER: usize = 1;
/// The timeout of a request. A request to a faulty peer may never be answered.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// The timeout until a cluster without faults accepts a change.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);

/// The desired state of one app.
#[derive(Clone, Copy, Debug)]
pub struct App {
    /// A number that no other deploy uses. The tasks carry it in their command line.
    pub marker: u64,
    pub replicas: usize,
}

pub struct Workload {
    pub apps: BTreeMap<usize, App>,
    /// The etcd keys whose writes were acknowledged. Each key's value is the key itself.
    pub keys: BTreeSet<String>,
    pub mirror: Option<Mirror>,
    /// The apps that were changed in this round. Each is changed once, so that no two changes conflict.
    changed: BTreeSet<usize>,
    /// The apps whose change was not acknowledged. It may or may not have taken effect.
    unacknowledged: BTreeSet<usize>,
    next_marker: u64,
    acknowledged: usize,
    failed: usize,
}

/// The markers of this process start here, so that they differ from those of any other run.
pub fn first_marker() -> u64 {
    (1_000 + u64::from(std::process::id())) * 1_000_000
}

/// Runs an etcd call against a machine's peer. Returns the error as text.
pub fn etcd<T: Send>(
    lab: &Lab,
    at: usize,
    call: impl AsyncFnOnce(&mut Client) -> Result<T, Error> + Send,
) -> Result<T, String> {
    let run = || {
        let call = async { call(&mut Client::connect([ETCD], None).await?).await };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let result = runtime.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, call).await });
        result.map_err(|late| late.to_string())?.map_err(|error| error.to_string())
    };
    lab.machine(at).within(run).unwrap()
}

impl Workload {
    /// Deploys all apps and `examples/web`, which adds an image and a route to the state.
    pub fn start(lab: &Lab) -> Self {
        lab.import_web(0).unwrap();
        let [app, route] = ["web/compose.yaml", "web/route.yaml"].map(|file| example(file).display().to_string());
        lab.machine(1).done(&["deploy", "-f", &app, "-f", &route]).unwrap();
        let mut workload = Self {
            apps: (0..APPS).map(|app| (app, App { marker: first_marker() + app as u64, replicas: 1 })).collect(),
            keys: BTreeSet::new(),
            mirror: Mirror::deploy(lab),
            changed: BTreeSet::new(),
            unacknowledged: (0..APPS).collect(),
            next_marker: first_marker() + APPS as u64,
            acknowledged: 0,
            failed: 0,
        };
        workload.finish_round(lab);
        workload
    }

    /// Changes two apps and writes two keys and two mirrored files, each at one of the machines in `at`.
    pub fn change(&mut self, lab: &Lab, rng: &mut SimRng, at: &[usize]) {
        for _ in 0..2 {
            self.next_marker += 1;
            let unchanged: Vec<usize> = (0..APPS).filter(|app| !self.changed.contains(app)).collect();
            let app = *rng.pick(&unchanged).unwrap();
            let replicas = if app == DATABASE { 1 } else { rng.below(5) as usize };
            self.changed.insert(app);
            self.apps.insert(app, App { marker: self.next_marker, replicas });
            if self.deploy(lab, *rng.pick(at).unwrap(), app).is_err() {
                self.unacknowledged.insert(app);
            }
            let key = format!("soak/{}", self.next_marker);
            let put = etcd(lab, *rng.pick(at).unwrap(), async |client| client.put(&*key, &*key, None).await);
            self.keys.extend(put.is_ok().then_some(key));
            if let Some(mirror) = &mut self.mirror {
                mirror.write(lab, *rng.pick(at).unwrap(), self.next_marker);
            }
        }
    }

    /// Repeats the changes that were not acknowledged, as a user would.
    pub fn finish_round(&mut self, lab: &Lab) {
        self.changed.clear();
        for app in std::mem::take(&mut self.unacknowledged) {
            until("a repeated deploy", RETRY_TIMEOUT, || self.deploy(lab, 0, app)).unwrap();
        }
    }

    fn deploy(&mut self, lab: &Lab, at: usize, app: usize) -> Result<(), String> {
        let App { marker, replicas } = self.apps[&app];
        // The database appends its marker to a file in its volume.
        let (script, options, volume) = match app {
            DATABASE => (format!("echo {marker} >>/data/rows; "), ", volumes: ['data:/data']", "volumes: {data: {}}"),
            SPARE_TIER => (String::new(), ", x-rialto: {tier: spare}", ""),
            _ => (String::new(), "", ""),
        };
        let service = format!(
            "image: host, command: [sh, -c, '{script}exec sleep {marker}'], stop_grace_period: 1s, deploy: {{replicas: \
             {replicas}}}{options}"
        );
        let file = app_file(lab, "soak", &format!("name: app{app}\nservices: {{s: {{{service}}}}}\n{volume}"));
        let mut command = lab.machine(at).cli_command(&["deploy", "--detach", "-f", &file.to_string_lossy()]);
        let result = run_within(&mut command, REQUEST_TIMEOUT).and_then(|output| output.ok());
        *if result.is_ok() { &mut self.acknowledged } else { &mut self.failed } += 1;
        result.map(drop).map_err(|error| error.to_string())
    }

    pub fn summary(&self) -> String {
        let Self { acknowledged, failed, keys, .. } = self;
        let (keys, files) = (keys.len(), self.mirror.as_ref().map_or(0, |mirror| mirror.files.len()));
        format!(
            "{acknowledged} deploys, {keys} etcd writes and {files} mirrored files were acknowledged; {failed} deploys failed"
        )
    }
}

//! Random clusters whose apps have the ties to machines that a lab can show. Each app has one service, `web`.

use std::net::Ipv4Addr;

use rialto_chaos::netns::{Lab, Machine, Site, run_within, until};
use rialto_protocol::api::Locks;
use rialto_sim::SimRng;

use super::{PATIENCE, deploy};
use crate::lab_notify::Receiver;
use crate::{TIMEOUT, in_namespace};

/// It serves `/data`. A task without data writes the file that the client asks for.
const SERVER: &str = "command: [busybox, httpd, -f, -p, '80', -h, /data]";
const STATELESS: &str =
    "tmpfs: [/data], command: [sh, -c, 'echo kept >/data/mark; exec busybox httpd -f -p 80 -h /data']";
/// The apps with a tie. Each seed has the next one, or none, and perhaps a second.
const TIED: [&str; 11] =
    ["plain", "bind", "anonymous", "port", "address", "pinned", "global", "schedule", "both", "large", "floating"];

/// How a client finds an app.
#[derive(Clone, Copy)]
pub enum Entry {
    /// A port of any machine that is up.
    Any(u16),
    At(Ipv4Addr, u16),
    /// The app calls the receiver.
    Calls,
}

pub struct Scene {
    pub receiver: Receiver,
    pub lab: Lab,
    pub peers: usize,
    /// The machine without a peer from which the client connects.
    pub client: usize,
    pub apps: Vec<(&'static str, Entry)>,
    /// A machine that something is tied to.
    pub needed: usize,
}

impl Scene {
    pub fn draw(seed: u64, rng: &mut SimRng) -> Self {
        let turn = seed as usize % (TIED.len() + 4);
        if turn == TIED.len() {
            return Self::behind_routers();
        }
        let peers = rng.between(3, 5) as usize;
        let mut scene = Self::found(Lab::new(peers + 1).unwrap(), peers, peers);
        scene.needed = rng.below(peers as u64) as usize;
        scene.add_ordinary_apps(rng);
        if let Some(first) = TIED.get(turn) {
            let second =
                Some(TIED[rng.below(TIED.len() as u64) as usize]).filter(|one| one != first && rng.chance(0.5));
            second.into_iter().chain([*first]).for_each(|app| scene.add_tied_app(app));
        }
        scene
    }

    fn found(mut lab: Lab, peers: usize, client: usize) -> Self {
        lab.set_flags(&["--cpus", "1", "--allow", &format!("bind={}/*", lab.folder().display())]);
        lab.found_with(peers).unwrap();
        let receiver = Receiver::start(&lab, peers);
        let first = lab.machine(0);
        let votes = || match first.json::<Locks>(&["locks", "status"]) {
            Ok(status) if status.voters.len() >= 3 && status.quorum => Ok(()),
            other => Err(format!("{other:?}")),
        };
        until("three voters", PATIENCE, votes).unwrap();
        first.done(&["namespace", "create", "team", "--allow", "image=host", "--ports", "9000-9099"]).unwrap();
        first.done(&["notify", "add", "hook", "--cluster", "--webhook", &receiver.url(lab.machine(peers))]).unwrap();
        Self { receiver, lab, peers, client, apps: Vec::new(), needed: 0 }
    }

    /// Two machines reach each other only through the first. The client is beside the second.
    fn behind_routers() -> Self {
        let sites = [Site::Public, Site::Cone, Site::Symmetric, Site::Public, Site::Beside(1)];
        let mut scene = Self::found(Lab::in_sites(&sites).unwrap(), 3, 4);
        scene.add("default", "leader", &format!("image: host, {STATELESS}, x-rialto: {{singleton: strict}}"), "");
        scene
    }

    fn first(&self) -> &Machine {
        self.lab.machine(0)
    }

    fn next_port(&self) -> u16 {
        9_000 + self.apps.len() as u16
    }

    /// Deploys an app. It gets a published port unless `keys` has one. With a volume at `/data`, it gets its data.
    fn add(&mut self, namespace: &str, app: &'static str, keys: &str, volume: &str) {
        let port = self.next_port();
        let ports = if keys.contains("ports:") { String::new() } else { format!(", ports: ['{port}:80']") };
        let file = format!("  web: {{stop_grace_period: 0s, {keys}{ports}}}\nvolumes: {{data: {{{volume}}}}}\n");
        deploy(&self.lab, namespace, app, &file);
        self.apps.push((app, Entry::Any(port)));
        if keys.contains(SERVER) {
            let write =
                ["exec", &format!("{app}.web.1"), "--", "sh", "-c", "echo kept >/data/mark; sync /data/mark /data"];
            let written = || in_namespace(self.first(), namespace, &write).ok().map_err(|error| error.to_string());
            if !volume.is_empty() {
                self.first().healthy_mirror(&format!("{app}/data"), PATIENCE).unwrap();
            }
            until("the data", PATIENCE, written).unwrap();
        }
    }

    /// Adds a quota, a disruption budget, an imported image, a strict singleton and a mirror.
    fn add_ordinary_apps(&mut self, rng: &mut SimRng) {
        let cpus = format!("cpus={}", rng.between(5, 12) as f64 / 10.0);
        let quota: &[&str] = match rng.below(3) {
            0 => &["--limit", &cpus],
            1 => &["--guaranteed", &cpus],
            _ => &["--limit", &cpus, "--hard"],
        };
        self.first().done(&[&["namespace", "set", "team"], quota].concat()).unwrap();
        self.lab.import_web(rng.below(self.peers as u64) as usize).unwrap();
        let mut size = || {
            let cpus = rng.between(1, 5) as f64 / 20.0;
            format!("deploy: {{replicas: {}, resources: {{reservations: {{cpus: '{cpus}'}}}}}}", rng.between(1, 2))
        };
        self.add(
            "default",
            "shop",
            &format!("image: web, {STATELESS}, x-rialto: {{max_unavailable: 1}}, {}", size()),
            "",
        );
        self.add("team", "batch", &format!("image: host, {STATELESS}, {}", size()), "");
        self.add("default", "leader", &format!("image: host, {STATELESS}, x-rialto: {{singleton: strict}}"), "");
        let db = format!("image: host, {SERVER}, volumes: ['data:/data']");
        self.add("default", "db", &db, "x-rialto: {copies: 2, size: 64m}");
    }

    fn add_tied_app(&mut self, app: &'static str) {
        let port = self.next_port();
        let machine = self.lab.machine(self.needed);
        let address = machine.address();
        machine.done(&["machine", "label", machine.name(), &format!("{app}=yes")]).unwrap();
        let only = format!("placement: {{constraints: [node.labels.{app} == yes]}}");
        let keys = match app {
            "plain" => format!("{SERVER}, volumes: ['data:/data']"),
            // No third machine may take a copy, so the mirror stays blocked.
            "both" => format!(
                "{SERVER}, volumes: ['data:/data'], deploy: {{placement: {{constraints: [{}]}}}}",
                self.two_machines()
            ),
            "bind" => format!("{SERVER}, volumes: ['{}/of-{{{{.Node.Hostname}}}}:/data']", self.lab.folder().display()),
            "anonymous" => format!("{SERVER}, volumes: [/data]"),
            "port" => format!("{STATELESS}, ports: [{{target: 80, published: {port}, mode: host}}]"),
            "address" => format!("{STATELESS}, ports: ['{address}:{port}:80']"),
            "pinned" => format!("{STATELESS}, deploy: {{{only}}}"),
            "global" => format!("{STATELESS}, deploy: {{mode: global, {only}}}"),
            "large" => {
                let most = self.first().machines().unwrap().iter().map(|row| row.cpu_millis_free).max().unwrap();
                // The runs of the app `schedule` may be pinned to the same machine, and need 50 millicores.
                format!("{STATELESS}, cpus: {}", (most - 50) as f64 / 1_000.0)
            }
            "schedule" => format!(
                "ports: [], cpus: 0.05, command: [busybox, wget, -O-, '{}/schedule'], deploy: {{{only}}}, \
                 x-rialto: {{schedule: '*/20 * * * * *'}}",
                self.receiver.url(self.lab.machine(self.peers))
            ),
            _ => STATELESS.into(),
        };
        let volume = if app == "both" { "x-rialto: {copies: 2, min_copies: 2, size: 64m}" } else { "" };
        self.add("default", app, &format!("image: host, {keys}"), volume);
        if ["plain", "both", "bind", "anonymous", "port", "large"].contains(&app) {
            let placed = || {
                let row = self.first().ps().unwrap().into_iter().find(|row| row.app == app && row.state == "running");
                row.and_then(|row| self.lab.index_of(&row.machine?)).ok_or_else(String::new)
            };
            self.needed = until("the task", PATIENCE, placed).unwrap().0;
        }
        self.apps.last_mut().unwrap().1 = match app {
            "port" | "address" => Entry::At(self.lab.machine(self.needed).address(), port),
            "floating" => Entry::At(self.add_floating_address(), port),
            "schedule" => Entry::Calls,
            _ => Entry::Any(port),
        };
    }

    fn two_machines(&self) -> String {
        Vec::from_iter((2..self.peers).map(|at| format!("node.hostname != {}", self.lab.machine(at).name()))).join(", ")
    }

    /// Adds an address in a network that only the needed machine and the client are on.
    fn add_floating_address(&self) -> Ipv4Addr {
        for (at, address) in [(self.needed, "192.168.77.1/24"), (self.client, "192.168.77.2/24")] {
            let mut ip = self.lab.machine(at).inside("ip");
            run_within(ip.args(["address", "add", address, "dev", "eth0"]), TIMEOUT).unwrap().ok().unwrap();
        }
        self.lab.machine(self.needed).done(&["address", "add", "192.168.77.9"]).unwrap();
        Ipv4Addr::new(192, 168, 77, 9)
    }
}

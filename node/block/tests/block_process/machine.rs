//! Machines that have only copies, a lock group that is only a variable, and orders as a brain would give them.

use std::fs::{self, File};
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::libc;
use rialto_data::base::ids::{PeerId, VolumeId};
use rialto_data::model::copies::{CopyOrder, CopyReport, Intent, Member};
use rialto_data::model::register::{Register, RegisterReply, RegisterRequest};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::process::Pidfd;
use rialto_node_block::{Copies, Daemon, Settings, end_orphans};
use tempfile::TempDir;
use tokio::runtime::Runtime;

pub const VOLUME: VolumeId = VolumeId([7; 16]);
pub const SIZE: u64 = 128 << 20;
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub struct LockGroup {
    pub register: Mutex<Option<Register>>,
    pub is_down: AtomicBool,
}

impl Daemon for LockGroup {
    fn report(&self, _: VolumeId, _: CopyReport) {}

    fn register(&self, request: RegisterRequest) -> Pin<Box<dyn Future<Output = Option<RegisterReply>> + Send>> {
        let is_up = !self.is_down.load(Ordering::Relaxed);
        Box::pin(std::future::ready(is_up.then(|| request.apply(&mut self.register.lock().unwrap(), 1))))
    }
}

pub struct Machine {
    pub settings: Settings,
    daemon: Option<(Copies, Runtime)>,
    group: Arc<LockGroup>,
    /// What the other machines know about it.
    member: Member,
    pub intent: Intent,
    _dir: TempDir,
}

impl Machine {
    fn new(group: Arc<LockGroup>) -> Self {
        static COUNT: AtomicU8 = AtomicU8::new(0);
        let (dir, number) = (tempfile::tempdir().unwrap(), COUNT.fetch_add(1, Ordering::Relaxed));
        let settings = Settings {
            data: dir.path().into(),
            peer: PeerId([number; 32]),
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            program: std::env::current_exe().unwrap(),
            cgroup: format!("rialto-test-{}-{number}", std::process::id()),
        };
        let mut member = Member::default();
        member.hosts.push(Ipv4Addr::LOCALHOST.into());
        let mut machine = Self { settings, daemon: None, group, member, intent: Intent::Keep, _dir: dir };
        machine.start_daemon();
        machine
    }

    pub fn start_daemon(&mut self) {
        self.stop_daemon();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let copies = runtime.block_on(async { Copies::start(self.settings.clone(), self.group.clone()) });
        runtime.block_on(copies.adopted());
        self.daemon = Some((copies, runtime));
    }

    pub fn stop_daemon(&mut self) {
        self.daemon = None;
    }

    pub fn copies(&self) -> &Copies {
        &self.daemon.as_ref().unwrap().0
    }

    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.daemon.as_ref().unwrap().1.block_on(future)
    }

    pub fn report(&self) -> CopyReport {
        self.daemon.as_ref().and_then(|(copies, _)| copies.report(VOLUME)).unwrap_or_default()
    }

    pub fn copy_dir(&self) -> PathBuf {
        self.settings.data.join("volumes/copies").join(VOLUME.hex())
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.settings.data.join("volumes").join(VOLUME.hex()).join("data").join(name)
    }

    /// Writes a file of the volume durably.
    pub fn write(&self, name: &str, content: &[u8]) {
        let mut file = File::create(self.file(name)).unwrap();
        file.write_all(content).and_then(|()| file.sync_all()).unwrap();
    }

    pub fn pid(&self) -> i32 {
        let link = fs::read_link(self.copy_dir().join("process")).unwrap();
        link.to_str().unwrap().split(' ').next().unwrap().parse().unwrap()
    }

    pub fn kill_process(&self) {
        Pidfd::of(self.pid()).unwrap().kill();
    }

    /// Starts a process that stands for a task of the volume.
    pub fn start_task(&self, name: &str) -> Task {
        let (hierarchies, cgroup) = (Hierarchies::find().unwrap(), format!("/{}/{name}", self.settings.cgroup));
        self.wait(self.copies().attach(VOLUME, &cgroup)).unwrap();
        hierarchies.hold(&cgroup).unwrap();
        let task = Task(Command::new("sleep").arg("600").spawn().unwrap());
        let path = hierarchies.of("pids").unwrap().join(&cgroup[1..]).join("cgroup.procs");
        fs::write(path, task.0.id().to_string()).unwrap();
        task
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop_daemon();
        end_orphans(&self.settings.data);
        let (hierarchies, began) = (Hierarchies::find().unwrap(), Instant::now());
        while !hierarchies.remove(&self.settings.cgroup) && began.elapsed() < TIMEOUT {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

pub struct Task(Child);

impl Task {
    pub fn was_killed(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some_and(|status| status.signal() == Some(libc::SIGKILL))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

pub struct Cluster {
    pub machines: Vec<Machine>,
    pub group: Arc<LockGroup>,
    pub size: u64,
    pub doubles: bool,
}

impl Cluster {
    /// Creates the volume on the first machine, and waits until all copies are in sync. Returns `None` after a skip.
    pub fn of(copies: usize, size: u64) -> Option<Self> {
        if !rialto_test_support::require_root() {
            return None;
        }
        if let Err(reason) = rialto_node_block::frontend::probe() {
            rialto_test_support::skip(reason);
            return None;
        }
        let group = Arc::new(LockGroup::default());
        let machines = (0..copies).map(|_| Machine::new(group.clone())).collect();
        let mut cluster = Self { machines, group, size, doubles: false };
        cluster.machines[0].intent = Intent::Create;
        cluster.until_healthy(0);
        Some(cluster)
    }

    pub fn register(&self) -> Register {
        self.group.register.lock().unwrap().clone().unwrap()
    }

    fn give_orders(&mut self) {
        for machine in &mut self.machines {
            let report = machine.report();
            machine.member.contact = report.contact.or(machine.member.contact);
            if report.is_mounted && matches!(machine.intent, Intent::Create | Intent::Promote { .. }) {
                machine.intent = Intent::Keep;
            }
        }
        for machine in self.machines.iter().filter(|machine| machine.daemon.is_some()) {
            let mut order = CopyOrder::default();
            (order.size, order.min_copies, order.intent) = (self.size, 1, machine.intent);
            order.doubles = self.doubles;
            order.others = self.machines.iter().map(|other| (other.settings.peer, other.member.clone())).collect();
            order.others.remove(&machine.settings.peer);
            machine.copies().order(VOLUME, order);
        }
    }

    /// Gives orders until the condition holds.
    #[track_caller]
    pub fn until(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        let began = Instant::now();
        loop {
            self.give_orders();
            if condition(self) {
                return;
            }
            let reports = || self.machines.iter().map(Machine::report).collect::<Vec<_>>();
            assert!(began.elapsed() < TIMEOUT, "waited in vain for {what}: {:#?}", reports());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[track_caller]
    pub fn until_healthy(&mut self, primary: usize) {
        self.until("a healthy volume", |cluster| {
            let CopyReport { is_mounted, resyncing, silent, register, .. } = cluster.machines[primary].report();
            let is_complete =
                register.as_ref().is_some_and(|register| register.in_sync.len() == cluster.machines.len());
            let all_report = cluster.machines.iter().all(|machine| machine.report().register == register);
            is_mounted && is_complete && resyncing.is_empty() && silent.is_empty() && all_report
        });
    }

    pub fn promote(&mut self, machine: usize) {
        let epoch = self.register().epoch;
        self.machines[machine].intent = Intent::Promote { epoch, patience_ms: 0, accept_data_loss: false };
        self.until("the promotion", |cluster| cluster.machines[machine].report().is_mounted);
    }
}

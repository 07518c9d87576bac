//! Measures a large image on its way from a registry to three machines, compared with `skopeo copy` on each.
//!
//! The machines share the host's cores and disk, so the times mostly compare the CPU cost. The part needs eight times the
//! image's size on the disk.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Lab, Machine, run_within, until};

use crate::Server;
use crate::results::{Results, Target};

/// One more machine has the registry.
pub const PEERS: usize = 3;
const FILE_BYTES: u64 = 1_000_000;
const LIMIT: Duration = Duration::from_secs(1_200);

pub fn measure(results: &mut Results, mut lab: Lab, megabytes: usize) -> Result<()> {
    let (dir, host) = (lab.folder(), format!("{}:5000", lab.machine(PEERS).address()));
    let image = format!("{host}/large:1");
    let _registry = serve(&lab, &host, &image, megabytes)?;

    let copy = format!("skopeo copy -q --insecure-policy --src-tls-verify=false docker://{image} oci:$copy:1");
    let copied = on_each(&lab, &copy)?;
    let unpacked = copied + on_each(&lab, "cd $copy && tar -xzf $(ls -S blobs/sha256/* | head -n 1) && sync -f .")?;
    on_each(&lab, "rm -r $copy && sync -f .")?;

    for machine in lab.machines() {
        let settings = format!("[registries.host.\"{host}\"]\nplain-http = true\n");
        fs::write(machine.data().with_file_name("rialtod.toml"), settings)?;
    }
    lab.found_with(PEERS)?;
    let file = dir.join("compose.yaml");
    fs::write(&file, format!("services: {{web: {{image: '{image}', deploy: {{mode: global}}}}}}"))?;
    let deploy = |app: &str| -> Result<f64> {
        let took = lab.machine(0).time_to_run(&["deploy", "--app", app, "-f", &file.to_string_lossy()], LIMIT)?;
        let running = lab.machine(0).ps()?.iter().filter(|row| row.app == app && row.state == "running").count();
        ensure!(running == PEERS, "{running} of {PEERS} tasks of {app} run");
        Ok(took.as_secs_f64())
    };
    let (first, second) = (deploy("first")?, deploy("second")?);
    results.add(format!("skopeo copy of {megabytes} MB on {PEERS} machines"), "s", vec![copied], Target::None);
    results.add("the same, and tar to unpack it", "s", vec![unpacked], Target::None);
    results.add("deploy of that image, until a task runs on each", "s", vec![first], Target::None);
    results.add("that deploy over skopeo and tar", "×", vec![first / unpacked], Target::AtMost(0.8));
    results.add("the next deploy of it", "s", vec![second], Target::None);
    Ok(())
}

/// Starts a registry with the example web image, plus one layer of random files.
fn serve(lab: &Lab, host: &str, image: &str, megabytes: usize) -> Result<Server> {
    let (dir, machine) = (lab.folder(), lab.machine(PEERS));
    let root = dir.join("registry");
    let settings =
        format!("version: 0.1\nstorage: {{filesystem: {{rootdirectory: {root:?}}}}}\nhttp: {{addr: '{host}'}}\n");
    fs::write(dir.join("registry.yml"), settings)?;
    let mut command = machine.inside("docker-registry");
    command.arg("serve").arg(dir.join("registry.yml")).env("OTEL_TRACES_EXPORTER", "none");
    let registry = Server(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    let responds = || shell(machine, &dir, &format!("curl -sf http://{host}/v2/")).map_err(|error| error.to_string());
    until("the registry", LIMIT / 20, responds)?;

    fs::create_dir(dir.join("data"))?;
    for number in 0..megabytes {
        io::copy(
            &mut File::open("/dev/urandom")?.take(FILE_BYTES),
            &mut File::create(dir.join(format!("data/{number}")))?,
        )?;
    }
    let layout = lab.build_web()?;
    let push = format!(
        "tar -cf layer.tar data && umoci raw add-layer --image {layout:?}:web layer.tar \
         && skopeo copy -q --insecure-policy --dest-tls-verify=false oci:{layout:?}:web docker://{image} \
         && rm -r data layer.tar {layout:?} && sync -f ."
    );
    shell(machine, &dir, &push)?;
    Ok(registry)
}

fn shell(machine: &Machine, dir: &Path, script: &str) -> Result<()> {
    let script = format!("cd {dir:?} && copy=copy-{} && {script}", machine.name());
    run_within(machine.inside("sh").args(["-c", &script]), LIMIT)?.ok()?;
    Ok(())
}

/// Runs a script on all peers' machines at once. Returns the time until the last has ended, in seconds.
fn on_each(lab: &Lab, script: &str) -> Result<f64> {
    let (began, dir) = (Instant::now(), &lab.folder());
    std::thread::scope(|scope| {
        let start = |machine| scope.spawn(move || shell(machine, dir, script));
        let threads: Vec<_> = lab.machines()[..PEERS].iter().map(start).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("the thread does not panic"))
    })?;
    Ok(began.elapsed().as_secs_f64())
}

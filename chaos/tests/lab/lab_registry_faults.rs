//! Registries that lack an image, limit requests or fail, and images that are damaged on disk.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, Machine, until};
use rialto_protocol::api::{App, TaskRow};
use serde_json::{Value, json};

use crate::{TIMEOUT, app_file, exactly, live, require_lab};

/// A registry whose behaviour depends on the repository. Only the tag `1` exists.
struct Registry {
    name: String,
    /// The request lines.
    requests: Arc<Mutex<Vec<String>>>,
    is_stopped: Arc<AtomicBool>,
}

impl Registry {
    fn start(machine: &Machine, layout: PathBuf) -> Self {
        let address = machine.address();
        let listener = machine.within(|| TcpListener::bind((address, 0))).unwrap().unwrap();
        listener.set_nonblocking(true).unwrap();
        let name = listener.local_addr().unwrap().to_string();
        let registry = Self { name, requests: Arc::default(), is_stopped: Arc::default() };
        let (requests, is_stopped) = (registry.requests.clone(), registry.is_stopped.clone());
        std::thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((stream, _)) => drop(respond(&stream, &layout, &requests)),
                    Err(_) => std::thread::sleep(Duration::from_millis(5)),
                }
            }
        });
        registry
    }

    fn count(&self, start: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|line| line.starts_with(start)).count()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

fn respond(mut stream: &TcpStream, layout: &Path, requests: &Mutex<Vec<String>>) -> std::io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let head: Vec<_> =
        BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let Some(line) = head.first() else { return Ok(()) };
    let parts: Vec<&str> = line.split([' ', '?']).nth(1).unwrap_or_default().split('/').collect();
    let [.., repository, kind, version] = parts[..] else { return Ok(()) };
    let is_first = !requests.lock().unwrap().iter().any(|earlier| earlier.contains(&format!("/{repository}/")));
    requests.lock().unwrap().push(line.clone());
    let index: Value = serde_json::from_slice(&fs::read(layout.join("index.json"))?)?;
    let digest = if version == "1" { index["manifests"][0]["digest"].as_str().unwrap() } else { version };
    let (mut headers, mut body) = (String::new(), fs::read(layout.join("blobs").join(digest.replace(':', "/"))).ok());
    if repository == "deep" {
        // An image that can never work. The HEAD response carries its digest.
        let blob = json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest_of(b""), "size": 0});
        body = Some(json!({"schemaVersion": 2, "config": blob, "layers": vec![&blob; 501]}).to_string().into_bytes());
    }
    let status = match (repository, kind, &body) {
        (_, _, None) => 404,
        ("flaky", ..) if is_first => 500,
        ("limited", "blobs", _) => 429,
        (_, "manifests", Some(manifest)) => {
            headers = format!("Docker-Content-Digest: {}\r\n", digest_of(manifest));
            200
        }
        _ => 200,
    };
    if status == 429 {
        headers = "Retry-After: 3600\r\n".into();
    }
    let body = body.filter(|_| status == 200 && line.starts_with("GET")).unwrap_or_default();
    write!(stream, "HTTP/1.1 {status} \r\n{headers}Content-Length: {}\r\nConnection: close\r\n\r\n", body.len())?;
    stream.write_all(&body)
}

fn digest_of(bytes: &[u8]) -> String {
    let mut sum = std::process::Command::new("sha256sum");
    let mut sum = sum.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::piped()).spawn().unwrap();
    sum.stdin.take().unwrap().write_all(bytes).unwrap();
    format!("sha256:{}", String::from_utf8_lossy(&sum.wait_with_output().unwrap().stdout[..64]))
}

/// Three peers, and two registries on a fourth machine. `settings` gets the name of the first.
fn cluster(settings: impl Fn(&str) -> String) -> (Lab, [Registry; 2]) {
    let mut lab = Lab::new(4).unwrap();
    let registries = [(); 2].map(|()| Registry::start(lab.machine(3), lab.build_web().unwrap()));
    let plain = registries.each_ref().map(|registry| crate::registry::Registry::settings(&registry.name)).concat();
    for machine in lab.machines() {
        fs::write(machine.data().with_file_name("rialtod.toml"), settings(&registries[0].name) + &plain).unwrap();
    }
    lab.found_with(3).unwrap();
    (lab, registries)
}

/// Deploys three replicas, one on each machine.
fn deploy(lab: &Lab, app: &str, image: &str, flags: &[&str]) -> rialto_chaos::netns::Output {
    let text = format!(
        "services: {{web: {{image: '{image}', command: sleep 600, stop_grace_period: 100ms, deploy: {{replicas: 3, \
         placement: {{max_replicas_per_node: 1}}}}}}}}"
    );
    let file = app_file(lab, app, &text);
    lab.machine(0).cli(&[&["deploy", "--app", app, "-f", file.to_str().unwrap()], flags].concat()).unwrap()
}

fn image_of(lab: &Lab, app: &str) -> String {
    lab.machine(0).api::<App>(&format!("/v1/apps/{app}")).unwrap().spec.services["web"].image.clone()
}

/// Deploys images that cannot be pulled, and counts the registries' requests for at least `window`.
fn count_requests(lab: &Lab, [registry, limiting]: &[Registry; 2], window: Duration) {
    let started = Instant::now();
    let apps = [
        ("deep", format!("{}/deep:1", registry.name), "501 layers"),
        ("absent", format!("{}/absent:2", registry.name), "not found"),
        ("limited", format!("{}/limited:1", limiting.name), "429"),
    ];
    for (app, image, _) in &apps {
        deploy(lab, app, image, &["--detach"]).ok().unwrap();
    }
    for (app, _, reason) in &apps {
        let has_retried =
            |row: &&TaskRow| row.attempt >= 3 && row.reason.as_ref().is_some_and(|is| is.contains(reason));
        let failed = || match lab.machine(0).json::<Vec<TaskRow>>(&["ps", "-a", app]) {
            Ok(rows) if rows.iter().filter(has_retried).count() >= 3 => Ok(()),
            other => Err(format!("{other:?}")),
        };
        until("repeated failures", TIMEOUT, failed).unwrap();
    }
    std::thread::sleep(window.saturating_sub(started.elapsed()));
    let deep = (registry.count("HEAD /v2/deep/"), registry.count("GET /v2/deep/"));
    let absent = (registry.count("HEAD /v2/absent/"), registry.count("GET /v2/absent/"));
    let refused = limiting.count("GET /v2/limited/blobs/");
    let seconds = started.elapsed().as_secs();
    println!("in {seconds} s: (HEAD, GET) {deep:?} for 501 layers, {absent:?} for a missing tag; {refused} got 429");
    let allowed = [0, 2, 8, 26, 80].iter().filter(|at| **at <= seconds).count();
    // On an overloaded machine, a query of the gate may time out and cost one more request.
    assert!(deep.0 == 1 && deep.1 <= 2 && absent.0 <= allowed + 1 && absent.1 == 0 && refused <= 2);
    for (app, ..) in &apps {
        lab.machine(0).done(&["rm", app, "--yes"]).unwrap();
    }
}

#[test]
fn bad_images_stop_no_service_and_cost_few_requests() {
    if !require_lab() {
        return;
    }
    let (lab, registries) = cluster(|name| format!("[registries]\ndefault = \"{name}\"\n"));
    count_requests(&lab, &registries, Duration::ZERO);
    let registry = &registries[0];

    // One server error does not keep a short name from reaching its registry.
    deploy(&lab, "shop", "flaky:1", &["--detach"]).ok().unwrap();
    let (before, _) = lab.machine(0).ps_until("three tasks", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();
    let image = format!("{}/flaky:1", registry.name);
    assert_eq!(image_of(&lab, "shop"), image);

    let by_digest = format!("{}/flaky@{}", registry.name, digest_of(b"none"));
    for typo in [&format!("{}/flaky:typo", registry.name), "flaky:typo", &by_digest] {
        let output = deploy(&lab, "shop", typo, &[]);
        assert!(output.code == 7 && output.stderr.contains("nothing was changed"), "{typo}: {}", output.stderr);
    }
    let claims = |rows: &[TaskRow]| live(rows, "shop").iter().map(|row| row.claim.clone()).collect::<Vec<_>>();
    assert_eq!((image_of(&lab, "shop"), claims(&lab.machine(0).ps().unwrap())), (image, claims(&before)));
}

#[test]
fn a_short_name_is_pulled_later_and_damaged_files_are_restored() {
    if !require_lab() {
        return;
    }
    let (mut lab, registries) = cluster(|name| format!("[registries.host.\"docker.io\"]\nmirrors = [\"{name}\"]\n"));
    // `asked` leaves the name short, as an unreachable registry does. The peers pull it through the mirror.
    let spec = json!({"services": {"web": {"image": "web:1", "command": ["sleep", "600"], "replicas": 1}}});
    let body = json!({"change": "1".repeat(32), "spec": spec, "asked": true}).to_string();
    let (mut stream, mut response) = (UnixStream::connect(lab.machine(0).socket()).unwrap(), String::new());
    write!(stream, "PUT /v1/apps/shop HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains(" 200 "), "{response}");
    lab.machine(0).ps_until("its task", TIMEOUT, |rows| exactly(rows, "shop", 1)).unwrap();
    drop(registries);

    // A name and every blob of one machine are overwritten. The ledger and the other machines restore them.
    for at in 0..2 {
        lab.machine(at)
            .done(&["image", "import", "--name", "own", lab.build_web().unwrap().to_str().unwrap()])
            .unwrap();
    }
    lab.machine_mut(1).kill_peer();
    let store = lab.machine(1).data().join("executor/images");
    let blobs = fs::read_dir(store.join("blobs/sha256")).unwrap().map(|entry| entry.unwrap().path());
    let files: Vec<_> = blobs.map(|file| (fs::read(&file).unwrap(), file)).collect();
    let name = store.join("names/own.json");
    let digest = || serde_json::from_slice::<Value>(&fs::read(&name).unwrap()).unwrap()["digest"].clone();
    let before = digest();
    fs::write(&name, "damaged").unwrap();
    for (bytes, file) in &files {
        fs::write(file, vec![b'x'; bytes.len()]).unwrap();
    }
    lab.machine_mut(1).start(&[]).unwrap();
    let restored = || match files.iter().find(|(bytes, file)| fs::read(file).ok().as_ref() != Some(bytes)) {
        Some((_, file)) => Err(format!("{} is not restored: {}", file.display(), lab.machine(1).last_words(5))),
        None => Ok(()),
    };
    until("the repair", 2 * TIMEOUT, restored).unwrap();
    assert_eq!(digest(), before);
}

#[test]
#[ignore = "slow"]
fn registry_requests_of_bad_images_in_one_minute() {
    if !require_lab() {
        return;
    }
    let (lab, registries) = cluster(|name| format!("[registries]\ndefault = \"{name}\"\n"));
    count_requests(&lab, &registries, Duration::from_secs(60));
}

//! `examples/guestbook` on three peers: nginx, Flask, PostgreSQL and Redis from one `rialto deploy`.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Output, example, run, run_within, until};
use serde_json::{Value, json};

use crate::builder::with_buildah;
use crate::lab_routes::client::Client;
use crate::{TIMEOUT, cluster_of, images, live};

/// The timeout of a deploy, which covers the build, unpacking the images and initialising the database.
const DEPLOYING: Duration = Duration::from_secs(480);
/// The index of the machine outside the cluster.
const OUTSIDE: usize = 3;

/// Requests a path from a machine's loopback port until it responds.
pub fn curl(lab: &Lab, at: usize, path: &str, options: &[&str]) -> String {
    let request = || {
        let mut curl = lab.machine(at).inside("curl");
        curl.args(["-fsS", "--noproxy", "*"]).args(options).arg(format!("http://127.0.0.1:8080{path}"));
        run_within(&mut curl, TIMEOUT).and_then(|output| output.ok()).map_err(|error| error.to_string())
    };
    until(path, 2 * TIMEOUT, request).unwrap().0.stdout
}

/// Provides the images, and returns a copy of the example. `None` if the images cannot be built.
pub fn prepare_guestbook(lab: &Lab) -> Option<PathBuf> {
    let base = images::build(&["debian-python"])?;
    if !images::import(lab, &["nginx", "postgres", "redis"]) {
        return None;
    }
    let buildah = |arguments: &[&str]| {
        run_within(with_buildah(lab, Command::new("buildah").args(arguments)), DEPLOYING).unwrap().ok().unwrap().stdout
    };
    let id = buildah(&["pull", "--quiet", &format!("oci-archive:{}", base[0].display())]);
    buildah(&["tag", id.trim(), "localhost/debian-python"]);
    let dir = lab.folder().join("guestbook");
    run("cp", &["-r".as_ref(), example("guestbook").as_os_str(), dir.as_os_str()]).unwrap();
    Some(dir)
}

pub fn deploy_guestbook(lab: &Lab, dir: &Path) -> Output {
    let mut command = lab.machine(1).cli_command(&["deploy"]);
    with_buildah(lab, command.current_dir(dir).env("DB_PASSWORD", "example"));
    run_within(&mut command, DEPLOYING).unwrap().ok().unwrap()
}

/// Loads the guestbook in Chromium outside the cluster, before and after the browser trusts the cluster's root.
fn browse_over_https(lab: &Lab) {
    if !["chromium", "certutil"].into_iter().all(rialto_test_support::require_program) {
        return;
    }
    let (url, address) = ("https://guestbook.localhost", lab.machine(2).address());
    let client = Client::new(lab, OUTSIDE).trusting_cluster(lab.machine(0));
    client.until_status(address, url, 200);
    let home = lab.folder().join("home");
    let store = home.join(".pki/nssdb");
    fs::create_dir_all(&store).unwrap();
    let certutil =
        |arguments: &[&str]| run("certutil", &[&["-d", &format!("sql:{}", store.display())], arguments].concat());
    let load = |url: &str| {
        let mut chromium = lab.machine(OUTSIDE).inside("chromium");
        chromium.args(["--headless", "--no-sandbox", "--no-proxy-server", "--disable-gpu", "--dump-dom"]);
        chromium.arg(format!("--host-resolver-rules=MAP guestbook.localhost {address}, MAP * ~NOTFOUND")).arg(url);
        let output = run_within(chromium.env("HOME", &home).env("TMPDIR", &home), 8 * TIMEOUT).unwrap();
        output.stdout + &output.stderr
    };
    certutil(&["-N", "--empty-password"]).unwrap();
    let page = load(url);
    assert!(page.contains("ERR_CERT_AUTHORITY_INVALID"), "{page}");
    certutil(&["-A", "-n", "rialto", "-t", "C,,", "-i", &client.roots().to_string_lossy()]).unwrap();
    for (url, text) in [(url, "<h1>Guestbook</h1>"), ("http://guestbook.localhost/api/entries", "hello")] {
        let page = load(url);
        assert!(page.contains(text), "{page}");
    }
}

#[test]
#[ignore = "builds four images from Debian's packages"]
fn the_guestbook_runs_from_one_deploy_and_keeps_its_data() {
    let Some(lab) = cluster_of(3, 4) else { return };
    let Some(dir) = prepare_guestbook(&lab) else { return };
    // Data that Redis wrote under Docker.
    fs::create_dir_all(dir.join("data/redis")).unwrap();
    fs::write(dir.join("data/redis/appendonly.aof"), "*3\r\n$3\r\nSET\r\n$6\r\nvisits\r\n$3\r\n100\r\n").unwrap();
    let deploy = || deploy_guestbook(&lab, &dir);
    println!("{}", deploy().stderr);

    let entries =
        |at, options: &[&str]| serde_json::from_str::<Value>(&curl(&lab, at, "/api/entries", options)).unwrap();
    assert_eq!(entries(0, &["-d", "text=hello"]), json!({"entries": ["hello"], "visits": 101}));
    for at in 0..3 {
        assert!(curl(&lab, at, "/", &[]).contains("<h1>Guestbook</h1>"));
        assert_eq!(entries(at, &[])["entries"], json!(["hello"]));
        let port = SocketAddr::from((lab.machine(at).address(), 8080));
        assert!(lab.machine(OUTSIDE).fetch(port, "/").is_err(), "the port is open only on the loopback interface");
    }
    let resolves = |task: &str| lab.machine(0).cli(&["exec", task, "--", "getent", "hosts", "db"]).unwrap().code == 0;
    assert_eq!([resolves("guestbook.app.1"), resolves("guestbook.proxy.1")], [true, false]);
    browse_over_https(&lab);

    // A changed page restarts only the proxy, although the app is built again.
    let claims = || {
        let rows = lab.machine(1).ps().unwrap();
        let others = live(&rows, "guestbook").into_iter().filter(|row| !row.task.contains("proxy"));
        others.map(|row| row.claim.clone()).collect::<Vec<_>>()
    };
    let before = claims();
    fs::write(dir.join("public/index.html"), "changed").unwrap();
    deploy();
    assert_eq!((curl(&lab, 2, "/", &[]).as_str(), claims()), ("changed", before));

    for service in ["guestbook.db", "guestbook.cache"] {
        lab.machine(0).done(&["restart", service]).unwrap();
    }
    let after = entries(2, &[]);
    assert!(after["entries"] == json!(["hello"]) && after["visits"].as_u64() > Some(104), "{after}");
}

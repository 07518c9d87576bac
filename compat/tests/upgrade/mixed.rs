//! Deploys, rollbacks and drains work with each combination of a released and a current CLI, peer and steward.

use std::fs;
use std::time::Duration;

use rialto_chaos::netns::{Binaries, Lab, Machine, Output, can_build, until};
use rialto_compat::cluster::{self, retry};
use rialto_compat::features::OUTSIDE;
use rialto_compat::http::get;
use rialto_test_support::{require_program, skip};
use serde_json::{Value, json};

use crate::{protocol_of, released_binaries};
use Build::{Current, Released};

const PORT: u16 = 8080;
/// The time after a command in which the machines may still update their load balancing.
const GRACE: Duration = Duration::from_secs(10);
/// The requests in a row that must get the same version.
const REQUESTS: usize = 20;
/// A third of all names have a given steward.
const NAMES_MAX: usize = 60;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Build {
    Released,
    Current,
}

#[test]
#[ignore = "needs the released binaries in RIALTO_RELEASE_BIN; `make upgrade` runs it"]
fn the_released_cli_works_with_current_peers() {
    check(Released, [Current, Current, Current]);
}

#[test]
#[ignore = "needs the released binaries in RIALTO_RELEASE_BIN; `make upgrade` runs it"]
fn the_current_cli_works_with_released_peers() {
    check(Current, [Released, Released, Released]);
}

#[test]
#[ignore = "needs the released binaries in RIALTO_RELEASE_BIN; `make upgrade` runs it"]
fn the_current_cli_works_with_a_released_steward_behind_a_current_peer() {
    check(Current, [Released, Current, Current]);
}

#[test]
#[ignore = "needs the released binaries in RIALTO_RELEASE_BIN; `make upgrade` runs it"]
fn the_current_cli_works_with_a_current_steward_behind_a_released_peer() {
    check(Current, [Current, Current, Released]);
}

#[test]
#[ignore = "needs the released binaries in RIALTO_RELEASE_BIN; `make upgrade` runs it"]
fn the_released_cli_works_with_a_released_steward_behind_a_current_peer() {
    check(Released, [Released, Released, Current]);
}

/// The first peer is the app's steward, and the last gets the commands.
fn check(cli: Build, peers: [Build; 3]) {
    let released = released_binaries();
    if can_build().map_err(skip).is_err() || !require_program("busybox") {
        return;
    }
    if protocol_of(&released) < 5 {
        println!("this test uses the commands of protocol 5");
        return;
    }
    let site = Site::start(&released, cli, peers);

    for version in [1, 2] {
        site.deploy(&web(version)).ok().unwrap();
        site.assert_serves(version);
    }
    site.roll_back();
    site.assert_serves(1);

    // The released CLI can miss the failure of a release.
    if cli == Current {
        let mut crashing = web(3);
        crashing["command"] = json!(["false"]);
        let rolled_back = site.deploy(&crashing);
        assert_eq!(rolled_back.code, 1, "{rolled_back:?}");
        site.assert_serves(1);

        // Without an `update_config`, nothing rolls the release back.
        crashing["deploy"] = json!({"replicas": 3});
        let failed = site.deploy(&crashing);
        assert_eq!(failed.code, 1, "{failed:?}");
        site.roll_back();
        site.assert_serves(1);
    }

    // In a mixed cluster, these two machines have different builds.
    for machine in [site.lab.machine(0), site.lab.machine(2)] {
        site.peer().done(&["machine", "drain", machine.name(), "--wait", "--timeout", "80s"]).unwrap();
        let servers = machine.processes_named("httpd");
        assert!(servers.is_empty(), "{} still runs {servers:?}", machine.name());
        site.assert_serves(1);
        site.peer().done(&["machine", "undrain", machine.name()]).unwrap();
    }
}

fn web(version: u32) -> Value {
    let update = json!({"parallelism": 0, "order": "start-first", "monitor": "2s", "failure_action": "rollback"});
    json!({
        "image": "web",
        "environment": {"VERSION": version.to_string()},
        "ports": [format!("{PORT}:{PORT}")],
        "deploy": {"replicas": 3, "update_config": update},
    })
}

/// Three peers, a machine for the client, and the name of an app.
struct Site {
    lab: Lab,
    app: String,
}

impl Site {
    fn start(released: &Binaries, cli: Build, peers: [Build; 3]) -> Self {
        let current = Binaries::find().unwrap();
        let binaries = |build: Build| if build == Current { current.clone() } else { released.clone() };
        let mut lab = cluster::machines(4, released).unwrap();
        for (index, build) in peers.into_iter().enumerate() {
            let rialtod = binaries(build).rialtod;
            lab.machine_mut(index).set_binaries(Binaries { rialtod, ..binaries(cli) });
        }
        cluster::bootstrap(&mut lab).unwrap();
        lab.import_web(2).unwrap();

        // An app's name selects its steward.
        let mut site = Self { lab, app: String::new() };
        for number in 0..NAMES_MAX {
            site.app = format!("shop-{number}");
            let file = site.write(&json!({"image": "web", "deploy": {"replicas": 0}}));
            site.peer().done(&["deploy", "--detach", "-f", &file]).unwrap();
            let app = retry("the app", || get(site.peer(), &format!("/v1/apps/{}", site.app))).unwrap();
            if app["steward"] == site.lab.machine(0).name() {
                return site;
            }
        }
        panic!("the first peer is the steward of none of {NAMES_MAX} apps");
    }

    fn peer(&self) -> &Machine {
        self.lab.machine(2)
    }

    /// Writes the app file, and returns its path.
    fn write(&self, web: &Value) -> String {
        let file = self.lab.folder().join("mixed.yaml");
        fs::write(&file, json!({"name": self.app, "services": {"web": web}}).to_string()).unwrap();
        file.display().to_string()
    }

    fn deploy(&self, web: &Value) -> Output {
        self.peer().cli(&["deploy", "--yes", "--timeout", "80s", "-f", &self.write(web)]).unwrap()
    }

    fn roll_back(&self) {
        self.peer().done(&["rollback", &self.app, "--yes", "--wait", "--timeout", "80s"]).unwrap();
    }

    /// Asks the app itself, at the machine that is never drained.
    fn assert_serves(&self, version: u32) {
        let address = (self.lab.machine(1).address(), PORT).into();
        let expected = format!("version {version}");
        let request = || match self.lab.machine(OUTSIDE).fetch(address, "/") {
            Ok(page) if page.trim().ends_with(&expected) => Ok(()),
            other => Err(format!("{other:?}")),
        };
        until(&expected, GRACE, || (0..REQUESTS).try_for_each(|_| request())).unwrap();
    }
}

//! A push to a real Gitea reaches the app's HTTPS clients.

use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rialto_chaos::netns::{Lab, run_within, until};
use serde_json::json;

use super::{BUSYBOX, Project, building_machine};
use crate::lab_routes::client::Client;
use crate::{TIMEOUT, require_lab, tool};

/// The machine of Gitea and of the clients.
const OUTSIDE: usize = 3;
const LOGIN: &str = "ada:password-of-ada";
const URL: &str = "https://shop.test/";

/// A cluster whose app `shop` follows a repository. The app runs on the first machine.
struct Forge {
    server: Child,
    project: Project,
    lab: Lab,
}

impl Forge {
    fn start() -> Option<(Self, Client)> {
        let gitea = tool("gitea").filter(|_| require_lab())?;
        let mut lab = Lab::new(4).unwrap();
        lab.set_flags(&["--api", "0.0.0.0:7401"]);
        lab.found_with(OUTSIDE).unwrap();
        let project = Project::new(&lab);
        let host = format!("{}:3000", lab.machine(OUTSIDE).address());
        let settings = format!(
            "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n[server]\nROOT_URL = http://{host}/\nDISABLE_SSH = true\n\
             [database]\nDB_TYPE = sqlite3\n[security]\nINSTALL_LOCK = true\nPASSWORD_HASH_ALGO = pbkdf2_v1\n\
             [webhook]\nALLOWED_HOST_LIST = *\n[repository]\nENABLE_PUSH_CREATE_USER = true\n[cron.update_checker]\nENABLED = false\n"
        );
        project.write("../gitea/custom/conf/app.ini", settings);
        let run = |arguments: &str| {
            let mut command = lab.machine(OUTSIDE).inside(&gitea);
            command.args(arguments.split(' ')).env("GITEA_WORK_DIR", lab.folder().join("gitea")).env("no_proxy", "*");
            command.env("HOME", lab.folder()).env("USER", "root");
            command
        };
        let user = "admin user create --username ada --password password-of-ada --email ada@example.com --must-change-password=false";
        for arguments in ["migrate", user] {
            run_within(&mut run(arguments), 4 * TIMEOUT).unwrap().ok().unwrap();
        }
        let server = run("web").stdout(Stdio::null()).spawn().unwrap();
        let forge = Self { server, project, lab };
        let client = forge.follow(&host);
        Some((forge, client))
    }

    fn follow(&self, host: &str) -> Client {
        let first = self.lab.machine(0);
        until("Gitea", 4 * TIMEOUT, || first.fetch(host.parse().unwrap(), "/").map_err(|error| error.to_string()))
            .unwrap();
        let web = json!({
            "build": ".",
            "stop_grace_period": "1s",
            "deploy": {"placement": {"constraints": [format!("node.hostname == {}", first.name())]}},
            "x-rialto": {"routes": [{"host": "shop.test", "port": 80}]},
        });
        self.project.write("compose.yaml", json!({"services": {"web": web}}).to_string());
        let steps = "FROM tools AS make\nCOPY page.sh /\nRUN sh /page.sh >/page\n\
                     FROM tools\nCOPY --from=make /page /www/index.html\nCMD [\"httpd\", \"-f\", \"-h\", \"/www\"]\n";
        self.project.write("Dockerfile", format!("{BUSYBOX}{steps}"));
        self.project.write(".gitattributes", "Dockerfile export-ignore\npage.sh export-ignore\n");
        self.outside(&format!("git init -qb main && git remote add origin http://{LOGIN}@{host}/ada/shop.git"));
        self.push("echo 1");
        let url = format!("http://{}:7401/v1/hooks/default/shop", first.address());
        let hook =
            json!({"type": "gitea", "active": true, "config": {"url": url, "content_type": "json", "secret": LOGIN}});
        self.outside(&format!("curl -fsS --json '{hook}' http://{LOGIN}@{host}/api/v1/repos/ada/shop/hooks"));
        self.project.write("../login", LOGIN);
        first.done(&["secret", "set", "login", self.lab.folder().join("login").to_str().unwrap()]).unwrap();
        let add = format!(
            "source add shop --repo http://{host}/ada/shop.git --secret login --webhook-secret login --interval 1h"
        );
        run_within(&mut first.cli_command(&Vec::from_iter(add.split(' '))), 10 * TIMEOUT).unwrap().ok().unwrap();
        let client = Client::new(&self.lab, OUTSIDE).trusting_cluster(first);
        client.until(first.address(), URL, |response| response.body == "1\n");
        client
    }

    fn outside(&self, script: &str) {
        // Entering a machine resets the working directory.
        let mut command = self.lab.machine(OUTSIDE).inside("env");
        command.arg("--chdir").arg(&self.project.0).args([
            "no_proxy=*",
            "GIT_CONFIG_GLOBAL=/dev/null",
            "sh",
            "-c",
            script,
        ]);
        run_within(&mut command, 20 * TIMEOUT).unwrap().ok().unwrap();
    }

    /// Pushes the script that prints the page.
    fn push(&self, script: &str) {
        self.project.write("page.sh", script);
        let commit = "git -c gc.auto=0 -c user.name=Ada -c user.email=ada@example.com commit -qm Change";
        self.outside(&format!("git add -A && {commit} && git push -q origin main"));
    }
}

impl Drop for Forge {
    fn drop(&mut self) {
        let _ = (self.server.kill(), self.server.wait());
    }
}

#[test]
#[ignore = "it needs Gitea; make verify runs it"]
fn a_push_is_built_and_served_without_a_failed_request_although_the_building_machine_dies() {
    let Some((mut forge, client)) = Forge::start() else { return };
    let address = forge.lab.machine(0).address();
    let is_over = Arc::new(AtomicBool::new(false));
    let load = std::thread::spawn({
        let client = client.clone();
        let is_over = is_over.clone();
        move || {
            let mut statuses = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                statuses.push(client.get(address, URL).map(|response| response.status));
                std::thread::sleep(Duration::from_millis(20));
            }
            statuses
        }
    });
    forge.push("echo 2");
    client.until(address, URL, |response| response.body == "2\n");
    forge.push("echo working >&2; sleep 10; echo 3");
    let builder = forge.lab.index_of(&building_machine(forge.lab.machine(0), "working")).unwrap();
    assert_ne!(builder, 0, "the names of the image and of the machines decide where it is built");
    forge.lab.die(builder).unwrap();
    let probe = || client.get(address, URL).and_then(|one| if one.body == "3\n" { Ok(()) } else { Err(one.body) });
    let (_, took) = until("the third version", 6 * TIMEOUT, probe).unwrap();
    is_over.store(true, Ordering::Relaxed);
    let statuses = load.join().unwrap();
    println!("{} requests; the new version answered {took:?} after the machine died", statuses.len());
    assert!(statuses.iter().all(|status| *status == Ok(200)), "{statuses:?}");
}

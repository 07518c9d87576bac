//! Seeded sequences of commits give the same app and the same verdict through a source and through `rialto deploy`.

use std::fs;

use rialto_chaos::netns::{GitServer, Machine, run_within};
use rialto_sim::SimRng;
use serde_json::{Value, json};

use crate::{TIMEOUT, cluster_of, in_namespace};

const COMMITS: usize = 8;

fn draw(rng: &mut SimRng, number: usize) -> Vec<(&'static str, String)> {
    let script = if rng.chance(0.15) { "exit 3" } else { "exec sleep 600" };
    let mut services = json!({"web": {
        "image": "host", "command": ["sh", "-c", script], "stop_grace_period": "0s", "scale": 1 + rng.below(2),
        "env_file": "conf/web.env", "environment": {"LEVEL": "${LEVEL:-low}", "KEY": "$KEY"},
        "volumes": ["./site:/site:ro"], "secrets": ["token"],
    }});
    let job =
        |code| json!({"image": "host", "restart": "no", "command": ["sh", "-c", format!("exit {code} # {number}")]});
    match rng.below(8) {
        0 => services["migrate"] = job(0),
        1 => services["migrate"] = job(3),
        2 => services["web"]["imgae"] = json!("typo"),
        3 => services["worker"] = json!({"extends": {"file": "conf/base.yaml", "service": "base"}}),
        4 => services["debug"] = json!({"image": "host", "profiles": ["debug"]}),
        _ => {}
    }
    let file = json!({"name": "shop", "services": services, "secrets": {"token": {"file": "conf/token"}}});
    vec![
        ("compose.yaml", file.to_string()),
        ("compose.override.yaml", format!("services: {{web: {{labels: {{tier: '{}'}}}}}}", rng.below(2))),
        (".env", format!("LEVEL={}\nKEY=overridden\n", ["", "high"][rng.below(2) as usize])),
        ("conf/base.yaml", "services: {base: {image: host, command: [sleep, '600'], stop_grace_period: 0s}}".into()),
        ("conf/web.env", format!("GREETING={}", rng.below(2))),
        ("conf/token", rng.below(2).to_string()),
        ("site/index", rng.below(2).to_string()),
        ("README", number.to_string()),
    ]
}

/// The app's definition, and the files that its first task sees.
fn app(machine: &Machine, namespace: &str) -> (Value, String) {
    let mut services =
        machine.api::<Value>(&format!("/v1/apps/shop?namespace={namespace}")).unwrap()["spec"]["services"].take();
    // An archive of the CLI has the files' owners, and the two apps have different histories of restarts.
    services["web"]["container"]["mounts"]["shipped"][0]["digest"].take().as_str().unwrap();
    services["web"].as_object_mut().unwrap().remove("restarts");
    // Each service has its own virtual address.
    services.as_object_mut().unwrap().values_mut().for_each(|service| service["address"] = Value::Null);
    let files = ["exec", "shop.web.1", "--", "cat", "/site/index", "/run/secrets/token"];
    (services, in_namespace(machine, namespace, &files).ok().unwrap().stdout)
}

#[test]
#[ignore = "it takes minutes; make verify runs it"]
fn a_source_and_a_deploy_agree() {
    for seed in 1..=3 {
        let Some(lab) = cluster_of(1, 1) else { return };
        let machine = lab.machine(0);
        let server = GitServer::start(&lab, machine).unwrap();
        let login = lab.folder().join("login");
        fs::write(&login, GitServer::LOGIN).unwrap();
        machine.done(&["secret", "set", "login", login.to_str().unwrap()]).unwrap();
        machine.done(&["namespace", "create", "manual", "--allow", "image=host"]).unwrap();
        let add = format!("source add shop --repo {} --secret login --env KEY=k --interval 1h", server.url());
        let mut rng = SimRng::new(seed, "commits");
        for number in 0..COMMITS {
            let files = draw(&mut rng, number);
            server.commit("Change", &Vec::from_iter(files.iter().map(|(path, text)| (*path, text.as_str())))).unwrap();
            server.push().unwrap();
            let run = |line: &str| {
                let mut command = machine.cli_command(&Vec::from_iter(line.split(' ')));
                run_within(
                    command.current_dir(server.repository().with_file_name("work")).env("KEY", "k"),
                    10 * TIMEOUT,
                )
                .unwrap()
            };
            let followed = run(if number == 0 { &add } else { "source sync shop" });
            let manual = run("--namespace manual deploy");
            println!("seed {seed}, commit {number}: exit codes {} and {}", followed.code, manual.code);
            assert_eq!(followed.code == 0, manual.code == 0, "{files:?}\n{followed:?}\n{manual:?}");
            if manual.code == 0 {
                assert_eq!(app(machine, "default"), app(machine, "manual"), "{files:?}");
            }
        }
    }
}

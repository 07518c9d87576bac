//! Both programs read generated projects alike. A seed chooses the settings, their spelling, the files that hold them,
//! and the way in which the programs find those files.
//!
//! `RIALTO_COMPOSE_SEEDS` is a range such as `1..5000`. The project of a failing seed stays on disk.

use std::fs;
use std::path::Path;

use serde_json::{Map, Value, json};

use crate::random::Random;
use crate::spelling::{self, VERBATIM};
use crate::{Invocation, differences, docker_compose};

const TEXTS: [&str; 16] = [
    "plain",
    "two words",
    "",
    "it's a \"quote\"",
    "größe 日本",
    "a#b",
    "http://host:80/?a=b&c",
    "1.10",
    "True",
    "$$literal",
    "${A:-none}",
    "${B-unset} and ${C:+set}",
    "${UNDEFINED:-${A:-{a: 1}}}",
    "x$A.y",
    "${SHELL_ONLY:-no shell}",
    "a, [b] {c}",
];
const DIRECTORIES: [&str; 5] = ["", "sub/", "./a b/", "größe/deep/", "sub/../other/"];

struct Project {
    random: Random,
    invocation: Invocation,
    /// The number of files with generated names.
    count: usize,
}

impl Project {
    fn write(&self, path: &str, bytes: impl AsRef<[u8]>) {
        let path = self.invocation.project.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    fn write_yaml(&mut self, path: &str, root: &Value) {
        let bytes = spelling::yaml(&mut self.random, root);
        self.write(path, bytes);
    }

    /// Writes an env file with some of the variables that the texts refer to, and with `fixed`.
    fn write_env(&mut self, path: &str, fixed: &[(&str, &str)]) {
        let mut variables = fixed.to_vec();
        for name in ["A", "B", "C", "lower.case"] {
            if !self.random.one_in(3) {
                variables.push((name, self.random.pick(&TEXTS)));
            }
        }
        let bytes = spelling::env_file(&mut self.random, &variables);
        self.write(path, bytes);
    }

    /// A new relative path.
    fn path(&mut self, extension: &str) -> String {
        self.count += 1;
        format!("{}file{}.{extension}", self.random.pick(&DIRECTORIES), self.count)
    }

    /// Variables or labels, as a mapping or a list.
    fn dictionary(&mut self) -> Value {
        let mut entries = Map::new();
        for name in ["A", "B", "K", "L"] {
            let value = match self.random.below(8) {
                0 | 1 => continue,
                2 => Value::Null,
                _ => json!(self.random.pick(&TEXTS)),
            };
            entries.insert(name.into(), value);
        }
        if self.random.one_in(2) {
            let item =
                |(name, value): (&String, &Value)| value.as_str().map_or(name.clone(), |text| format!("{name}={text}"));
            return entries.iter().map(item).collect();
        }
        let typed =
            self.random.pick(&["3", "-1.5", "TRUE", "!!int \"3\"", "!!float '1.50'", "!!bool 'True'", "!!str 1.10"]);
        entries.insert("TYPED".into(), json!(format!("{VERBATIM}{typed}")));
        entries.into()
    }

    /// Settings of a service, for a file whose paths are relative to `directory`.
    fn settings(&mut self, directory: &str) -> Value {
        let verbatim = |source: &str| json!(format!("{VERBATIM}{source}"));
        let env_file = self.path("env");
        self.write_env(&format!("{directory}{env_file}"), &[]);
        let port = 8000 + self.count;
        let text = self.random.pick(&TEXTS);
        let choices = [
            ("environment", vec![self.dictionary()]),
            ("labels", vec![self.dictionary()]),
            ("command", vec![json!("sh -c 'a && b'"), json!(["run", text, verbatim("-")]), Value::Null]),
            ("entrypoint", vec![json!("start --now"), json!([]), Value::Null]),
            ("user", vec![json!("5:6"), json!("${UID}:${GID}"), json!("")]),
            ("env_file", vec![json!(env_file), json!([{"path": "none", "required": false}, env_file])]),
            ("ports", vec![json!([format!("{port}:80/udp")]), json!([{"target": port, "name": "Web UI of the shop"}])]),
            ("volumes", vec![json!(["./a b:/data:ro", "/srv/y:/y"]), json!(["./sub/../c/:/x/../data/"])]),
            ("mem_limit", vec![json!("1.5g"), verbatim("1_000_000_000"), verbatim("0x4000000")]),
            ("cap_add", vec![json!(["NET_RAW"]), json!(["KILL", "NET_RAW"]), verbatim("!override [CHOWN]")]),
            ("healthcheck", vec![json!({"test": "a || b"}), json!({"retries": "${UNDEFINED:-4}"})]),
        ];
        let mut settings = Map::new();
        for (key, values) in choices {
            if self.random.one_in(2) {
                settings.insert(key.into(), self.random.pick(&values));
            }
        }
        settings.into()
    }

    /// A service that may extend one in another file.
    fn service(&mut self, directory: &str) -> Value {
        let mut service = self.settings(directory);
        service["image"] = json!("web:1");
        if self.random.one_in(3) {
            let path = self.path("yml");
            let whole = format!("{directory}{path}");
            let base = self.settings(directory_of(&whole));
            self.write_yaml(&whole, &json!({"services": {"base": base}}));
            service["extends"] = json!({"file": path, "service": "base"});
        }
        service
    }

    /// The first file's content. The project's directory is `home`.
    fn main(&mut self, home: &str) -> Value {
        let mut root = json!({
            "services": {
                "web": self.service(home),
                "probe": {"image": "probe", "environment": ["A", "B", "C", "NAME=$COMPOSE_PROJECT_NAME"]},
                "debug": {"image": "debug", "profiles": [self.random.pick(&["debug", "${UNDEFINED:-}"])]},
                "scanner": {"image": "scanner", "profiles": ["lan"], "networks": ["lan"], "volumes": ["far:/far"]},
            },
            "networks": {"lan": {"driver": "macvlan"}},
            "volumes": {"far": {"driver": "plugin", "driver_opts": {"remote": "far:"}}},
            "configs": {"unused": {"file": "./missing"}},
        });
        if self.random.one_in(2) {
            root["name"] = json!(self.random.pick(&["shop", "My_Shop", "${UNDEFINED:-named}"]));
        }
        let mut includes = Vec::new();
        for number in 0..self.random.below(3) {
            let path = self.path("yaml");
            let whole = format!("{home}{path}");
            let mut service = self.service(directory_of(&whole));
            let has_env_file = self.random.one_in(3);
            // A file beside the first one reads its `.env`, even if the project does not.
            if has_env_file || directory_of(&path).is_empty() {
                remove_fallbacks(&mut service);
            }
            self.write_yaml(
                &whole,
                &json!({"services": {format!("part{number}"): service}, "volumes": {"both": null}}),
            );
            let absolute = self.invocation.project.join(&whole);
            let mut forms = vec![json!(path), json!({"path": [path]}), json!(absolute)];
            if has_env_file {
                let variables = self.path("env");
                self.write_env(&format!("{home}{variables}"), &[]);
                forms = vec![json!({"path": path, "env_file": variables})];
            }
            includes.push(self.random.pick(&forms));
        }
        root["include"] = includes.into();
        root
    }

    fn generate(&mut self) {
        let is_default = self.random.one_in(2);
        let home = if is_default { "" } else { self.random.pick(&["", "deploy/"]) };
        let (first, second) = match is_default {
            true => (self.random.pick(&["compose.yaml", "docker-compose.yml"]).into(), "compose.override.yml".into()),
            false => (format!("{home}{}", self.random.pick(&["app.yaml", "app"])), self.path("yaml")),
        };
        let (main, later) = (self.main(home), self.settings(home));
        self.write_yaml(&first, &main);
        match self.random.below(6) {
            0 => {
                let nothing = self.random.pick(&["", "# Put local changes here.\n", "{}"]);
                self.write(&second, nothing);
            }
            _ => self.write_yaml(&second, &json!({"services": {"web": later}})),
        }
        let separator = self.random.pick(&[":", ";", ","]);
        let list = format!("{first}{separator}{second}");
        let mut settings = vec![
            ("COMPOSE_PROJECT_NAME", self.random.pick(&["", "from-variable"])),
            ("COMPOSE_PROFILES", self.random.pick(&["debug", "other, debug", "other", ""])),
            ("SHELL_ONLY", "in the shell"),
        ];
        settings.retain(|_| self.random.one_in(2));
        if is_default {
            self.invocation.directory = self.random.pick(&["", "", "src/deep"]);
        } else if self.random.one_in(2) {
            self.invocation.options.extend(["-f".into(), first, "-f".into(), second]);
        } else {
            settings.extend([("COMPOSE_FILE", list.as_str()), ("COMPOSE_PATH_SEPARATOR", separator)]);
        }
        self.provide(home, settings);
    }

    /// Puts the variables that configure the loader into the shell or into an env file.
    fn provide(&mut self, home: &str, mut settings: Vec<(&'static str, &str)>) {
        let here = format!("{}/", Path::new(".").join(self.invocation.directory).display());
        self.write(&format!("{here}README"), "");
        let choice = self.random.below(7);
        let in_file = if choice < 4 && self.random.one_in(2) { std::mem::take(&mut settings) } else { Vec::new() };
        if choice == 6 {
            self.write(&format!("{here}.env/pyvenv.cfg"), "");
        } else {
            self.write_env(&format!("{home}.env"), &[]);
            self.write_env(&format!("{here}.env"), if choice < 2 { &in_file } else { &[] });
        }
        self.write_env(&format!("{here}one.env"), &in_file);
        self.write_env(&format!("{here}two.env"), &[]);
        match choice {
            2 => self.invocation.options.extend(["--env-file", "one.env", "--env-file", "two.env"].map(String::from)),
            3 => settings.push(("COMPOSE_ENV_FILES", "one.env,two.env")),
            4 => settings.push(("COMPOSE_DISABLE_ENV_FILE", self.random.pick(&["true", "1", "false"]))),
            _ => {}
        }
        self.invocation.variables.extend(settings.into_iter().map(|(name, value)| (name, value.to_string())));
    }
}

/// Removes the settings that fall back to an included project's variables in Rialto, and stay unset in Compose.
fn remove_fallbacks(service: &mut Value) {
    service.as_object_mut().unwrap().retain(|key, _| key != "env_file" && key != "extends");
    if let Some(Value::Object(variables)) = service.get_mut("environment") {
        variables.retain(|_, value| !value.is_null());
    }
}

/// The directory of a relative path, with its trailing slash.
fn directory_of(path: &str) -> &str {
    &path[..path.rfind('/').map_or(0, |slash| slash + 1)]
}

#[test]
fn generated_projects_are_read_as_docker_compose_reads_them() {
    let Some(oracle) = docker_compose() else { return };
    let seeds = std::env::var("RIALTO_COMPOSE_SEEDS").unwrap_or_else(|_| "1..40".into());
    let (first, last) = seeds.split_once("..").expect("RIALTO_COMPOSE_SEEDS is a range such as 1..5000");
    let mut failures = Vec::new();
    for seed in first.parse::<u64>().unwrap()..=last.parse().unwrap() {
        let root = tempfile::tempdir().unwrap();
        let invocation = Invocation::of(&root.path().canonicalize().unwrap().join("project"));
        let mut project = Project { random: Random(seed), invocation, count: 0 };
        project.generate();
        let found = differences(&oracle, &project.invocation);
        if !found.is_empty() {
            failures.push(format!("seed {seed}: {:?}\n  {}", project.invocation, found.join("\n  ")));
            drop(root.keep());
        }
    }
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
}

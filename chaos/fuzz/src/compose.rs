//! Compose files and env files.

use rialto_protocol::compose::{self, Inputs, Options, PROBLEMS_MAX, ReadError, Source};
use rialto_protocol::model::AppSpec;
use rialto_protocol::wire;

const ENV: &str = "# comment\nexport A=1 # one\nB=\"two\\n${A:-x}$$\"\nC='$A\nend'\nD: ${B:+${A:?unset}}\nHOME\n";
const USES_ENV: &str = "services: {web: {image: host, env_file: [a.env, {path: a.env, format: raw, required: false}]}}";
const BASE: &str = "services: {base: {image: 'web:1', ports: ['80'], environment: [A=1]}}";
const APPS: [&str; 9] = [
    include_str!("../../../examples/hello/compose.yaml"),
    include_str!("../../../examples/nightly/compose.yaml"),
    include_str!("../../../examples/pipeline/compose.yaml"),
    include_str!("../../../examples/postgres/compose.yaml"),
    include_str!("../../../examples/redis/compose.yaml"),
    include_str!("../../../examples/spark/compose.yaml"),
    include_str!("../../../examples/web/compose.yaml"),
    "include: [base.yaml]\nservices: {web: {extends: {file: base.yaml, service: base}, ports: !override ['1-2:3-4/udp']}}",
    "x-a: &a {image: '${A:-host}', mem_limit: 1g, cpus: 0.5, tmpfs: /t:size=1m, cap_add: [NET_ADMIN]}\nservices: {a: *a}",
];

/// A directory in which every YAML file has the same content, and so has every other file.
struct Files<'a> {
    env: &'a str,
}

impl Inputs for Files<'_> {
    fn read(&self, _: &str, path: &str) -> Result<Source, ReadError> {
        Ok(Source { name: path.into(), text: if path.ends_with(".yaml") { BASE } else { self.env }.into() })
    }

    fn variable(&self, name: &str) -> Option<String> {
        (name == "HOME").then(|| "/root".into())
    }
}

fn load(app: &str, env: &str) -> bool {
    let source = Source { name: "compose.yaml".into(), text: app.into() };
    match compose::load_files(vec![source], &Options::default(), &Files { env }) {
        Ok(file) => {
            assert_eq!(wire::decode::<AppSpec>(&wire::encode(&file.spec)).ok(), Some(file.spec));
            true
        }
        Err(problems) => {
            assert!((1..=PROBLEMS_MAX).contains(&problems.len()), "{} errors", problems.len());
            assert!(problems.iter().all(|problem| problem.line > 0 && problem.column > 0), "{problems:?}");
            false
        }
    }
}

pub fn check_app(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|app| load(app, ENV))
}

pub fn check_env(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|env| load(USES_ENV, env))
}

pub fn app_seeds() -> Vec<Vec<u8>> {
    APPS.map(Vec::from).into()
}

pub fn env_seeds() -> Vec<Vec<u8>> {
    vec!["# comment\nexport A=1 # one\nB=\"two\\n${A:-x}$$\"\nC='$A'\nD=${B:+${A:?unset}}\nHOME\n".into()]
}

//! Compares `rialto plan --offline` with `docker-compose config`, which needs no Docker engine.
//!
//! `scripts/setup` installs Docker Compose, and `RIALTO_DOCKER_COMPOSE` names another copy. `RIALTO_COMPOSE_PROJECTS`
//! names a directory with one third-party project per subdirectory.

mod cases;
mod compose_facts;
mod generated;
mod random;
mod rialto_facts;
mod spelling;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

/// The settings of one service, by a name that is the same for both programs.
type Facts = BTreeMap<String, Value>;

const RIALTO: &str = env!("CARGO_BIN_EXE_rialto");

/// A directory in `shared` next to the repository. Reports a skip if it is missing.
fn shared(name: &str) -> Option<PathBuf> {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let found = here.ancestors().map(|dir| dir.join("shared").join(name)).find(|dir| dir.is_dir());
    if found.is_none() {
        rialto_test_support::skip(format!("shared/{name} is missing"));
    }
    found
}

fn docker_compose() -> Option<PathBuf> {
    let installed = Path::new(RIALTO).ancestors().nth(2)?.join("tools/bin/docker-compose");
    let program = std::env::var_os("RIALTO_DOCKER_COMPOSE").map_or(installed, PathBuf::from);
    if !program.exists() {
        rialto_test_support::skip("docker-compose is missing; scripts/setup needs micromamba");
        return None;
    }
    Some(program)
}

fn projects(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.is_dir()).collect::<BTreeSet<_>>().into_iter().collect()
}

/// How both programs are started.
#[derive(Debug, Default)]
struct Invocation {
    project: PathBuf,
    /// The working directory, relative to the project.
    directory: &'static str,
    variables: Vec<(&'static str, String)>,
    /// Options that both programs have.
    options: Vec<String>,
}

impl Invocation {
    fn of(project: &Path) -> Self {
        Self { project: project.into(), ..Self::default() }
    }

    /// Runs a program with a fixed environment. Returns its JSON output, or its error messages.
    fn run(&self, program: &Path, before: &[&str], after: &[&str]) -> Result<Value, String> {
        let directory: PathBuf = self.project.join(self.directory).components().collect();
        let mut command = Command::new(program);
        command.env_clear().env("HOME", "/nonexistent").env("PWD", &directory).env("RIALTO_SOCKET", "/nowhere");
        command.envs(self.variables.clone()).args(before).args(&self.options).args(after);
        let output = command.current_dir(directory).stdin(Stdio::null()).output().unwrap();
        match output.status.success() {
            true => Ok(serde_json::from_slice(&output.stdout).unwrap()),
            false => Err(String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned()),
        }
    }

    fn plan(&self) -> Result<Value, String> {
        self.run(Path::new(RIALTO), &["-o", "json", "plan", "--offline"], &[])
    }
}

fn plan(project: &Path) -> Result<Value, String> {
    Invocation::of(project).plan()
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Describes each difference between the two programs' readings of a project.
fn differences(oracle: &Path, invocation: &Invocation) -> Vec<String> {
    let project = &invocation.project;
    let config = match invocation.run(oracle, &[], &["config", "--format", "json"]) {
        // Compose escapes dollar signs, so that its output is a valid input.
        Ok(config) => serde_json::from_str::<Value>(&config.to_string().replace("$$", "$")).unwrap(),
        Err(error) => return vec![format!("Docker Compose rejects it: {error}")],
    };
    let plan = match invocation.plan() {
        Ok(plan) => plan,
        Err(error) => return vec![format!("Rialto rejects it: {error}")],
    };
    let (theirs, ours) = (&config["services"], &plan["app"]["services"]);
    let mut found = Vec::new();
    for name in entries(theirs).chain(entries(ours)).map(|(name, _)| name).collect::<BTreeSet<_>>() {
        let expected = compose_facts::of(&theirs[name], &config);
        let mut actual = rialto_facts::of(&ours[name]);
        // The documented differences: the default restart policy, built images, and paths beside the file.
        actual.retain(|key, _| match key.as_str() {
            "restart" => expected.contains_key(key),
            "image" => theirs[name]["build"].is_null(),
            _ => !compose_facts::is_inside_local_path(key, &expected),
        });
        for key in expected.keys().chain(actual.keys()).collect::<BTreeSet<_>>() {
            let [expected, actual] = [&expected, &actual].map(|facts| facts.get(key).filter(|value| is_set(value)));
            if expected != actual && !compose_facts::is_same_local_path(expected, actual, project) {
                let [expected, actual] = [expected, actual].map(|value| value.unwrap_or(&Value::Null));
                found.push(format!("{name}: {key}: Docker Compose has {expected}, Rialto has {actual}"));
            }
        }
    }
    found
}

/// Both programs omit some of the values that are false or empty.
fn is_set(value: &Value) -> bool {
    !matches!(value, Value::Null | Value::Bool(false)) && value.as_array().is_none_or(|items| !items.is_empty())
}

fn assert_same(projects: &[PathBuf]) {
    let Some(oracle) = docker_compose() else { return };
    let of_project = |project: &PathBuf| {
        let name = project.file_name().unwrap().to_string_lossy().into_owned();
        differences(&oracle, &Invocation::of(project))
            .into_iter()
            .map(move |difference| format!("{name}: {difference}"))
    };
    let all: Vec<String> = projects.iter().flat_map(of_project).collect();
    assert!(all.is_empty(), "{} differences:\n{}", all.len(), all.join("\n"));
}

/// Both programs read the output of `rialto config` as Rialto reads the project.
#[test]
fn a_merged_file_is_the_same_app() {
    let Some(oracle) = docker_compose() else { return };
    for sample in projects(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compose_oracle/samples")) {
        let mut config = Command::new(RIALTO);
        let merged = config.env_clear().current_dir(&sample).arg("config").output().unwrap().stdout;
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("compose.yaml"), merged).unwrap();

        assert_eq!(plan(dir.path()).unwrap()["app"], plan(&sample).unwrap()["app"], "{}", sample.display());
        assert_eq!(differences(&oracle, &Invocation::of(dir.path())), Vec::<String>::new(), "{}", sample.display());
    }
}

#[test]
fn unusual_syntax_is_read_as_docker_compose_reads_it() {
    let samples = projects(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compose_oracle/samples"));
    assert!(samples.len() >= 4, "{samples:?}");
    assert_same(&samples);
}

#[test]
fn real_projects_are_accepted_with_the_values_of_docker_compose() {
    let named = std::env::var_os("RIALTO_COMPOSE_PROJECTS").map(PathBuf::from);
    let Some(dir) = named.or_else(|| shared("compose-real")) else { return };
    let projects = projects(&dir);
    assert!(!projects.is_empty(), "{} has no projects", dir.display());
    assert_same(&projects);
}

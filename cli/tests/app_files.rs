//! Tests of `rialto plan --offline` as CI would run it: without a peer, checking exit codes and error positions.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

/// The exit code, stderr and JSON output for one file.
struct Checked {
    code: i32,
    stderr: String,
    data: Value,
}

fn check(file: &Path) -> Checked {
    let run = |format: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rialto"));
        // No peer exists, so the command must not contact one.
        command.env_clear().env("RIALTO_SOCKET", "/nowhere").stdin(Stdio::null());
        command.args(["-o", format, "plan", "--offline", "-f"]).arg(file).output().expect("the program starts")
    };
    let (table, json) = (run("table"), run("json"));
    assert_eq!(table.status, json.status, "{}", file.display());
    Checked {
        code: table.status.code().expect("it exits"),
        stderr: String::from_utf8(table.stderr).expect("stderr is UTF-8"),
        data: serde_json::from_slice(&json.stdout).expect("it prints JSON, whatever the file"),
    }
}

/// Returns the directory of third-party Compose files: `RIALTO_COMPOSE_CORPUS`, or `shared/compose-corpus` in a parent
/// directory.
fn corpus() -> Option<PathBuf> {
    if let Some(named) = std::env::var_os("RIALTO_COMPOSE_CORPUS") {
        return Some(named.into());
    }
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().map(|dir| dir.join("shared/compose-corpus")).find(|dir| dir.is_dir())
}

#[test]
fn third_party_files_pass_or_report_the_position_of_each_error() {
    let Some(dir) = corpus() else {
        return rialto_test_support::skip("the Compose corpus is missing; set RIALTO_COMPOSE_CORPUS");
    };
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let is_app = |path: &PathBuf| path.to_string_lossy().contains("_compose.y");
    let (mut passed, mut refused) = (0, 0);
    for file in files.filter(is_app) {
        let Checked { code, stderr, data } = check(&file);
        if code == 0 {
            passed += 1;
            assert!(!data["plan"]["services"].as_array().unwrap().is_empty(), "{}: {data}", file.display());
            continue;
        }
        refused += 1;
        assert_eq!(code, 4, "{}: {stderr}", file.display());
        let mistakes = data["mistakes"].as_array().unwrap();
        assert!(!mistakes.is_empty(), "{}", file.display());
        for mistake in mistakes {
            let place = format!("{}:{}:{}: ", mistake["file"].as_str().unwrap(), mistake["line"], mistake["column"]);
            assert!(
                stderr.contains(&place) && stderr.contains(mistake["message"].as_str().unwrap()),
                "{place} in {stderr}"
            );
        }
    }
    assert!(passed >= 10 && refused >= 1, "{passed} passed, {refused} were refused");
}

#[test]
fn plan_masks_credentials_and_escapes_control_characters() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("compose.yaml");
    let environment = r#"{DB_PASSWORD: hunter2, TITLE: "a\u009b2J\u202eb"}"#;
    std::fs::write(&file, format!("name: a\nservices: {{web: {{image: host, environment: {environment}}}}}")).unwrap();
    let plan = |flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rialto"));
        let output = command.args(["plan", "--offline", "-f"]).arg(&file).args(flags).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(!text.contains(['\u{9b}', '\u{202e}']), "{text:?}");
        text
    };
    assert!(plan(&[]).contains("environment.DB_PASSWORD: ********\n") && !plan(&[]).contains("hunter2"));
    assert!(plan(&["--show-secrets"]).contains("hunter2"));
    assert_eq!(check(&file).data["app"]["services"]["web"]["environment"]["TITLE"], "a\u{9b}2J\u{202e}b");
    assert!(plan(&["-o", "json"]).contains("hunter2"));
}

#[test]
fn an_invalid_file_reports_line_column_and_cause() {
    let dir = tempfile::tempdir().unwrap();
    for (text, place, reason) in [
        ("services:\n  web:\n    imgae: host\n", "3:5", "did you mean 'image'?"),
        ("services:\n  web:\n    image: host\n    ports: ['99999']\n", "4:13", "port"),
        ("services:\n  web:\n    image: host\n    deploy: {replicas: many}\n", "4:24", "replicas"),
        ("services:\n  web:\n    image: host\n    volumes: ['~ada/site:/srv']\n", "4:15", "~/PATH"),
        ("services:\n  web: [\n", "2:8", "unclosed bracket"),
    ] {
        let file = dir.path().join("compose.yaml");
        std::fs::write(&file, text).unwrap();
        let Checked { code, stderr, data } = check(&file);
        assert_eq!(code, 4, "{text}: {stderr}");
        assert!(stderr.contains(&format!("compose.yaml:{place}: ")) && stderr.contains(reason), "{text}: {stderr}");
        assert_eq!(data["mistakes"].as_array().map(Vec::len), Some(1), "{text}: {data}");
    }
    let missing =
        Command::new(env!("CARGO_BIN_EXE_rialto")).args(["plan", "--offline", "-f", "/nowhere.yaml"]).output();
    assert_eq!(missing.unwrap().status.code(), Some(3));
}

//! Plans and deploys uploaded Compose files at a peer with a real brain.

use rialto_protocol::base::ids::ChangeId;
use serde_json::{Value, json};

use super::fixture::TestApi;
use super::fixture::cluster::{Peer, TestMesh};

const WEB: &str = "name: shop\nservices:\n  web:\n    image: host\n    command: [wait]\n";

async fn peer() -> (TestApi, Peer) {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    (TestApi::of_peer(&peer), peer)
}

async fn peer_with_secrets() -> (TestApi, Peer) {
    let peer = Peer::found(&TestMesh::current(), 4).await;
    (TestApi::with_secrets(&peer), peer)
}

fn upload(files: &[(&str, &str)]) -> Value {
    json!({ "files": files.iter().map(|(path, text)| json!({ "path": path, "text": text })).collect::<Vec<_>>() })
}

async fn plan(api: &TestApi, upload: &Value) -> Value {
    let (status, answer) = api.send("POST", "/v1/compose/plan", upload.to_string()).await;
    assert_eq!(status, 200, "{answer}");
    answer
}

async fn deploy(api: &TestApi, upload: &Value) -> (u16, Value) {
    let change = ChangeId(*uuid::Uuid::now_v7().as_bytes()).hex();
    api.send("POST", "/v1/compose/deploy", json!({ "change": change, "upload": upload }).to_string()).await
}

/// Lists problems as `FILE:LINE MESSAGE`.
fn listed(problems: &Value) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap().to_string();
    let line = |one: &Value| format!("{}:{} {}", text(&one["file"]), one["line"], text(&one["message"]));
    problems.as_array().unwrap().iter().map(line).collect()
}

#[tokio::test]
async fn an_upload_never_reads_the_files_of_the_peer() {
    let (api, _peer) = peer().await;
    let dir = tempfile::tempdir().unwrap();
    let canary = "services:\n  base: {image: host, command: [canary]}\n";
    for (name, text) in [("compose.yaml", canary), ("a.env", "A=canary\n"), ("profile.json", "{\"a\":\"canary\"}")] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let absolute = dir.path().display().to_string();
    for at in
        [absolute.clone(), format!("{}{absolute}", "../".repeat(20)), format!("sub/{}{absolute}", "../".repeat(20))]
    {
        for rest in [
            format!("    env_file: {at}/a.env\n"),
            format!("    label_file: {at}/a.env\n"),
            format!("    extends: {{file: {at}/compose.yaml, service: base}}\n"),
            format!("    security_opt: ['seccomp={at}/profile.json']\n"),
            format!("include: [{at}/compose.yaml]\n"),
            format!("include: [{{path: part.yaml, env_file: {at}/a.env}}]\n"),
            format!("include: [{{path: part.yaml, project_directory: {at}}}]\n"),
            format!("    configs: [c]\nconfigs: {{c: {{file: {at}/a.env}}}}\n"),
            format!("    secrets: [s]\nsecrets: {{s: {{file: {at}/a.env}}}}\n"),
            format!("    volumes: ['./{}{absolute}:/data:ro']\n", "../".repeat(20)),
            "    volumes: ['~/.profile:/data:ro']\n".to_string(),
        ] {
            let part = "services:\n  part: {image: host, command: [wait], env_file: a.env}\n";
            let files = upload(&[("compose.yaml", &format!("{WEB}{rest}")), ("part.yaml", part), ("a.env", "A=1\n")]);
            let answer = plan(&api, &files).await;
            assert!(!answer.to_string().contains("canary"), "{rest}{answer}");
            let problems = listed(&answer[if rest.contains("label_file") { "warnings" } else { "errors" }]);
            assert!(problems.iter().any(|problem| problem.contains("outside the upload")), "{rest}{answer}");
        }
        let mut files = upload(&[("compose.yaml", WEB)]);
        files["compose_files"] = json!([format!("{at}/compose.yaml")]);
        assert_eq!(deploy(&api, &files).await.0, 400, "{at}");
    }
    // The tests run in a directory that has this file.
    assert!(std::path::Path::new("Cargo.toml").exists());
    let relative = format!("{WEB}    configs: [c]\nconfigs: {{c: {{file: Cargo.toml}}}}\n");
    let answer = plan(&api, &upload(&[("compose.yaml", &relative)])).await;
    assert_eq!(listed(&answer["errors"]).last().unwrap(), "compose.yaml:7 Cargo.toml: file not found");
    assert_eq!(api.get("/v1/apps").await.1["apps"], json!([]));
}

#[tokio::test]
async fn variables_come_only_from_the_upload() {
    let (api, _peer) = peer().await;
    assert!(std::env::var_os("PATH").is_some());
    let file = format!("{WEB}    env_file: conf/web.env\n    environment: [PATH, 'A=${{PATH:-unset}}', B=$B, C=$C]\n");
    let mut files = upload(&[("compose.yaml", &file), (".env", "B=file\nC=file\n"), ("conf/web.env", "D=x$PATH\n")]);
    files["variables"] = json!({ "C": "request" });
    let (status, answer) = deploy(&api, &files).await;
    assert_eq!(status, 200, "{answer}");
    let environment = api.get("/v1/apps/shop").await.1["spec"]["services"]["web"]["environment"].clone();
    assert_eq!(environment, json!({ "A": "unset", "B": "file", "C": "request", "D": "x" }));
    let secret = format!("{WEB}    secrets: [s]\nsecrets:\n  s: {{environment: PATH}}\n");
    let answer = plan(&api, &upload(&[("compose.yaml", &secret)])).await;
    assert_eq!(listed(&answer["errors"]), ["compose.yaml:8 the variable PATH is not set"]);
}

#[tokio::test]
async fn an_upload_with_a_precondition_replaces_neither_a_later_change_nor_a_secret() {
    let (api, _peer) = peer_with_secrets().await;
    let with_secret = format!("{WEB}    secrets: [key]\nsecrets: {{key: {{file: key.txt}}}}\n");
    assert_eq!(deploy(&api, &upload(&[("compose.yaml", WEB)])).await.0, 200);
    let version = async || api.get("/v1/apps/shop/definition").await.1["version"].clone();

    let mut mine = upload(&[("compose.yaml", &with_secret), ("key.txt", "mine")]);
    mine["if_version"] = version().await;
    mine["only_new_secrets"] = json!(true);
    assert_eq!(plan(&api, &mine).await["errors"], json!([]));

    let theirs = upload(&[("compose.yaml", &with_secret), ("key.txt", "theirs")]);
    assert_eq!(deploy(&api, &theirs).await.0, 200);
    let (status, answer) = deploy(&api, &mine).await;
    assert_eq!((status, answer["where"].as_str()), (409, Some("if_version")), "{answer}");

    mine["if_version"] = version().await;
    let (status, answer) = deploy(&api, &mine).await;
    assert_eq!((status, answer["where"].as_str()), (409, Some("only_new_secrets")), "{answer}");
    assert_eq!(plan(&api, &theirs).await["plan"]["secrets"], Value::Null);

    mine["only_new_secrets"] = json!(false);
    assert_eq!(deploy(&api, &mine).await.0, 200);
}

#[tokio::test]
async fn errors_and_warnings_name_their_file_and_line() {
    let (api, _peer) = peer().await;
    let other = "services:\n  api:\n    command: [wait]\n    build: .\n";
    for (rest, kind, expected) in [
        ("    imgae: x\n", "errors", "compose.yaml:6 unknown key"),
        ("include: [sub/other.yaml]\n", "errors", "sub/other.yaml:4 an upload cannot build images"),
        ("    volumes:\n      - ./sub:/a:ro\n      - ./b:/b:ro\n", "errors", "compose.yaml:8 ./b is not in the upload"),
        ("    volumes:\n      - ./data:/data\n", "warnings", "compose.yaml:7 ./data is not in the upload, so"),
        ("    user: a$NOBODY\n", "warnings", "compose.yaml:6 the variable NOBODY is not set"),
    ] {
        let files = upload(&[("compose.yaml", &format!("{WEB}{rest}")), ("sub/other.yaml", other)]);
        let (_, answer) = api.send("POST", "/v1/compose/plan?check", files.to_string()).await;
        assert!(listed(&answer[kind]).iter().any(|problem| problem.starts_with(expected)), "{expected}: {answer}");
    }
    let (status, error) = deploy(&api, &upload(&[("shop.yml", &format!("{WEB}    imgae: x\n"))])).await;
    assert_eq!((status, error["where"].as_str()), (400, Some("shop.yml:6:5")), "{error}");
}

#[tokio::test]
async fn malformed_and_oversized_uploads_are_rejected() {
    let (api, _peer) = peer().await;
    let names: Vec<String> = (0..=2000).map(|index| index.to_string()).collect();
    for (files, expected) in [
        (upload(&[]), "cannot tell which file"),
        (upload(&[("../compose.yaml", WEB)]), "not a relative path"),
        (upload(&[("/compose.yaml", WEB)]), "not a relative path"),
        (upload(&[("a", ""), ("a/b", "")]), "conflicts"),
        (upload(&[("a/b", ""), ("./a", "")]), "conflicts"),
        (upload(&[("a\0", "")]), "control characters"),
        (json!({ "files": [{ "path": "a", "base64": "!" }] }), "not valid base64"),
        (upload(&names.iter().map(|name| (name.as_str(), "")).collect::<Vec<_>>()), "at most 2000 files"),
        (upload(&[("a", &"x".repeat((8 << 20) + 1))]), "at most 8 MiB"),
    ] {
        let (status, error) = deploy(&api, &files).await;
        assert!(status == 400 && error["message"].as_str().unwrap().contains(expected), "{expected}: {error}");
    }
    assert_eq!(api.send("POST", "/v1/compose/plan", " ".repeat((12 << 20) + 1)).await.0, 413);
}

#[tokio::test]
async fn plans_and_revisions_show_masked_differences() {
    let (api, _peer) = peer().await;
    let version = |level: u32| {
        let rest = format!("    environment: {{LEVEL: {level}, PASSWORD: hunter{level}}}\n");
        upload(&[("compose.yaml", &format!("{WEB}{rest}"))])
    };
    let fields = |plan: &Value| plan["services"][0]["fields"].clone();
    let change = |before: u32, after: u32| {
        json!([
            { "field": "environment.LEVEL", "before": format!("\"{before}\""), "after": format!("\"{after}\"") },
            { "field": "environment.PASSWORD", "before": "********", "after": "********" },
        ])
    };
    assert_eq!(plan(&api, &version(1)).await["plan"]["is_new"], true);
    for level in 1..=3 {
        assert_eq!(deploy(&api, &version(level)).await.1["changed"], true);
    }
    assert_eq!(fields(&plan(&api, &version(3)).await["plan"]), json!([]));
    assert_eq!(fields(&plan(&api, &version(4)).await["plan"]), change(3, 4));
    let history = api.get("/v1/apps/shop/history").await.1;
    let path =
        |index: usize| format!("/v1/apps/shop/history/{}", history["revisions"][index]["revision"].as_str().unwrap());
    assert_eq!(api.get(&path(0)).await.1["changes"]["is_new"], true);
    let second = api.get(&path(1)).await.1;
    assert_eq!((fields(&second["changes"]), fields(&second["rollback"])), (change(1, 2), change(3, 2)));
    assert_eq!(second["rollback"]["settings"]["web"], change(3, 2));
    assert!(!second.to_string().contains("hunter"), "{second}");
    assert_eq!(api.get("/v1/apps/shop/history/00").await.0, 404);
}

#[tokio::test]
async fn a_plan_finds_what_its_deploy_refuses() {
    let (api, _peer) = peer().await;
    let in_docker = |service: &str, keys: &str| {
        let mut files =
            upload(&[("compose.yaml", &format!("services: {{{service}: {{image: host, command: [wait], {keys}}}}}"))]);
        files["directory"] = json!("docker");
        files
    };
    assert_eq!(deploy(&api, &in_docker("store", "ports: ['8000:80']")).await.0, 200);
    // This peer refuses every secret, so the port is checked before one is set.
    let clash = format!("{WEB}    ports: ['8000:80']\n    secrets: [s]\nsecrets: {{s: {{file: s}}}}\n");
    for (files, expected) in [
        (upload(&[("compose.yaml", &clash), ("s", "value")]), "already published"),
        (in_docker("blog", "init: true"), "another project"),
    ] {
        let errors = listed(&plan(&api, &files).await["errors"]);
        let (_, refusal) = deploy(&api, &files).await;
        assert!(errors[0].contains(expected) && refusal["message"].as_str().unwrap().contains(expected), "{refusal}");
    }
    assert_eq!(deploy(&api, &in_docker("renamed", "ports: ['8000:80']")).await.0, 200);
}

#[tokio::test]
async fn the_patch_is_read_with_the_default_files_and_needs_no_password_file() {
    let (api, _peer) = peer_with_secrets().await;
    let patch = "services: {web: {user: '5', volumes: ['data:/data']}}
volumes: {data: {x-rialto: {backup: {to: 's3:https://s3.test/a', secret: rialto-backup}}}}
secrets: {rialto-backup: {file: backup.env}}";
    let mut files = upload(&[("compose.yaml", WEB), ("compose.rialto.yaml", patch)]);
    let answer = plan(&api, &files).await;
    assert!(listed(&answer["errors"]).concat().contains("backup.env is not in the upload"), "{answer}");

    let credentials = "RESTIC_PASSWORD=a\nAWS_ACCESS_KEY_ID=b\nAWS_SECRET_ACCESS_KEY=c";
    let whole = upload(&[("compose.yaml", WEB), ("compose.rialto.yaml", patch), ("backup.env", credentials)]);
    let (status, answer) = deploy(&api, &whole).await;
    assert_eq!(status, 200, "{answer}");
    let answer = plan(&api, &files).await;
    assert_eq!(answer["plan"]["notes"][0], "also read compose.rialto.yaml", "{answer}");
    assert_eq!(answer["plan"]["services"][0]["change"], "unchanged");

    files["compose_files"] = json!(["compose.yaml"]);
    assert_eq!(plan(&api, &files).await["plan"]["services"][0]["change"], "changed");
}

//! `rialto plan --offline` on apps with local paths: what each path becomes, and the errors.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// The user `nobody`, for whom permissions apply.
const NOBODY: u32 = 65_534;

fn project() -> TempDir {
    let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir().unwrap();
    fs::create_dir(dir.path().join("conf")).unwrap();
    fs::write(dir.path().join("conf/app.conf"), "a = 1").unwrap();
    dir
}

/// Plans a service with these keys, and returns the exit code and the output.
fn plan(dir: &Path, keys: &str) -> (i32, String) {
    fs::write(dir.join("compose.yaml"), format!("name: shop\nservices: {{web: {{{keys}}}}}")).unwrap();
    // An open descriptor lets another user run the program, whatever the permissions of its directories.
    let mut command = Command::new("/proc/self/fd/0");
    command.stdin(File::open(env!("CARGO_BIN_EXE_rialto")).unwrap());
    if nix::unistd::geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    let output = command.current_dir(dir).env_clear().env("HOME", dir).args(["plan", "--offline"]).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn the_plan_says_what_each_path_becomes() {
    let dir = project();
    for (mount, note) in [
        ("'./conf:/c:ro'", "./conf ships with the app (1 file, 5 B)"),
        ("'~/conf/app.conf:/c:ro'", "~/conf/app.conf ships with the app"),
        ("'./conf/app.conf:/c'", "tasks write to a copy in the volume shop/file-conf--app.conf"),
        ("'./conf:/c'", "./conf becomes the volume shop/dir-conf, filled once"),
        ("'./conf:/c'", "pinned to one machine, and later edits of the directory are ignored (add :ro"),
        ("'./state:/s'", "./state becomes the volume shop/dir-state, empty at first"),
        ("'./state:/s:ro'", "./state does not exist, so tasks see an empty directory"),
        ("'./state:/s', './state/db:/d'", "./state/db is db in the volume shop/dir-state"),
    ] {
        let (code, text) = plan(dir.path(), &format!("image: host, volumes: [{mount}]"));
        assert!(code == 0 && text.contains(note), "{mount}: {text}");
    }
    let (code, text) = plan(dir.path(), "build: .");
    assert!(code == 0 && text.contains("a deploy builds web from .") && text.contains("+ image: shop-web"), "{text}");
}

#[test]
fn a_path_that_cannot_ship_is_refused_with_the_cause() {
    let refuses = |cause: &str, prepare: &dyn Fn(&Path)| {
        let dir = project();
        prepare(&dir.path().join("conf/bad"));
        let (code, text) = plan(dir.path(), "image: host, volumes: ['./conf:/c:ro']");
        assert!(code == 4 && text.contains("cannot mount ./conf: ") && text.contains(cause), "{cause}: {text}");
    };
    refuses("exceeds the limit of 512", &|path| File::create(path).unwrap().set_len(513 << 20).unwrap());
    refuses("bad: Permission denied", &|path| {
        File::create(path).unwrap().set_permissions(Permissions::from_mode(0o000)).unwrap();
    });
    refuses("points to ../compose.yaml", &|path| symlink("../compose.yaml", path).unwrap());
    refuses("points to /nowhere", &|path| symlink("/nowhere", path).unwrap());
    refuses("points to here/../compose.yaml", &|path| {
        symlink(".", path.with_file_name("here")).unwrap();
        symlink("here/../compose.yaml", path).unwrap();
    });
    let required = "image: host, volumes: [{type: bind, source: ./x, target: /x, bind: {create_host_path: false}}]";
    let (code, text) = plan(project().path(), required);
    assert!(code == 4 && text.contains("cannot mount ./x: No such file"), "{text}");
}

#[test]
fn a_binary_config_ships_like_a_local_path() {
    let dir = project();
    fs::write(dir.path().join("logo.png"), [0x89, 0xff]).unwrap();
    fs::write(dir.path().join("compose.override.yaml"), "configs: {logo: {file: logo.png}}").unwrap();
    let (code, text) = plan(dir.path(), "image: host, configs: [logo]");
    assert!(code == 0 && text.contains("./logo.png ships with the app"), "{text}");
}

#[test]
fn what_every_cluster_would_refuse_is_refused() {
    let dir = project();
    fs::write(dir.path().join("empty"), "").unwrap();
    symlink("../empty", dir.path().join("conf/link")).unwrap();
    let secrets = "secrets: {empty: {file: empty}, absent: {file: absent}}";
    fs::write(dir.path().join("compose.override.yaml"), secrets).unwrap();
    for (keys, cause) in [
        (format!("environment: [A={}]", "x".repeat(210_000)).as_str(), "exceeds the limit of 204800"),
        ("ports: ['80:80']}, other: {image: host, ports: ['80:81']", "is published by both other and web"),
        ("stop_grace_period: 25h", "exceeds the limit of one day"),
        ("volumes: ['/srv:/']", "cannot mount over the container's root directory"),
        ("volumes: ['./conf:/c']", "points to ../empty"),
        ("secrets: [empty]", "the secret is empty"),
    ] {
        let (code, text) = plan(dir.path(), &format!("image: host, {keys}"));
        assert!(code == 4 && text.contains(cause), "{cause}: {text}");
    }
    let (code, text) = plan(dir.path(), "image: host, secrets: [absent]");
    assert!(code == 0 && text.contains("a deploy would be refused without secret shop/absent"), "{text}");
}

#[test]
fn the_plan_notes_replicas_that_get_the_same_port_variable() {
    for (keys, is_same) in [
        ("image: host, scale: 2, environment: [PORT=3100]", true),
        ("image: web, scale: 2", true),
        ("image: host, scale: 2", false),
        ("image: web", false),
        ("image: web, scale: 2, ports: ['3000']", false),
        ("image: web, deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}", false),
    ] {
        let (code, text) = plan(project().path(), &format!("network_mode: host, {keys}"));
        assert_eq!((code, text.contains("get the same PORT")), (0, is_same), "{keys}: {text}");
    }
}

#[test]
fn the_plan_notes_a_port_variable_that_is_replaced() {
    for (keys, is_replaced) in [
        ("network_mode: host, ports: ['3000']", true),
        ("network_mode: host, ports: ['3000:3000']", false),
        ("network_mode: host", false),
        ("ports: ['3000']", false),
    ] {
        let (code, text) = plan(project().path(), &format!("image: host, environment: [PORT=3100], {keys}"));
        assert_eq!((code, text.contains("replaces the PORT of web")), (0, is_replaced), "{text}");
    }
}

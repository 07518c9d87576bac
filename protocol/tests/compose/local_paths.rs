//! The roles of mounted local paths, and the options of `build`.

use std::collections::BTreeSet;

use rialto_protocol::compose::local_paths::{self, Role};
use rialto_protocol::compose::{self, AppFile, Inputs, Options, ReadError, Source};
use rialto_protocol::model::Mounts;
use rialto_protocol::model::volume::Content;

/// An included file in `parts/`, and one variable.
struct Included(&'static str);

impl Inputs for Included {
    fn read(&self, _: &str, path: &str) -> Result<Source, ReadError> {
        let source = || Source { name: format!("/home/shop/{path}"), text: self.0.into() };
        path.starts_with("parts/").then(source).ok_or(ReadError::Missing)
    }

    fn variable(&self, name: &str) -> Option<String> {
        (name == "SET").then(|| "yes".into())
    }
}

fn load(text: &str, included: &'static str) -> AppFile {
    let source = Source { name: "/home/shop/compose.yaml".into(), text: text.into() };
    compose::load_files(vec![source], &Options::default(), &Included(included)).unwrap()
}

/// Resolves the mounts of the services `a` and `b`, and describes each service's mounts. Paths with a dot are files.
fn resolved(a: &str, b: &str, volumes: &[&str]) -> ([Vec<String>; 2], Vec<Role>) {
    let mut spec = load(&format!("services: {{a: {{image: a, volumes: [{a}]}}, b: {{image: b, {b}}}}}"), "").spec;
    let inspect = |source: &str| (source.replacen('.', "/home/shop", 1), source[1..].contains('.'));
    let volumes: BTreeSet<String> = volumes.iter().map(ToString::to_string).collect();
    let roles = local_paths::resolve(&mut spec, &inspect, &volumes);
    roles.keys().for_each(|source| local_paths::set_digest(&mut spec, source, &"0".repeat(64)));
    let describe = |mounts: &Mounts| {
        assert_eq!((mounts.fault(), mounts.binds.len()), (None, 0));
        let mode = |read_only| if read_only { "ro" } else { "rw" };
        let shipped =
            mounts.shipped.iter().map(|one| format!("{} {} ships {}", one.path, mode(one.read_only), one.source));
        let stored = mounts.volumes.iter().map(|one| {
            let subpath = mounts.subpaths.get(&one.path).map_or("", |subpath| &subpath[..subpath.len().min(4)]);
            format!("{} {} {}:{subpath}", one.path, mode(one.read_only), one.name.as_ref().unwrap().of("shop"))
        });
        shipped.chain(stored).collect::<Vec<_>>()
    };
    (["a", "b"].map(|name| describe(&spec.services[name].container.mounts)), roles.into_values().collect())
}

#[test]
fn paths_are_normalized_and_relative_to_the_first_file() {
    let app = load(
        "include: [parts/db.yaml]
services: {web: {image: a, volumes: ['./a/../b/:/1', '.:/2', '../x:/3', '~/y/.:/4', {type: bind, source: c, target: /5}]}}",
        "services: {db: {image: a, volumes: ['./data:/1', '../b:/2', '../../z:/3']}}",
    );
    let sources = |name: &str| app.spec.services[name].container.mounts.binds.iter().map(|bind| bind.host.clone());
    assert_eq!(sources("web").collect::<Vec<_>>(), ["./b", ".", "../x", "~/y", "./c"]);
    assert_eq!(sources("db").collect::<Vec<_>>(), ["./parts/data", "./b", "../z"]);
    assert_eq!(app.conditions, [], "no machine has to allow a local path");
}

#[test]
fn services_see_the_same_files_through_equal_and_nested_paths() {
    let (mounts, _) = resolved("'./data:/d', './conf:/c:ro'", "volumes: ['./data:/d:ro', './data/a.b:/f']", &[]);
    assert_eq!(mounts[0], ["/c ro ships ./conf", "/d rw shop/dir-data:"]);
    assert_eq!(mounts[1], ["/d ro shop/dir-data:", "/f rw shop/dir-data:a.b"]);

    // A read-only parent still ships, so that its changes roll out. The volume appears inside it.
    let (mounts, roles) = resolved("'./site:/s:ro'", "volumes: ['./site/up:/u']", &[]);
    assert_eq!(mounts[0], ["/s ro ships ./site", "/s/up ro shop/dir-site--up:"]);
    assert_eq!(roles[0], Role::Shipped { holes: vec!["up".into()] });
}

#[test]
fn data_stays_in_its_volume_when_mounts_change() {
    let (mounts, _) = resolved("'./data:/d'", "volumes: ['./data/db:/db']", &["dir-data--db"]);
    assert_eq!(mounts[0], ["/d rw shop/dir-data:", "/d/db rw shop/dir-data--db:"]);
    assert_eq!(mounts[1], ["/db rw shop/dir-data--db:"]);
    let (mounts, _) = resolved("'./data/db:/db'", "volumes: ['./data/etc:/e:ro']", &["dir-data"]);
    assert_eq!(mounts, [["/db rw shop/dir-data:db"], ["/e ro ships ./data/etc"]]);
}

#[test]
fn a_writable_file_ties_only_a_single_task_to_a_machine() {
    let replicated = "scale: 2, volumes: ['./b.conf:/b']";
    let (mounts, _) = resolved("'./a.json:/a'", replicated, &[]);
    assert_eq!(mounts[0], ["/a rw ships ./a.json", "/a rw shop/file-a.json:0000"]);
    assert_eq!(mounts[1], ["/b rw ships ./b.conf"]);
    assert_eq!(resolved("", replicated, &["file-b.conf"]).0[1].len(), 2, "its data is already in a volume");
}

#[test]
fn build_keys_become_options_of_the_builder() {
    let app = load(
        "include: [parts/db.yaml]
services:
  web:
    image: web:1
    pull_policy: build
    build: {dockerfile: D, target: t, no_cache: true, args: [A=1=2, SET, UNSET], extra_hosts: {h: 10.0.0.1}, secrets: [s]}
secrets: {s: {environment: SET}}",
        "services: {db: {build: ./db}}",
    );
    let (web, db) = (&app.builds["web"], &app.builds["db"]);
    let options = ["--target=t", "--no-cache", "--build-arg=A=1=2", "--build-arg=SET=yes", "--add-host=h:10.0.0.1"];
    assert_eq!(web.options, options);
    assert_eq!(web.secrets, [("s".to_string(), Content::Text("yes".into()))]);
    assert_eq!((web.context.as_str(), web.dockerfile.as_deref(), web.is_forced), (".", Some("D"), true));
    assert_eq!((db.context.as_str(), &db.image), ("./parts/db", &None));
    assert_eq!(app.warnings, []);
    let misspelt = compose::parse("services: {web: {build: {contxt: .}}}", "f").unwrap_err();
    assert!(misspelt[0].to_string().contains("did you mean 'context'?"), "{misspelt:?}");
}

#[test]
fn build_options_are_spelled_for_every_builder() {
    let app = load("services: {web: {build: {network: default, shm_size: 2gb, extra_hosts: ['h=[::1]']}}}", "");
    assert_eq!(app.builds["web"].options, ["--shm-size=2147483648", "--add-host=h:::1"]);
}

/// A shell that sets `DOCKER_DEFAULT_PLATFORM`.
struct DefaultPlatform(&'static str);

impl Inputs for DefaultPlatform {
    fn read(&self, _: &str, _: &str) -> Result<Source, ReadError> {
        Err(ReadError::Missing)
    }

    fn variable(&self, name: &str) -> Option<String> {
        (name == "DOCKER_DEFAULT_PLATFORM").then(|| self.0.into())
    }
}

#[test]
fn a_build_is_for_the_platform_that_the_file_or_the_machine_needs() {
    let both = "build: {platforms: [windows/amd64, linux/arm/v7, linux/amd64]}";
    // The builder is arm64.
    for (keys, default, machine, expected) in [
        ("build: .", "", Some("aarch64"), None),
        ("build: .", "", None, None),
        ("build: ., platform: linux", "", Some("amd64"), Some("linux/amd64")),
        ("build: .", "linux/riscv64", Some("amd64"), Some("linux/riscv64")),
        ("build: ., platform: Linux/AArch64/V8", "linux/riscv64", Some("amd64"), Some("linux/arm64/v8")),
        (both, "", Some("amd64"), Some("linux/amd64")),
        (both, "", Some("s390x"), Some("linux/arm/v7")),
        (both, "linux/arm/v7", Some("amd64"), Some("linux/arm/v7")),
        (both, "linux/riscv64", Some("amd64"), Some("linux/amd64")),
    ] {
        let source = Source { name: "/shop/compose.yaml".into(), text: format!("services: {{web: {{{keys}}}}}") };
        let app = compose::load_files(vec![source], &Options::default(), &DefaultPlatform(default)).unwrap();
        assert_eq!(app.builds["web"].platform(machine, "arm64").as_deref(), expected, "{keys} {default} {machine:?}");
        assert_eq!(app.warnings, []);
    }
}

/// Loads a file and its override, and resolves the paths. Paths with a dot are files.
fn with_override(services: &str, more: &str, existing: &[&str]) -> (AppFile, Vec<String>) {
    let source = |name: &str, text: String| Source { name: format!("/home/shop/{name}"), text };
    let files = vec![source("compose.yaml", format!("services: {{{services}}}")), source("more.yaml", more.into())];
    let mut app = compose::load_files(files, &Options::default(), &Included("")).unwrap();
    let inspect = |source: &str| (source.replacen('.', "/home/shop", 1), source[1..].contains('.'));
    let existing = existing.iter().map(ToString::to_string).collect();
    let (_, notes) = local_paths::resolve_with_notes(&mut app.spec, &inspect, &existing);
    (app, notes)
}

#[test]
fn a_local_path_takes_the_settings_that_are_declared_for_its_volume() {
    let more = "volumes:
  dir-data: {x-rialto: {copies: 2, size: 1g, backup: {to: /backups, secret: key}}}
  file-state.db: {x-rialto: {copies: 3}}
secrets: {key: {environment: SET}}";
    let both = "a: {image: a, volumes: ['./data:/d', './state.db:/s']}, b: {image: b, volumes: ['./data/db:/d:ro']}";
    let inner = "a: {image: a, volumes: ['./data/db:/d', './state.db:/s']}";
    for (services, existing) in [(both, &[][..]), (inner, &["dir-data"])] {
        let (app, notes) = with_override(services, more, existing);
        assert_eq!((app.warnings, notes, app.secrets.len()), (vec![], vec![], 1));
        assert_eq!(app.spec.services["a"].options().volume("/s").copies, 3);
        for service in app.spec.services.values() {
            let options = service.options().volume("/d");
            assert!(options.copies == 2 && options.backup.is_some(), "{options:?}");
            assert_eq!(Vec::from_iter(service.container.mounts.sizes.clone()), [("/d".to_string(), 1 << 30)]);
            assert!(service.options().volumes().all(|(path, _)| path.starts_with('/')));
        }
    }
}

#[test]
fn settings_that_apply_to_no_volume_are_reported() {
    for (mounts, key, warning, note) in [
        ("'./data:/d'", "data", "a directory ./data is the volume dir-data", ""),
        ("'./data:/d'", "dir-dta", "no service mounts this volume", ""),
        ("'./data:/d:ro'", "dir-data", "", "the settings of volume dir-data are ignored"),
        ("'./data:/d', './data/db:/db'", "dir-data--db", "", "the settings of volume dir-data--db are ignored"),
    ] {
        let more = format!("volumes: {{{key}: {{x-rialto: {{copies: 2}}}}}}");
        let (app, notes) = with_override(&format!("a: {{image: a, volumes: [{mounts}]}}"), &more, &[]);
        let warnings: Vec<String> = app.warnings.into_iter().map(|problem| problem.message).collect();
        for (found, expected) in [(warnings, warning), (notes, note)] {
            assert!(found.is_empty() == expected.is_empty() && found.concat().contains(expected), "{key}: {found:?}");
        }
        assert_eq!(app.spec.services["a"].options().volumes().count(), 0);
    }
}

//! The retention of shipped content, and the placement of volumes before a deploy.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::compose::{self, local_paths};
use rialto_protocol::event::Request;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::shipped::image_name;
use rialto_protocol::view::Retention;
use rialto_sim::test_cluster::TestCluster;

fn spec(text: &str) -> AppSpec {
    let mut spec = compose::parse(text, "compose.yaml").unwrap().spec;
    local_paths::resolve(&mut spec, &|source| (source[1..].to_string(), false), &Default::default());
    spec
}

fn digest(version: u8) -> String {
    format!("{version:064x}")
}

/// Records that the first machine has a version of `./conf`, or no longer has it.
fn store(cluster: &mut TestCluster, version: u8, present: bool) {
    let (name, digest) = (image_name("shop", "./conf", &digest(version)), format!("sha256:{}", digest(version)));
    let request = Request::Image { name, digest, bytes: 1, layers: Vec::new(), present, brought: true };
    assert!(matches!(cluster.world.call(0, request), Some(Ok(_))));
    cluster.run(100);
}

/// Returns whether a change is accepted.
fn accepts(cluster: &mut TestCluster, request: Request) -> bool {
    cluster.world.call(0, request).expect("a reply").is_ok()
}

fn deploy(version: u8) -> Request {
    let mut spec = spec("services: {web: {image: host, command: forever, volumes: ['./conf:/c:ro']}}");
    local_paths::set_digest(&mut spec, "./conf", &digest(version));
    Request::Deploy { change: ChangeId([version; 16]), author: "test".into(), app: "shop".into(), spec }
}

#[test]
fn ten_earlier_versions_are_kept_and_a_rollback_needs_its_content() {
    let mut cluster = TestCluster::new(1, 3);
    assert!(!accepts(&mut cluster, deploy(1)), "no machine has the content");
    for version in 1..=13 {
        store(&mut cluster, version, true);
        assert!(accepts(&mut cluster, deploy(version)));
    }
    let with = |cluster: &TestCluster, retention| -> Vec<String> {
        let versions = cluster.view(2).shipped_versions().into_iter().filter(|one| one.retention == retention);
        versions.map(|one| format!("{} {}", &one.name[one.name.len() - 2..], one.is_revived)).collect()
    };
    cluster.run(2_000);
    assert_eq!(with(&cluster, Retention::Deployed), ["0d false"]);
    assert_eq!(with(&cluster, Retention::Expired), ["02 false", "01 false"]);

    store(&mut cluster, 1, false);
    let roll_back = |version: u8| {
        let (change, to) = (ChangeId([100 + version; 16]), ChangeId([version; 16]).hex());
        Request::Rollback { change, author: "test".into(), app: "shop".into(), to }
    };
    assert!(!accepts(&mut cluster, roll_back(1)) && accepts(&mut cluster, roll_back(2)));
    cluster.run(2_000);
    assert_eq!(with(&cluster, Retention::Deployed), ["02 true"]);
    assert_eq!(with(&cluster, Retention::Expired), ["03 false"]);
}

#[test]
fn volumes_that_one_service_needs_together_get_one_machine() {
    let mut cluster = TestCluster::new(1, 4);
    let names: Vec<String> = cluster.view(0).machines().into_iter().map(|row| row.name).collect();
    let app = |constraint: &str| {
        spec(&format!(
            "services:
  a: {{image: host, volumes: ['./a:/a']}}
  b: {{image: host, volumes: ['named:/b']}}
  both: {{image: host, volumes: ['./a:/a', 'named:/b'], deploy: {{placement: {{constraints: [{constraint}]}}}}}}
  alone: {{image: host, volumes: ['./c:/c']}}
volumes: {{named: }}"
        ))
    };
    let place = |cluster: &TestCluster, spec: &AppSpec, seeded: &[String]| {
        cluster.view(0).place_volumes("shop", spec, seeded).map(|placed| placed.into_iter().collect::<Vec<_>>())
    };
    let on = |volume: &str, at: usize| (format!("shop/{volume}"), names[at].clone());
    let pinned = app(&format!("node.hostname == {}", names[2]));
    assert_eq!(place(&cluster, &pinned, &[]), Ok(vec![on("dir-a", 2), on("named", 2)]));
    assert_eq!(place(&cluster, &pinned, &["shop/dir-c".into()]).unwrap().len(), 3);
    assert!(place(&cluster, &app("node.hostname == none"), &["shop/dir-a".into()]).unwrap_err().contains("a, b, both"));

    // A volume that exists decides the machine.
    assert!(matches!(cluster.world.call(3, Request::VolumeMake { name: "shop/named".into() }), Some(Ok(_))));
    cluster.run(2_000);
    let holder = cluster.view(0).volumes()[0].machine.clone();
    assert_eq!(place(&cluster, &app("node.hostname != none"), &[]), Ok(vec![("shop/dir-a".into(), holder)]));
}

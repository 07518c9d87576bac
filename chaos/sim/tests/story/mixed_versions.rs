//! Tests which Compose keys a cluster accepts while one of its members runs an earlier version.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::compose::parse;
use rialto_protocol::event::Request;
use rialto_sim::World;

#[test]
fn only_keys_that_the_release_rejected_need_a_newer_protocol() {
    let mut world = World::new(1, 2);
    world.earlier.insert(1);
    world.gather();
    let mut number = 0;
    let mut deploy = |world: &mut World, name: &str, keys: &str| {
        let text = format!("networks: {{back: }}\nservices: {{{name}: {{image: web, {keys}}}}}");
        let spec = parse(&text, "compose.yaml").unwrap().spec;
        number += 1;
        let request =
            Request::Deploy { change: ChangeId([number; 16]), author: "ada".into(), app: "shop".into(), spec };
        world.call(0, request).unwrap().map(drop).map_err(|refusal| refusal.to_string())
    };
    let has_own_networks = |world: &World| {
        let app = rialto_sim::invariants::settles::look(world, 0).unwrap().app("shop").unwrap();
        let db = &app.spec.services["db"];
        (db.membership.private.is_some(), db.container.network.hostname.is_some())
    };
    let released = "hostname: h, container_name: c, networks: [back], platform: linux/amd64, ipc: private, \
                    tmpfs: '/t:rw,nosuid,noexec,size=1m', deploy: {placement: {constraints: [node.labels.role == db]}}";
    assert_eq!(deploy(&mut world, "db", released), Ok(()));
    assert_eq!(has_own_networks(&world), (false, false), "the release ignored these keys");
    for (name, keys) in [
        ("main_db", "init: true"),
        ("db", "network_mode: none"),
        ("db", "extra_hosts: ['a=192.0.2.1']"),
        ("db", "networks: {back: {aliases: [store]}}"),
        ("db", "pid: host"),
        ("db", "x-rialto: {health: 'https://:443/'}"),
        ("db", "tmpfs: /t:exec"),
        ("db", "volumes: [{type: volume, target: /a, volume: {subpath: b}}]"),
        ("db", "deploy: {placement: {constraints: [node.role == manager]}}"),
    ] {
        let refusal = deploy(&mut world, name, keys).unwrap_err();
        assert!(refusal.contains("upgrade rialtod on m1"), "{keys}: {refusal}");
    }

    world.crash(1, false);
    world.start(1);
    world.run_until(world.now_ms() + 10_000);
    assert_eq!(deploy(&mut world, "db", released), Ok(()));
    assert_eq!(has_own_networks(&world), (true, true));
}

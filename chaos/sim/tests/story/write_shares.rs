//! Tests that a namespace that writes without pause is slowed down at its own peer.

use rialto_protocol::base::ids::{ChangeId, hex};
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::Request;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::namespace::Quota;
use rialto_sim::test_cluster::{TestCluster, service};

/// Deploys an app with 120 KiB of new settings at the first machine.
fn deploy(cluster: &mut TestCluster, namespace: &str, number: u32) -> Result<(), RequestError> {
    let mut state = u64::from(number) + 1;
    let noise = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    });
    let mut web = service(0, 10);
    web.environment.insert("A".into(), hex(&noise.take(60 << 10).collect::<Vec<_>>()));
    let spec = AppSpec { services: [("web".into(), web)].into(), single_run: false };
    let change = ChangeId(u128::from(number).to_be_bytes());
    let request = Box::new(Request::Deploy { change, author: "ada".into(), app: "shop".into(), spec });
    let scope = Scope::new(namespace, "ada", Role::Deployer);
    cluster.world.call(0, Request::Scoped { scope, request }).expect("the peer replies").map(drop)
}

#[test]
fn a_deploy_loop_is_refused_while_other_namespaces_write_and_all_peers_keep_up() {
    let mut cluster = TestCluster::new(1, 3);
    ["a", "b"].into_iter().for_each(|name| cluster.set_quota(name, Quota::default()));
    let refused = (1..400).find_map(|number| Some((number, deploy(&mut cluster, "a", number).err()?)));
    let (number, error) = refused.expect("the loop is slowed down");
    assert_eq!(error, RequestError::Busy);
    assert_eq!(deploy(&mut cluster, "b", 1_000), Ok(()));
    cluster.run(1_000);
    assert_eq!(deploy(&mut cluster, "a", number), Ok(()));
    let spec = |cluster: &TestCluster, at: usize| cluster.view(at).in_namespace("a").app("shop").map(|app| app.spec);
    cluster.wait("all peers have the last deploy", 2_000, |cluster| {
        (1..3).all(|at| spec(cluster, at) == spec(cluster, 0))
    });
}

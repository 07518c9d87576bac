//! Tests that the removal of a pool's machine loses no token, invitation, image or secret, and that a provider runs in a
//! full cluster.

use rialto_protocol::api::{TokenBody, spec_check};
use rialto_protocol::base::ids::{ChangeId, InvitationId, KeyId, PeerId, TokenId};
use rialto_protocol::event::Request;
use rialto_protocol::model::images::IMPORT_MARK;
use rialto_protocol::model::provider_task::ProviderTask;
use rialto_protocol::model::secret::{Seal, Sealed, Secret};
use rialto_protocol::model::token::{Authority, Grant};
use rialto_protocol::model::{Resources, ServiceSpec};
use rialto_protocol::view::TokenFault;
use rialto_sim::test_cluster::{TestCluster, service};

fn call(cluster: &mut TestCluster, at: usize, request: Request) {
    cluster.world.call(at, request).expect("the peer responds").unwrap();
    cluster.run(1_000);
}

fn operator() -> Authority {
    Authority::Operator { user: "root".into() }
}

fn token(cluster: &mut TestCluster, at: usize, number: u8, by: Authority) -> Grant {
    let id = TokenId([number; 16]);
    call(cluster, at, Request::CreateToken { id, body: TokenBody::cluster_admin("ada"), by });
    cluster.view(at).token(&id).expect("the issuer has the record").0
}

fn id(cluster: &TestCluster, machine: usize) -> PeerId {
    cluster.world.machines[machine].id
}

fn retire(cluster: &mut TestCluster, at: usize, machine: usize) {
    let peer = id(cluster, machine);
    cluster.world.retire_machine(at, peer).expect("the peer responds").unwrap();
    cluster.world.crash(machine, true);
    cluster.run(3_000);
}

fn check(cluster: &TestCluster, grant: &Grant) -> Result<(), TokenFault> {
    cluster.view(0).token_checker().check(grant, 0)
}

#[test]
fn tokens_outlive_a_chain_of_retired_machines_and_can_still_be_revoked() {
    let mut cluster = TestCluster::new(1, 5);
    let parent = token(&mut cluster, 4, 1, operator());
    let child = token(&mut cluster, 1, 2, Authority::Token(parent.clone().into()));
    retire(&mut cluster, 3, 4);
    retire(&mut cluster, 2, 3);
    cluster.world.crash(0, true);
    cluster.world.start(0);
    cluster.run(3_000);
    assert!(cluster.view(0).has_departed(&id(&cluster, 4)));
    assert_eq!([check(&cluster, &parent), check(&cluster, &child)], [Ok(()); 2]);
    assert_eq!(cluster.view(0).tokens(&operator(), false).tokens.len(), 2);
    let warnings = cluster.view(0).machine_dependents(&id(&cluster, 2)).warnings;
    assert!(warnings.concat().contains("for ada"), "the adopter now stands behind the tokens: {warnings:?}");

    call(&mut cluster, 1, Request::RevokeToken { grant: parent.clone(), by: operator() });
    assert_eq!([check(&cluster, &parent), check(&cluster, &child)], [Err(TokenFault::Revoked); 2]);
}

#[test]
fn only_the_recorded_tokens_of_a_retired_machine_stay_valid() {
    let mut cluster = TestCluster::new(2, 3);
    let grant = token(&mut cluster, 2, 1, operator());
    retire(&mut cluster, 1, 2);
    let (mut longer, mut another) = (grant.clone(), grant.clone());
    (longer.expires, another.id) = (grant.expires + 1, TokenId([2; 16]));
    assert_eq!(check(&cluster, &grant), Ok(()));
    assert_eq!([check(&cluster, &longer), check(&cluster, &another)], [Err(TokenFault::IssuerRemoved); 2]);

    // A later report that the key was stolen ends the adoption.
    call(&mut cluster, 0, Request::Depart { peer: grant.issuer, force: true, last: Some(0) });
    assert_eq!(check(&cluster, &grant), Err(TokenFault::IssuerRemoved));
}

#[test]
fn a_counted_invitation_keeps_its_machine_and_a_reusable_one_survives_it() {
    let mut cluster = TestCluster::new(3, 3);
    let (counted, reusable, peer) = (InvitationId([1; 16]), InvitationId([2; 16]), id(&cluster, 2));
    call(&mut cluster, 2, Request::Invite { invitation: counted, secret_hash: [1; 32], uses: 1, ttl_ms: 10_000 });
    call(&mut cluster, 2, Request::InviteReusable { invitation: reusable, secret_hash: [2; 32], ttl_ms: 600_000 });
    assert!(cluster.view(0).retirement_obstacle(&peer).unwrap().contains("invitation"));
    cluster.wait("the invitation expires", 15_000, |cluster| cluster.view(0).retirement_obstacle(&peer).is_none());
    retire(&mut cluster, 0, 2);
    let (key, id) = (PeerId([9; 32]), cluster.world.cluster);
    call(&mut cluster, 1, Request::Admit { key, cluster: id, invitation: reusable, secret_hash: [2; 32] });
    assert!(!cluster.view(0).has_departed(&key));
}

#[test]
fn the_only_copy_of_an_image_or_a_key_keeps_its_machine() {
    let mut cluster = TestCluster::new(4, 3);
    let peer = id(&cluster, 2);
    let obstacle = |cluster: &TestCluster| cluster.view(0).retirement_obstacle(&peer).unwrap_or_default();
    let image = |brought| {
        let (name, digest) = ("web".into(), format!("sha256:{}", "ab".repeat(32)));
        Request::Image { name, digest, bytes: 10, layers: vec![IMPORT_MARK], present: true, brought }
    };
    call(&mut cluster, 2, image(true));
    call(&mut cluster, 1, image(false));
    assert_eq!(obstacle(&cluster), "");
    // Two machines that leave together must not rely on each other.
    call(&mut cluster, 1, Request::Drain { on: true });
    assert_eq!(obstacle(&cluster), "it has the only copy of image web");
    call(&mut cluster, 0, image(false));

    let key = KeyId([1; 16]);
    let seal = |reader| Request::Seal(Seal { key, at: 1, sealed: [(reader, Sealed(vec![1]))].into() });
    call(&mut cluster, 2, seal(peer));
    let secret = Secret { name: "password".into(), at: 0, key, sealed: Some(vec![1]) };
    call(&mut cluster, 2, Request::Secret { secret, anew: false });
    assert!(obstacle(&cluster).contains("secrets"));
    let other = id(&cluster, 0);
    call(&mut cluster, 0, seal(other));
    assert_eq!(obstacle(&cluster), "");
}

#[test]
fn a_provider_starts_in_a_full_cluster_and_is_abandoned_after_its_deadline() {
    let mut cluster = TestCluster::with_capacity(5, 2, &Resources::of(1_000, 1 << 30));
    let whole = ServiceSpec { reservations: Resources::of(1_000, 1 << 30), ..service(3, 1_000) };
    cluster.deploy("shop", vec![("web", whole)]);
    cluster.wait("the machines are full", 10_000, |cluster| cluster.running("shop") == 2);
    let spec = ProviderTask::app(service(1, 100), cluster.view(0).cluster_time(), 10_000);
    assert!(spec_check::check(&spec).unwrap_err().message.contains("only a peer"), "users must reserve");
    call(&mut cluster, 0, Request::Deploy { change: ChangeId([77; 16]), author: "pool".into(), app: "p".into(), spec });
    let has_run = |cluster: &TestCluster| cluster.view(0).claims("p").iter().any(|one| one.row.started_at.is_some());
    cluster.wait("the provider runs", 5_000, has_run);
    assert_eq!((cluster.running("shop"), cluster.view(1).abandoned_provider_tasks().len()), (2, 0));
    cluster.run(25_000);
    assert_eq!((cluster.running("p"), cluster.view(1).abandoned_provider_tasks()), (0, vec!["p".to_string()]));
}

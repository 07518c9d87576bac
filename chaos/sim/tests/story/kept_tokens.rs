//! Tests the removal of a machine that keeps its tokens: which ones stay valid, and what they survive.

use rialto_protocol::api::TokenBody;
use rialto_protocol::base::ids::{PeerId, TokenId};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::token::{Authority, Grant, SIGN_ON_CREATOR};
use rialto_protocol::view::TokenFault::{self, IssuerRemoved, Revoked};
use rialto_sim::World;
use rialto_sim::invariants::settles::look;
use rialto_sim::test_cluster::TestCluster;

fn operator() -> Authority {
    Authority::Operator { user: "root".into() }
}

fn id(cluster: &TestCluster, machine: usize) -> PeerId {
    cluster.world.machines[machine].id
}

fn call(cluster: &mut TestCluster, at: usize, request: Request) {
    cluster.world.call(at, request).expect("the peer responds").unwrap();
}

fn token(cluster: &mut TestCluster, at: usize, by: Authority) -> Grant {
    cluster.run(1);
    let id = TokenId(u128::from(cluster.world.now_ms()).to_le_bytes());
    call(cluster, at, Request::CreateToken { id, body: TokenBody::cluster_admin("ada"), by });
    cluster.view(at).token(&id).expect("the issuer has the record").0
}

fn remove(cluster: &mut TestCluster, at: usize, machine: usize, last: Option<u64>) {
    let peer = id(cluster, machine);
    call(cluster, at, Request::Depart { peer, force: true, last });
    cluster.run(1_000);
}

fn remove_keeping(cluster: &mut TestCluster, at: usize, machine: usize) -> Result<(), String> {
    cluster.run(1_000);
    let peer = id(cluster, machine);
    let reply = cluster.world.remove_keeping_tokens(at, peer).expect("the peer responds");
    cluster.run(1_000);
    reply.map(drop).map_err(|error| error.to_string())
}

fn check(cluster: &TestCluster, at: usize, grant: &Grant) -> Result<(), TokenFault> {
    cluster.view(at).token_checker().check(grant, 0)
}

fn restart(cluster: &mut TestCluster, at: usize) {
    cluster.world.crash(at, true);
    cluster.world.start(at);
    cluster.run(5_000);
}

#[test]
fn only_the_known_tokens_stay_valid_and_only_as_they_were() {
    let mut cluster = TestCluster::new(1, 3);
    let plain = token(&mut cluster, 2, operator());
    let signed_on = token(&mut cluster, 2, Authority::Operator { user: format!("{SIGN_ON_CREATOR}corp") });
    let child = token(&mut cluster, 1, Authority::Token(plain.clone().into()));
    let revoked = token(&mut cluster, 2, operator());
    call(&mut cluster, 2, Request::RevokeToken { grant: revoked.clone(), by: operator() });
    cluster.run(1_000);

    let before = cluster.view(0).machine_dependents(&id(&cluster, 2));
    assert!(before.warnings.concat().contains("keep them with --keep-tokens"), "{before:?}");
    assert_eq!(before.keepable_tokens, Some(2));

    // The machine keeps signing while it is cut off, and one member receives that record before the removal.
    cluster.cut_off(0);
    let late = token(&mut cluster, 2, operator());
    remove_keeping(&mut cluster, 0, 2).unwrap();
    cluster.world.network.mend_all();
    cluster.wait("the removal arrives", 60_000, |cluster| cluster.view(1).has_departed(&id(cluster, 2)));
    cluster.run(10_000);

    let mut longer = plain.clone();
    longer.expires += 1;
    let mut renamed = revoked.clone();
    renamed.id = plain.id;
    let mut descendant = late.clone();
    descendant.ancestors = vec![(plain.id, plain.issuer)];
    for at in 0..2 {
        assert_eq!([&plain, &signed_on, &child].map(|grant| check(&cluster, at, grant)), [Ok(()); 3]);
        assert_eq!(check(&cluster, at, &revoked), Err(Revoked));
        let refused = [&late, &longer, &renamed, &descendant].map(|grant| check(&cluster, at, grant));
        assert_eq!(refused, [Err(IssuerRemoved); 4]);
    }

    // A repetition succeeds, but does not keep the token whose record has arrived since.
    assert!(cluster.view(0).token(&late.id).is_some());
    remove_keeping(&mut cluster, 0, 2).unwrap();
    assert_eq!(check(&cluster, 0, &late), Err(IssuerRemoved));

    call(&mut cluster, 1, Request::RevokeToken { grant: plain.clone(), by: operator() });
    cluster.run(1_000);
    assert_eq!([&plain, &child].map(|grant| check(&cluster, 0, grant)), [Err(Revoked); 2]);
    assert_eq!(cluster.view(0).kept_tokens(&id(&cluster, 2)).len(), 1);
}

#[test]
fn kept_tokens_outlast_the_machine_that_kept_them_and_reach_a_new_member() {
    let mut cluster = TestCluster::new(2, 1);
    cluster.world = World::new(2, 4);
    cluster.world.start(0);
    (1..3).for_each(|at| cluster.world.join(at, 1_500));
    cluster.run(15_000);
    let grant = token(&mut cluster, 2, operator());
    remove_keeping(&mut cluster, 1, 2).unwrap();
    cluster.world.crash(2, true);

    // A plain removal that follows says that it ends nothing.
    let warnings = cluster.view(1).machine_dependents(&id(&cluster, 2)).warnings.concat();
    assert!(warnings.contains("an earlier removal of m2 has kept its tokens, for ada"), "{warnings}");
    remove(&mut cluster, 1, 2, None);
    restart(&mut cluster, 1);
    assert_eq!(check(&cluster, 1, &grant), Ok(()));

    remove(&mut cluster, 0, 1, None);
    cluster.world.crash(1, true);
    restart(&mut cluster, 0);
    cluster.world.join(3, cluster.world.now_ms() + 100);
    cluster.run(60_000);
    for at in [0, 3] {
        assert_eq!(check(&cluster, at, &grant), Ok(()), "m{at}");
        assert_eq!(cluster.view(at).tokens(&operator(), false).tokens.len(), 1, "m{at}");
    }

    // A later report that the key was stolen ends them.
    remove(&mut cluster, 0, 2, Some(0));
    assert_eq!(check(&cluster, 3, &grant), Err(IssuerRemoved));
}

#[test]
fn no_peer_refuses_a_kept_token_at_any_moment_even_if_the_removal_is_interrupted() {
    for crash_ms in [0, 20, 1_000] {
        let mut cluster = TestCluster::new(3, 4);
        // Their entries do not fit into one frame.
        let grants: Vec<Grant> = (0..350).map(|_| token(&mut cluster, 3, operator())).collect();
        cluster.run(2_000);
        cluster.world.crash(3, true);

        let peer = id(&cluster, 3);
        cluster.world.submit(0, 1, ClientRequest::DepartKeepingTokens { user: "root".into(), peer, force: true });
        for ms in 0..2_000 {
            if ms == crash_ms {
                cluster.world.crash(0, true);
            }
            for view in (0..3).filter_map(|at| look(&cluster.world, at)) {
                let checker = view.token_checker();
                assert_eq!([&grants[0], &grants[349]].map(|grant| checker.check(grant, 0)), [Ok(()); 2], "at {ms} ms");
            }
            cluster.run(1);
        }

        remove_keeping(&mut cluster, 1, 3).unwrap();
        assert_eq!(cluster.view(2).kept_tokens(&peer).len(), grants.len(), "crash at {crash_ms} ms");
    }
}

#[test]
fn tokens_that_have_ended_do_not_come_back() {
    let mut cluster = TestCluster::new(4, 2);
    let grant = token(&mut cluster, 1, operator());
    cluster.run(1_000);
    remove(&mut cluster, 0, 1, None);

    assert!(remove_keeping(&mut cluster, 0, 1).unwrap_err().contains("tokens that it signed have ended"));
    assert_eq!(check(&cluster, 0, &grant), Err(IssuerRemoved));
}

#[test]
fn a_removal_keeps_the_tokens_that_the_machine_had_adopted() {
    let mut cluster = TestCluster::new(5, 3);
    let grant = token(&mut cluster, 2, operator());
    cluster.run(1_000);
    cluster.world.retire_machine(1, grant.issuer).expect("the peer responds").unwrap();

    remove_keeping(&mut cluster, 0, 1).unwrap();
    assert_eq!(check(&cluster, 0, &grant), Ok(()));
}

#[test]
fn only_the_removed_machine_may_be_older() {
    let mut cluster = TestCluster::new(6, 1);
    cluster.world = World::new(6, 3);
    cluster.world.earlier.insert(2);
    cluster.world.gather();
    cluster.run(5_000);

    assert!(remove_keeping(&mut cluster, 0, 1).unwrap_err().contains("upgrade rialtod on m2"));
    assert!(!cluster.view(0).has_departed(&id(&cluster, 1)));
    remove_keeping(&mut cluster, 0, 2).unwrap();
    assert!(cluster.view(1).protocol_refusal(5).is_some(), "an older peer cannot join any more");
}

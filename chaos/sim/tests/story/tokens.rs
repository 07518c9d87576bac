//! Tests users' tokens: offline checks, the spread and survival of revocations, and what an admin may delegate.

use rialto_protocol::api::TokenBody;
use rialto_protocol::base::ids::TokenId;
use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
use rialto_protocol::event::Request;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::token::{Authority, Grant, SIGN_ON_CREATOR};
use rialto_protocol::view::TokenFault;
use rialto_sim::World;
use rialto_sim::invariants::TOKENS;
use rialto_sim::test_cluster::TestCluster;

fn operator() -> Authority {
    Authority::Operator { user: "root".into() }
}

fn holder(grant: &Grant) -> Authority {
    Authority::Token(grant.clone().into())
}

fn body(role: Role, namespaces: &[&str], ttl_seconds: u64) -> TokenBody {
    let mut body = TokenBody::new("ada", role, namespaces.iter().map(ToString::to_string).collect());
    body.ttl_seconds = Some(ttl_seconds);
    body
}

fn call(cluster: &mut TestCluster, at: usize, request: Request) -> Result<(), String> {
    cluster.run(1);
    cluster.world.call(at, request).expect("the peer responds").map(drop).map_err(|error| error.to_string())
}

fn create(cluster: &mut TestCluster, at: usize, by: Authority, body: TokenBody) -> Result<Grant, String> {
    let id = TokenId(u128::from(cluster.world.now_ms()).to_le_bytes());
    call(cluster, at, Request::CreateToken { id, body, by })?;
    Ok(cluster.view(at).token(&id).expect("the issuer has the record").0)
}

fn revoke(cluster: &mut TestCluster, at: usize, by: Authority, grant: &Grant) -> Result<(), String> {
    call(cluster, at, Request::RevokeToken { grant: grant.clone(), by })
}

fn check(cluster: &TestCluster, at: usize, grant: &Grant) -> Result<(), TokenFault> {
    cluster.view(at).token_checker().check(grant, 0)
}

#[test]
fn a_token_is_valid_without_its_record_and_its_revocation_reaches_all_peers_within_a_second() {
    let mut cluster = TestCluster::new(1, 12);
    cluster.cut_off(11);
    let grant = create(&mut cluster, 0, operator(), body(Role::Viewer, &["default"], 3_600)).unwrap();
    cluster.run(1_000);
    assert!(cluster.view(11).token(&grant.id).is_none());
    assert_eq!(check(&cluster, 11, &grant), Ok(()));

    revoke(&mut cluster, 5, operator(), &grant).unwrap();
    let is_refused = |cluster: &TestCluster, at| check(cluster, at, &grant) == Err(TokenFault::Revoked);
    cluster.wait("the connected peers refuse it", 1_000, |cluster| (0..11).all(|at| is_refused(cluster, at)));
    cluster.world.network.mend_all();
    cluster.wait("the peer that was cut off refuses it", 60_000, |cluster| is_refused(cluster, 11));
}

#[test]
fn a_peer_that_was_down_learns_a_revocation_whose_writer_was_removed() {
    for is_stolen in [false, true] {
        let mut cluster = TestCluster::new(2, 4);
        let grant = create(&mut cluster, 0, operator(), body(Role::Viewer, &["default"], 3_600)).unwrap();
        let signed = create(&mut cluster, 3, operator(), body(Role::Viewer, &["default"], 3_600)).unwrap();
        cluster.run(1_000);
        cluster.world.crash(1, false);
        let peer = cluster.world.machines[3].id;
        let last = cluster.world.machines[3].brain.as_ref().map(|brain| brain.complete(&peer)).filter(|_| is_stolen);
        revoke(&mut cluster, 3, operator(), &grant).unwrap();
        cluster.run(1_000);
        assert!(cluster.view(0).machine_dependents(&peer).warnings.concat().contains("tokens that it signed, for ada"));
        call(&mut cluster, 0, Request::Depart { peer, force: true, last }).unwrap();
        cluster.run(1_000);
        cluster.world.crash(3, true);
        cluster.world.start(1);
        cluster.run(10_000);
        for at in 0..3 {
            assert_eq!(check(&cluster, at, &grant), Err(TokenFault::Revoked), "m{at}, stolen: {is_stolen}");
            assert_eq!(check(&cluster, at, &signed), Err(TokenFault::IssuerRemoved), "m{at}, stolen: {is_stolen}");
        }
    }
}

#[test]
fn a_revocation_survives_clocks_that_are_wrong_in_either_direction() {
    const DAYS_40: i64 = 40 * 86_400_000;
    let mut cluster = TestCluster::new(3, 3);
    let [kept, revoked] =
        [(); 2].map(|()| create(&mut cluster, 0, operator(), body(Role::Viewer, &["default"], 86_400)).unwrap());
    revoke(&mut cluster, 1, operator(), &revoked).unwrap();
    let listed_after = |cluster: &mut TestCluster, ms: i64| {
        cluster.world.machines.iter_mut().for_each(|machine| machine.wall_offset_ms += ms);
        cluster.run(30_000);
        cluster.view(2).tokens(&operator(), true).tokens.len()
    };
    assert_eq!(listed_after(&mut cluster, DAYS_40), 0);
    assert_eq!(check(&cluster, 2, &kept), Err(TokenFault::Expired(kept.expires)));
    assert_eq!(listed_after(&mut cluster, -DAYS_40), 2);
    for at in 0..3 {
        assert_eq!([&kept, &revoked].map(|grant| check(&cluster, at, grant)), [Ok(()), Err(TokenFault::Revoked)]);
    }
}

#[test]
fn the_records_of_sign_ins_leave_the_ledger_and_their_revocations_stay() {
    const HOURS_2: i64 = 2 * 3_600_000;
    let mut cluster = TestCluster::new(8, 3);
    let provider = || Authority::Operator { user: format!("{SIGN_ON_CREATOR}corp") };
    let [created, expired, revoked, valid] =
        [(operator(), 600), (provider(), 600), (provider(), 600), (provider(), 86_400)]
            .map(|(by, ttl)| create(&mut cluster, 0, by, body(Role::Viewer, &["default"], ttl)).unwrap());
    revoke(&mut cluster, 1, operator(), &revoked).unwrap();
    cluster.world.machines.iter_mut().for_each(|machine| machine.wall_offset_ms += HOURS_2);
    let holds = |cluster: &TestCluster, grant: &Grant| (0..3).any(|at| cluster.view(at).token(&grant.id).is_some());
    cluster.wait("the records are gone", 600_000, |cluster| !holds(cluster, &expired) && !holds(cluster, &revoked));
    assert!(holds(&cluster, &created) && holds(&cluster, &valid));

    cluster.world.machines.iter_mut().for_each(|machine| machine.wall_offset_ms -= HOURS_2);
    cluster.run(30_000);
    assert_eq!(check(&cluster, 2, &revoked), Err(TokenFault::Revoked));
}

#[test]
fn a_user_at_its_limit_of_sign_ins_blocks_no_other() {
    let mut cluster = TestCluster::new(9, 1);
    let mut sign_in = |creator: &str, user: &str| {
        let body = TokenBody::new(user, Role::Viewer, vec!["default".into()]);
        create(&mut cluster, 0, Authority::Operator { user: creator.into() }, body).map(drop)
    };
    (0..1_000).try_for_each(|_| sign_in("sso ci", "shop@ci")).unwrap();
    assert!(sign_in("sso ci", "shop@ci").unwrap_err().contains("limit of 1000 sign-ins"));
    assert_eq!([sign_in("sso ci", "blog@ci"), sign_in("root", "shop@ci")], [Ok(()), Ok(())]);
}

#[test]
fn an_admin_delegates_no_more_than_it_has() {
    let mut cluster = TestCluster::new(4, 2);
    ["a", "b"].into_iter().for_each(|name| cluster.set_quota(name, Quota::default()));
    let admin = create(&mut cluster, 0, operator(), body(Role::Admin, &["a"], 600)).unwrap();
    let both = create(&mut cluster, 0, operator(), body(Role::Deployer, &["a", "b"], 600)).unwrap();
    let root = create(&mut cluster, 0, operator(), TokenBody::cluster_admin("grace")).unwrap();
    let child = create(&mut cluster, 1, holder(&admin), body(Role::Admin, &["a"], 86_400)).unwrap();
    let grandchild = create(&mut cluster, 0, holder(&child), body(Role::Viewer, &["a"], 60)).unwrap();
    assert!(child.expires == admin.expires && grandchild.expires < admin.expires);

    let mut refusal = |by, body| create(&mut cluster, 0, by, body).unwrap_err();
    let existing = refusal(holder(&admin), body(Role::Viewer, &["a", "b"], 60));
    assert_eq!(existing, refusal(holder(&admin), body(Role::Viewer, &["a", "z"], 60)).replace(" z;", " b;"));
    assert!(refusal(holder(&admin), TokenBody::cluster_admin("ada")).contains("only a cluster administrator"));
    assert!(refusal(holder(&admin), TokenBody::new("root", Role::Viewer, vec!["a".into()])).contains("root"));
    assert!(refusal(holder(&both), body(Role::Viewer, &["a"], 60)).contains("not an admin"));
    let task = Authority::Task(Scope::new("a", "task", Role::Admin));
    assert!(refusal(task, body(Role::Viewer, &["a"], 60)).contains("outlive"));

    cluster.run(1_000);
    let listed: Vec<String> =
        cluster.view(0).tokens(&holder(&admin), true).tokens.into_iter().map(|row| row.id).collect();
    assert_eq!(listed, [&admin, &child, &grandchild].map(|grant| grant.id.hex()));
    for foreign in [&both, &root] {
        assert_eq!(revoke(&mut cluster, 0, holder(&admin), foreign), Err("token not found".into()));
    }
    revoke(&mut cluster, 0, operator(), &admin).unwrap();
    assert_eq!(check(&cluster, 0, &grandchild), Err(TokenFault::Revoked));
    assert!(create(&mut cluster, 0, holder(&child), body(Role::Viewer, &["a"], 60)).is_err());
}

#[test]
fn a_namespace_at_its_limit_of_tokens_blocks_no_other() {
    let mut cluster = TestCluster::new(7, 1);
    cluster.set_quota("a", Quota::default());
    let admin = create(&mut cluster, 0, operator(), body(Role::Admin, &["a", "default"], 600)).unwrap();
    let mut delegate = |by, namespace| create(&mut cluster, 0, by, body(Role::Viewer, &[namespace], 1));
    (0..1_000).for_each(|_| drop(delegate(holder(&admin), "a").unwrap()));
    assert!(delegate(holder(&admin), "a").unwrap_err().contains("limit of 1000 tokens"));
    assert!(delegate(holder(&admin), "default").is_ok() && delegate(operator(), "a").is_ok());
}

#[test]
fn a_token_does_not_reach_a_new_namespace_of_the_same_name() {
    let mut cluster = TestCluster::new(5, 1);
    ["a", "b"].into_iter().for_each(|name| cluster.set_quota(name, Quota::default()));
    let one = create(&mut cluster, 0, operator(), body(Role::Admin, &["a"], 600)).unwrap();
    let both = create(&mut cluster, 0, operator(), body(Role::Admin, &["a", "b"], 600)).unwrap();
    call(&mut cluster, 0, Request::RemoveNamespace { name: "a".into() }).unwrap();
    cluster.set_quota("a", Quota::default());
    assert_eq!(check(&cluster, 0, &one), Err(TokenFault::NamespaceRemoved));
    assert_eq!(cluster.view(0).who_is(&holder(&both)).namespaces, ["b"]);
    assert!(create(&mut cluster, 0, holder(&both), body(Role::Viewer, &["a"], 60)).is_err());
}

#[test]
fn tokens_wait_for_older_members() {
    let mut cluster = TestCluster::new(6, 1);
    cluster.world = World::new(6, 3);
    cluster.world.earlier.insert(2);
    cluster.world.gather();
    cluster.run(5_000);
    assert!(
        create(&mut cluster, 0, operator(), TokenBody::cluster_admin("ada")).unwrap_err().contains("rialtod on m2")
    );
}

#[test]
fn random_tokens_hold_the_invariant_and_expose_the_injected_bug() {
    let violated = |seed: u64, has_bug: bool| {
        let mut world = TestCluster::new(seed, 4).world;
        let brains = world.machines.iter_mut().filter_map(|machine| machine.brain.as_mut());
        brains.filter(|_| has_bug).for_each(|brain| brain.plant(BrainBug::LoseRevocations));
        world.plant = has_bug.then_some(rialto_sim::InjectedBug::Brain(BrainBug::LoseRevocations));
        world.exercise_tokens(seed, (0..4).collect());
        world.promises.violations().first().cloned()
    };
    (1..=20).for_each(|seed| assert_eq!(violated(seed, false), None, "SEED={seed}"));
    assert!((1..=5).any(|seed| violated(seed, true).is_some_and(|violation| violation.promise == TOKENS)));
}

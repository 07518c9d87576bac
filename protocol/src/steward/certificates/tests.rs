//! Tests the times, challenges and machines of orders.

use super::*;
use crate::model::certificate::AcmeSetting;
use ChallengeType::{Dns, Http, TlsAlpn};

const NOW: u64 = 500_000 * HOUR;
const HOST: &str = "shop.example.com";
const DIRECTORY: &str = "https://ca.example/directory";
const PEERS: [PeerId; 3] = [PeerId([1; 32]), PeerId([2; 32]), PeerId([3; 32])];

/// Three machines with proxies, of which the last can also change DNS records.
fn cluster() -> Certificates {
    let policy = Some(AcmePolicy::new(DIRECTORY.into(), "ada@example.com".into(), None));
    let mut all = Certificates::default();
    all.settings.insert(PEERS[0], AcmeSetting { policy, version: 1 });
    all.challenge_types.extend(PEERS.map(|peer| (peer, [Http, TlsAlpn].into())));
    all.challenge_types.insert(PEERS[2], [Dns].into());
    all
}

fn planner(all: &Certificates, now: u64) -> Planner<'_> {
    let live = PEERS.map(|peer| Candidate { peer, is_eligible: true }).into();
    Planner { policy: all.policy().unwrap(), all, now, live, is_minority: false, is_newly_cut_off: false }
}

fn next<'a>(planner: &Planner<'a>, host: &'a str, held: Option<&'a CertificateFacts>) -> Next<'a> {
    planner.plan(vec![Need { host, namespace: "default", held }])[host]
}

fn orders<'a>(all: &'a mut Certificates, host: &str, peer: PeerId) -> &'a mut Orders {
    let new = Orders { directory: DIRECTORY.into(), namespace: "default".into(), ..Orders::default() };
    all.orders.entry((host.into(), peer)).or_insert(new)
}

/// Lets the next order fail its validation. Returns its time, machine and challenge.
fn fail(all: &mut Certificates, mut now: u64) -> (u64, PeerId, ChallengeType) {
    if let Next::Retry(at) = next(&planner(all, now), HOST, None) {
        now = at;
    }
    let Next::Order { by, challenge, .. } = next(&planner(all, now), HOST, None) else { panic!("no order") };
    let (count, version) = (planner(all, now).failures(HOST) + 1, all.setting().unwrap().version);
    let (own, message) = (orders(all, HOST, by), String::new());
    own.begun.push(now);
    let (began_at, ended_at) = (now, now);
    own.failure =
        Some(Failure { began_at, ended_at, count, version, challenge, is_challenge: true, refused_until: 0, message });
    (now, by, challenge)
}

#[test]
fn a_certificate_is_renewed_with_a_third_of_its_lifetime_left() {
    let all = cluster();
    for lifetime in [MINUTE, 160 * HOUR + 2, 90 * 24 * HOUR] {
        let mut held = CertificateFacts::new(Vec::new(), NOW, NOW + lifetime, Some(DIRECTORY.into()));
        let due = NOW + lifetime - lifetime / 3;
        assert_eq!(next(&planner(&all, due - 1), HOST, Some(&held)), Next::Renew(due));
        assert!(matches!(next(&planner(&all, due), HOST, Some(&held)), Next::Order { is_renewal: true, .. }));
        let alone = Planner { is_minority: true, is_newly_cut_off: true, ..planner(&all, due) };
        assert_eq!(next(&alone, HOST, Some(&held)), Next::Renew(NOW + lifetime - lifetime / 4));
        assert_eq!(next(&alone, HOST, None), Next::CutOff);
        held.directory = Some("https://staging.example/directory".into());
        assert!(matches!(next(&planner(&all, NOW), HOST, Some(&held)), Next::Order { is_renewal: false, .. }));
    }
}

#[test]
fn wrong_clocks_neither_repeat_nor_suspend_orders() {
    let (mut all, late) = (cluster(), NOW + 100 * WEEK);
    let held = CertificateFacts::new(Vec::new(), NOW, NOW + 4 * WEEK, Some(DIRECTORY.into()));
    orders(&mut all, HOST, PEERS[0]).success = Some(Success { began_at: late, challenge: Http });
    assert_eq!(next(&planner(&all, late + 1), HOST, Some(&held)), Next::Renew(late + WEEK));
    fail(&mut all, late + 2 * WEEK);
    assert!(matches!(next(&planner(&all, NOW + 3 * WEEK), HOST, Some(&held)), Next::Order { .. }));
}

#[test]
fn failures_change_the_challenge_and_the_machine_and_stay_within_the_limits() {
    let (mut all, mut tried) = (cluster(), Vec::new());
    for _ in 0..200 {
        tried.push(fail(&mut all, tried.last().map_or(NOW, |(at, _, _)| *at)));
    }
    assert_eq!(tried[..4].iter().map(|one| one.2).collect::<Vec<_>>(), [Http, TlsAlpn, Dns, Http]);
    assert!(tried[0].1 != tried[1].1 && tried[2].1 == PEERS[2] && tried[3].1 != PEERS[2]);
    assert!(tried.windows(6).all(|six| six[5].0 - six[0].0 > HOUR), "more than five in an hour");
    assert_eq!((tried[100].0 - tried[99].0, tried[199].0 - tried[198].0), (6 * HOUR, 24 * HOUR));

    let (now, by, _) = tried[199];
    orders(&mut all, HOST, by).failure.as_mut().unwrap().refused_until = now + 30 * HOUR;
    all.settings.get_mut(&PEERS[0]).unwrap().version += 1;
    assert_eq!(next(&planner(&all, now), HOST, None), Next::Retry(now + 30 * HOUR), "the directory's delay stays");
    orders(&mut all, HOST, PEERS[0]).success = Some(Success { began_at: now + 1, challenge: TlsAlpn });
    assert!(matches!(next(&planner(&all, now), HOST, None), Next::Order { challenge: TlsAlpn, .. }));
}

#[test]
fn an_administrator_who_keeps_retrying_gets_one_order_every_12_minutes() {
    let (mut all, mut times) = (cluster(), vec![NOW]);
    for _ in 0..7 {
        times.push(fail(&mut all, times[times.len() - 1] + 1).0);
        all.settings.get_mut(&PEERS[0]).unwrap().version += 1;
    }
    let delays: Vec<u64> = times.windows(2).map(|two| two[1] - two[0]).collect();
    assert_eq!(delays, [1, 1, 1, 1, REFILL_MS, REFILL_MS, REFILL_MS]);
}

#[test]
fn a_wildcard_needs_a_machine_that_changes_dns_records() {
    let all = cluster();
    let mut planner = planner(&all, NOW);
    assert_eq!(next(&planner, "*.example.com", None), Next::Order { by: PEERS[2], challenge: Dns, is_renewal: false });
    planner.live.pop();
    assert_eq!(next(&planner, "*.example.com", None), Next::Unanswerable);
}

#[test]
fn the_earliest_order_of_a_live_machine_blocks_the_others_for_a_while() {
    let mut all = cluster();
    for (peer, began_at) in [(PEERS[0], NOW + 1), (PEERS[2], NOW)] {
        orders(&mut all, HOST, peer).running = Some(Running { began_at, challenge: Http, key_authorization: None });
    }
    let mut planner = planner(&all, NOW + 1);
    assert_eq!(next(&planner, HOST, None), Next::Running(PEERS[2]));
    planner.live.pop();
    assert_eq!(next(&planner, HOST, None), Next::Running(PEERS[0]));
    planner.now += RUNNING_MS_MAX;
    assert!(matches!(next(&planner, HOST, None), Next::Order { .. }));
}

#[test]
fn a_namespace_with_many_names_leaves_room_for_others() {
    for (pattern, allowed, limit) in
        [("aN.example.com", 40, Limit::Domain("example.com")), ("a.exampleN.com", 200, Limit::Account)]
    {
        let mut all = cluster();
        let hosts: Vec<String> = (0..1_000).map(|number| pattern.replace('N', &number.to_string())).collect();
        let needs = || hosts.iter().map(|host| Need { host, namespace: "default", held: None });
        let ordered = |plan: BTreeMap<&str, Next<'_>>| -> Vec<String> {
            plan.into_iter().filter(|(_, next)| matches!(next, Next::Order { .. })).map(|one| one.0.into()).collect()
        };
        let first = ordered(planner(&all, NOW).plan(needs().collect()));
        assert_eq!(first.len(), allowed);
        // The orders count although their routes are gone.
        for host in &first {
            let own = orders(&mut all, host, PEERS[0]);
            (own.begun, own.first_issued) = (vec![NOW], Some(NOW));
        }
        let (end, quiet) = (NOW + limit.size().1, Need { host: HOST, namespace: "quiet", held: None });
        let rest = || needs().filter(|need| !first.iter().any(|host| host == need.host));
        assert_eq!(ordered(planner(&all, NOW + 1).plan(rest().chain([quiet]).collect())), [HOST]);
        assert_eq!(next(&planner(&all, NOW + 1), HOST, None), Next::Limited(limit, end));
        let due = CertificateFacts::new(Vec::new(), 0, NOW, Some(DIRECTORY.into()));
        assert!(matches!(next(&planner(&all, NOW + 1), HOST, Some(&due)), Next::Order { .. }));
        assert_eq!(ordered(planner(&all, end).plan(rest().collect())).len(), allowed);
    }
}

#[test]
fn hosts_are_grouped_by_their_registered_domain() {
    for (host, domain) in [
        ("example.com", "example.com"),
        ("*.a.example.com", "example.com"),
        ("shop.example.co.uk", "example.co.uk"),
        ("shop.abc.io", "abc.io"),
        ("co.uk", "co.uk"),
        ("shop", "shop"),
    ] {
        assert_eq!(registered_domain(host), domain);
    }
}

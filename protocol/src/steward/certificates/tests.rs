//! Tests the times, challenges and machines of orders.

use super::budgets::registered_domain;
use super::timing::REFILL_MS;
use super::*;
use crate::model::certificate::{AcmeSetting, Advice, Look};
use ChallengeType::{Dns, Http, TlsAlpn};

const NOW: u64 = 500_000 * HOUR;
const HOST: &str = "shop.example.com";
/// The timestamp of the secret with a stored certificate.
const VERSION: u64 = 7;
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
    Planner {
        policy: all.policy().unwrap(),
        all,
        now,
        live,
        is_minority: false,
        is_newly_cut_off: false,
        is_shared: true,
    }
}

fn next<'a>(planner: &Planner<'a>, host: &'a str, held: Option<&'a CertificateFacts>) -> Next<'a> {
    plan(planner, [Need { held, version: held.map_or(0, |_| VERSION), ..need(host, "default") }])[host]
}

fn need<'a>(host: &'a str, namespace: &'a str) -> Need<'a> {
    Need { host, namespace, held: None, version: 0, wildcard: None }
}

fn plan<'a, 'n: 'a>(planner: &Planner<'a>, needs: impl IntoIterator<Item = Need<'n>>) -> BTreeMap<&'a str, Next<'a>> {
    planner.plan(needs.into_iter().collect::<Vec<Need<'n>>>(), &BTreeMap::new())
}

/// The hosts that get an order now.
fn ordered<'a, 'n: 'a>(planner: &Planner<'a>, needs: impl IntoIterator<Item = Need<'n>>) -> Vec<String> {
    let plan = plan(planner, needs).into_iter();
    plan.filter(|(_, next)| matches!(next, Next::Order { .. })).map(|(host, _)| host.into()).collect()
}

fn certificate(host: &str, lifetime_ms: u64) -> CertificateFacts {
    CertificateFacts::new(vec![host.into()], NOW, NOW + lifetime_ms, Some(DIRECTORY.into()))
}

fn look(all: &mut Certificates, at: u64, address: Option<[u8; 4]>) {
    let version = all.setting().unwrap().version;
    let addresses = address.into_iter().map(Into::into).collect();
    orders(all, HOST, PEERS[0]).look = Some(Look { at, version, addresses });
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
    let is_challenge = true;
    let earlier = String::new();
    own.failure = Some(Failure {
        began_at,
        ended_at,
        count,
        version,
        challenge,
        is_challenge,
        refused_until: 0,
        message,
        earlier,
    });
    (now, by, challenge)
}

#[test]
fn a_certificate_is_renewed_with_a_third_of_its_lifetime_left_and_a_short_one_halfway() {
    let all = cluster();
    for (lifetime, parts) in [(MINUTE, 2), (160 * HOUR + 2, 2), (10 * DAY, 3), (90 * DAY, 3)] {
        let mut held = CertificateFacts::new(Vec::new(), NOW, NOW + lifetime, Some(DIRECTORY.into()));
        let due = NOW + lifetime - lifetime / parts;
        assert_eq!(next(&planner(&all, due - 1), HOST, Some(&held)), Next::Renew(due));
        assert!(matches!(next(&planner(&all, due), HOST, Some(&held)), Next::Order { is_renewal: true, .. }));
        let alone = Planner { is_minority: true, is_newly_cut_off: true, ..planner(&all, due) };
        assert_eq!(next(&alone, HOST, Some(&held)), Next::Renew(NOW + lifetime - lifetime / (parts + 1)));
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
    assert_eq!(delays, [1, 1, 1, 1, 1, REFILL_MS - 4, REFILL_MS]);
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
        let needs = || hosts.iter().map(|host| need(host, "default"));
        let alone = Planner { is_shared: false, ..planner(&all, NOW) };
        assert_eq!(ordered(&alone, needs()).len() as u64, limit.size().0);
        let first = ordered(&planner(&all, NOW), needs());
        assert_eq!(first.len(), allowed);
        // The orders count although their routes are gone.
        for host in &first {
            let own = orders(&mut all, host, PEERS[0]);
            (own.begun, own.first_issued) = (vec![NOW], Some(NOW));
        }
        let (size, refill_ms) = limit.size();
        let rest = || needs().filter(|need| !first.iter().any(|host| host == need.host));
        assert_eq!(ordered(&planner(&all, NOW + 1), rest().chain([need(HOST, "quiet")])), [HOST]);
        assert_eq!(next(&planner(&all, NOW + 1), HOST, None), Next::Limited(limit, NOW + refill_ms));
        let due = CertificateFacts::new(Vec::new(), 0, NOW, Some(DIRECTORY.into()));
        assert!(matches!(next(&planner(&all, NOW + 1), HOST, Some(&due)), Next::Order { .. }));
        assert_eq!(ordered(&planner(&all, NOW + 3 * refill_ms), rest()).len(), 3);
        assert_eq!(ordered(&planner(&all, NOW + size * refill_ms), rest()).len(), allowed);
    }
}

#[test]
fn namespaces_take_turns_at_a_limit_that_outlasts_its_records() {
    let mut all = cluster();
    let hosts: Vec<String> = (0..200).map(|number| format!("a{number:03}.example.com")).collect();
    let needs = || hosts.iter().enumerate().map(|(at, host)| need(host, if at < 100 { "early" } else { "late" }));
    let first = ordered(&planner(&all, NOW), needs());
    assert_eq!((first.len(), first.iter().filter(|host| **host < hosts[100]).count()), (40, 20));

    // Only the latest record of a namespace that has used the whole limit is left.
    let (size, refill_ms) = Limit::Domain("").size();
    let own = orders(&mut all, "last.example.com", PEERS[0]);
    (own.first_issued, own.domain_full_at) = (Some(NOW), NOW + (size - 1) * refill_ms);
    own.namespace = "early".into();
    assert!(ordered(&planner(&all, NOW), needs()).is_empty());
    assert_eq!(ordered(&planner(&all, NOW + refill_ms), needs()), [hosts[100].clone()]);
    assert_eq!(planner(&all, NOW).domain_full_at(HOST), NOW + size * refill_ms);

    let policy = all.settings.get_mut(&PEERS[0]).unwrap().policy.as_mut().unwrap();
    policy.directory = "https://acme-staging-v02.api.letsencrypt.org/directory".into();
    assert_eq!(ordered(&planner(&all, NOW), needs()).len(), 200);
}

#[test]
fn a_namespace_that_has_filled_its_share_of_the_storage_only_renews() {
    let all = cluster();
    let due = CertificateFacts::new(Vec::new(), 0, NOW, Some(DIRECTORY.into()));
    for full in [Stored { count: 4_096, bytes: 0 }, Stored { count: 1, bytes: 32 << 20 }] {
        let renewal = Need { held: Some(&due), version: VERSION, ..need("old.example.com", "busy") };
        let needs = vec![need("new.example.com", "busy"), renewal, need(HOST, "quiet")];
        let plan = planner(&all, NOW).plan(needs, &[("busy", full)].into());
        assert_eq!(plan["new.example.com"], Next::Full);
        assert!(matches!((plan["old.example.com"], plan[HOST]), (Next::Order { .. }, Next::Order { .. })));
    }
}

#[test]
fn two_validations_are_kept_for_a_retry_or_a_change_of_dns() {
    let mut all = cluster();
    look(&mut all, NOW, Some([192, 0, 2, 1]));
    let last = (0..3).fold(NOW, |now, _| fail(&mut all, now).0);
    assert_eq!(next(&planner(&all, last + 3 * MINUTE), HOST, None), Next::Retry(NOW + REFILL_MS));
    look(&mut all, last + MINUTE, Some([192, 0, 2, 2]));
    let (at, _, challenge) = fail(&mut all, last + MINUTE);
    assert_eq!((at, challenge), (last + MINUTE, Http));
    assert!(matches!(next(&planner(&all, at + 1), HOST, None), Next::Retry(_)));
    all.settings.get_mut(&PEERS[0]).unwrap().version += 1;
    assert_eq!(fail(&mut all, at + 1).0, at + 1);
    look(&mut all, at + 2, Some([192, 0, 2, 3]));
    assert_eq!(next(&planner(&all, at + 2), HOST, None), Next::Retry(NOW + REFILL_MS));
}

#[test]
fn a_host_without_an_address_waits_or_uses_dns() {
    let mut all = cluster();
    look(&mut all, NOW, None);
    assert!(matches!(next(&planner(&all, NOW), HOST, None), Next::Order { challenge: Dns, .. }));
    all.challenge_types.remove(&PEERS[2]);
    assert_eq!(next(&planner(&all, NOW), HOST, None), Next::AwaitsAddress(NOW + HOUR));
    assert!(matches!(next(&planner(&all, NOW + HOUR), HOST, None), Next::Order { challenge: Http, .. }));
    all.settings.get_mut(&PEERS[0]).unwrap().version += 1;
    assert!(matches!(next(&planner(&all, NOW), HOST, None), Next::Order { challenge: Http, .. }));
}

#[test]
fn the_authoritys_window_and_a_user_move_the_renewal() {
    let mut all = cluster();
    let held = certificate(HOST, 90 * DAY);
    let due = |all: &mut Certificates, certificate, start, end| {
        orders(all, HOST, PEERS[1]).advice = Some(Advice { at: NOW, certificate, start, end });
        match next(&planner(all, NOW + 1), HOST, Some(&held)) {
            Next::Renew(at) => at,
            _ => NOW,
        }
    };
    orders(&mut all, HOST, PEERS[0]).success = Some(Success { began_at: NOW, challenge: Http });
    assert!((NOW + DAY..NOW + 2 * DAY).contains(&due(&mut all, VERSION, NOW + DAY, NOW + 2 * DAY)));
    assert_eq!(due(&mut all, VERSION, u64::MAX - 1, u64::MAX), held.last_part(4));
    assert_eq!(due(&mut all, VERSION, 0, 1), NOW);
    assert_eq!(due(&mut all, VERSION - 1, 0, 1), NOW + 60 * DAY);
    orders(&mut all, HOST, PEERS[0]).begun = vec![NOW - 2, NOW - 1, NOW];
    assert_eq!(due(&mut all, VERSION, 0, 1), NOW + DAY, "an authority that wants every certificate replaced");
    orders(&mut all, HOST, PEERS[2]).forced = Some(VERSION - 1);
    assert_eq!(due(&mut all, VERSION, 0, 1), NOW + DAY);
    orders(&mut all, HOST, PEERS[2]).forced = Some(VERSION);
    assert_eq!(due(&mut all, VERSION, 0, 1), NOW);
}

#[test]
fn a_name_below_a_wildcard_is_ordered_only_if_the_wildcard_fails() {
    let mut all = cluster();
    let wide = certificate("*.example.com", 90 * DAY);
    let own = certificate(HOST, 90 * DAY);
    let below = |held, is_ordered| Need {
        wildcard: Some(Wildcard { host: "*.example.com", held, is_ordered }),
        ..need(HOST, "default")
    };
    assert_eq!(plan(&planner(&all, NOW), [below(Some(&wide), true)])[HOST], Next::Covered);
    assert_eq!(plan(&planner(&all, NOW), [below(None, true)])[HOST], Next::AwaitsWildcard("*.example.com"));
    assert_eq!(ordered(&planner(&all, NOW), [below(None, false)]), [HOST]);
    assert_eq!(ordered(&planner(&all, NOW + 80 * DAY), [below(Some(&wide), false)]), [HOST]);
    let with_own = Need { held: Some(&own), version: VERSION, ..below(Some(&wide), true) };
    assert_eq!(plan(&planner(&all, NOW), [with_own])[HOST], Next::Renew(NOW + 60 * DAY));

    (0..WILDCARD_FAILURES_MAX).fold(NOW, |now, _| fail(&mut all, now).0);
    let failures = std::mem::take(&mut all.orders).into_iter();
    all.orders = failures.map(|((_, peer), orders)| (("*.example.com".into(), peer), orders)).collect();
    assert_eq!(ordered(&planner(&all, NOW + HOUR), [below(None, true)]), [HOST]);
}

#[test]
fn only_a_private_directory_gets_orders_for_local_names() {
    let mut all = cluster();
    assert_eq!(next(&planner(&all, NOW), "nas.lan", None), Next::Local("lan"));
    all.settings.get_mut(&PEERS[0]).unwrap().policy.as_mut().unwrap().root = Some(String::new());
    assert!(matches!(next(&planner(&all, NOW), "nas.lan", None), Next::Order { .. }));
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

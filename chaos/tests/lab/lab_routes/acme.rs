//! Certificates from Pebble: the three challenges, the death of the ordering peer, late DNS records, and renewals.

use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::{Envelope, Locks};

use super::deploy;
use super::pebble::Pebble;
use crate::{TIMEOUT, cluster_of, require_lab};

const LIFETIME: Duration = Duration::from_secs(90 * 86_400);
const SHOP: &str = "https://shop.example.com/";

/// Every machine runs a task, so no test waits for a replacement.
fn deploy_route(lab: &Lab, host: &str) {
    let route = format!("{{routes: [{{host: '{host}', port: 8000}}]}}");
    deploy(lab, "shop", &format!("services: {{web: {{<<: *backend, deploy: {{mode: global}}, x-rialto: {route}}}}}"));
}

/// Waits until each machine responds with a certificate from Pebble.
fn until_served(lab: &Lab, pebble: &Pebble, machines: impl IntoIterator<Item = usize>, url: &str) {
    for at in machines {
        pebble.client.until_status(lab.machine(at).address(), url, 200);
    }
}

#[test]
fn five_machines_get_a_certificate_although_the_ordering_peer_dies() {
    let Some(mut lab) = cluster_of(5, 6) else { return };
    let Some(pebble) = Pebble::start(&lab, 5, LIFETIME) else { return };
    deploy_route(&lab, "shop.example.com");
    pebble.enable(lab.machine(0));

    let mut alive = vec![0, 1, 2, 3, 4];
    let first = pebble.ordering_machine(&lab, &alive);
    lab.die(first).unwrap();
    alive.retain(|at| *at != first);
    let second = pebble.ordering_machine(&lab, &alive);
    pebble.validate_at(lab.machine(*alive.iter().find(|at| **at != second).unwrap()));
    until_served(&lab, &pebble, alive, SHOP);
    assert!(pebble.orders() <= 2, "{} orders", pebble.orders());
}

#[test]
#[ignore = "a second cluster for another challenge"]
fn another_machine_answers_tls_alpn_when_http_is_off() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    lab.set_flags(&["--http", "none"]);
    lab.found_with(3).unwrap();
    let Some(pebble) = Pebble::start(&lab, 3, LIFETIME) else { return };
    deploy_route(&lab, "shop.example.com");
    pebble.enable(lab.machine(0));

    pebble.validate_at(lab.machine((pebble.ordering_machine(&lab, &[0, 1, 2]) + 1) % 3));
    until_served(&lab, &pebble, 0..3, SHOP);
    assert_eq!((pebble.orders(), pebble.validated_ports()), (1, vec![443]));
}

#[test]
#[ignore = "a second cluster for another challenge"]
fn the_only_machine_with_a_dns_command_orders_a_wildcard() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    let Some(pebble) = Pebble::start(&lab, 3, LIFETIME) else { return };
    let command = pebble.dns_command();
    lab.machine_mut(2).set_flags(&["--acme-dns-command", &command, "--acme-dns-check", &pebble.dns().to_string()]);
    lab.found_with(3).unwrap();
    pebble.enable(lab.machine(0));
    deploy_route(&lab, "*.example.com");

    until_served(&lab, &pebble, 0..3, SHOP);
    assert_eq!((pebble.orders(), pebble.validated_ports()), (1, vec![]));
    let calls = std::fs::read_to_string(format!("{command}.calls")).unwrap();
    assert_eq!(calls, "present _acme-challenge.example.com.\ncleanup _acme-challenge.example.com.\n");
}

#[test]
fn an_order_waits_for_dns_and_a_user_replaces_the_certificate() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    let Some(pebble) = Pebble::start(&lab, 1, LIFETIME) else { return };
    lab.set_flags(&["--acme-dns-check", &pebble.dns().to_string()]);
    lab.found_with(1).unwrap();
    let machine = lab.machine(0);
    let until_shown = |command: &[&str], text: &str, count: usize| {
        let probe = || {
            let shown = machine.done(command).map_err(|error| error.to_string())?.stdout;
            if shown.matches(text).count() == count { Ok(()) } else { Err(shown) }
        };
        until(text, 2 * TIMEOUT, probe).unwrap();
    };
    pebble.resolve_to("");
    pebble.enable(machine);
    deploy_route(&lab, "shop.example.com");
    until_shown(&["status"], "DNS has no address", 1);
    assert_eq!(pebble.orders(), 0);

    pebble.resolve_to(&machine.address().to_string());
    until_served(&lab, &pebble, [0], SHOP);
    machine.done(&["route", "renew", "shop.example.com"]).unwrap();
    until_shown(&["events"], "obtained a certificate", 2);
    assert_eq!(pebble.orders(), 2);
}

#[test]
#[ignore = "waits for a certificate to expire"]
fn the_last_machine_renews_without_a_quorum() {
    let lifetime = Duration::from_secs(150);
    let Some(mut lab) = cluster_of(3, 4) else { return };
    let Some(pebble) = Pebble::start(&lab, 3, lifetime) else { return };
    let until_locks = |lab: &Lab, at: usize, quorum: bool| {
        let probe = || match lab.machine(at).api::<Envelope<Locks>>("/v1/locks") {
            Ok(locks) if locks.data.voters.len() == 3 && locks.data.quorum == quorum => Ok(()),
            other => Err(format!("{other:?}")),
        };
        until("the state of the lock group", 2 * TIMEOUT, probe).unwrap();
    };
    until_locks(&lab, 0, true);
    deploy_route(&lab, "shop.example.com");
    pebble.enable(lab.machine(0));
    let survivor = (pebble.ordering_machine(&lab, &[0, 1, 2]) + 1) % 3;
    pebble.validate_at(lab.machine(survivor));
    until_served(&lab, &pebble, [survivor], SHOP);
    let first_expiry = Instant::now() + lifetime;

    for at in (0..3).filter(|at| *at != survivor) {
        lab.die(at).unwrap();
    }
    until_locks(&lab, survivor, false);
    assert_eq!(pebble.orders(), 1);
    // The client rejects an expired certificate.
    while Instant::now() < first_expiry + Duration::from_secs(5) {
        pebble.client.get(lab.machine(survivor).address(), SHOP).unwrap();
        std::thread::sleep(Duration::from_secs(1));
    }
    assert_eq!(pebble.orders(), 2);
}

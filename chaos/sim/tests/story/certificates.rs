//! Tests which peers order the certificates of routes, and when.

use rialto_protocol::compose;
use rialto_protocol::model::certificate::{OrderEnd, host_secret};
use rialto_sim::duties::certificates::{Certificates, DIRECTORY, enable, renew, store};
use rialto_sim::test_cluster::TestCluster;

const HOST: &str = "shop.example.com";
const MINUTE: u64 = 60_000;
const LIFETIME_MS: u64 = 12 * MINUTE;

struct Play {
    cluster: TestCluster,
    driver: Certificates,
}

impl Play {
    fn new(seed: u64, machines: usize) -> Self {
        Self { cluster: TestCluster::new(seed, machines), driver: Certificates::new(LIFETIME_MS) }
    }

    /// A cluster with ACME and a route.
    fn with_route(seed: u64, machines: usize) -> Self {
        let mut play = Self::new(seed, machines);
        play.deploy(HOST);
        play.enable();
        play
    }

    fn deploy(&mut self, host: &str) {
        let routes = if host.is_empty() { String::new() } else { format!("{{host: {host}, port: 80}}") };
        self.deploy_routes(&routes);
    }

    /// A route may name the secret [`HOST`].
    fn deploy_routes(&mut self, routes: &str) {
        let web = format!("{{image: host, command: [forever], x-rialto: {{routes: [{routes}]}}}}");
        let text = format!("services: {{web: {web}}}\nsecrets: {{{HOST}: {{external: true}}}}");
        let web = compose::parse(&text, "f").unwrap().spec.services["web"].clone();
        self.cluster.deploy("shop", vec![("web", web)]);
        self.cluster.run(2_000);
    }

    fn enable(&mut self) {
        enable(&mut self.cluster.world, 0);
    }

    fn kill(&mut self, at: usize) {
        self.cluster.world.crash(at, false);
    }

    fn up(&self) -> Vec<usize> {
        (0..self.cluster.world.machines.len()).filter(|at| self.cluster.world.machines[*at].answers()).collect()
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 250 {
            self.driver.drive(&mut self.cluster.world);
            self.cluster.run(250);
            self.cluster.world.answers.clear();
        }
    }

    /// Runs until the directory gets an order. Returns its machine.
    fn next_order(&mut self, within_ms: u64) -> usize {
        let (known, end) = (self.driver.placed.len(), self.cluster.world.now_ms() + within_ms);
        while self.driver.placed.len() == known {
            assert!(
                self.cluster.world.now_ms() < end,
                "no order after {:?}: {}",
                self.driver.placed,
                self.warnings(self.up()[0])
            );
            self.run(250);
        }
        self.driver.placed[known].machine
    }

    fn heal(&mut self) {
        self.cluster.world.network.mend_all();
        self.cluster.world.notice_cuts();
    }

    fn warnings(&self, at: usize) -> String {
        let all = self.cluster.view(at).namespace_status().status.warnings;
        all.into_iter().filter(|warning| warning.contains("certificate")).collect()
    }

    /// The expiry of the certificate, on which all running peers must agree.
    fn expiry(&self) -> String {
        let all: Vec<_> =
            self.up().into_iter().map(|at| self.cluster.view(at).route_certificates()[HOST].clone()).collect();
        assert!(all.iter().all(|one| *one == all[0] && one.problem.is_none()), "{all:?}");
        all[0].expires_at.clone().unwrap()
    }
}

#[test]
fn a_killed_orderer_costs_one_more_order_whenever_it_returns() {
    for (seed, down_ms) in (1..).zip([0, 2_000, 5_000, 9_000, 14_000, 40_000]) {
        let mut play = Play::with_route(seed, 5);
        let first = play.next_order(10_000);
        play.kill(first);
        play.run(down_ms);
        play.cluster.world.start(first);
        play.run(40_000);
        assert_eq!(play.driver.placed.len(), 2, "seed {seed}: {:?}", play.driver.placed);
        play.expiry();
    }
}

#[test]
fn a_peer_that_is_cut_off_alone_leaves_the_order_to_the_others() {
    for alone in 0..5 {
        let mut play = Play::with_route(7, 5);
        play.driver.failure = Some(OrderEnd::Failed("connection refused".into()));
        // After two failures, the back-off outlasts the detection of the partition.
        (0..2).for_each(|_| _ = play.next_order(15_000));
        play.run(3_000);
        play.driver.failure = None;
        play.cluster.cut_off(alone);
        play.run(MINUTE);
        assert!(
            play.driver.placed.len() == 3 && play.driver.placed[2].machine != alone,
            "{alone}: {:?}",
            play.driver.placed
        );
        assert!(play.warnings(alone).contains("unreachable machines"), "{}", play.warnings(alone));
        play.heal();
        play.run(30_000);
        assert_eq!(play.driver.placed.len(), 3);
        play.expiry();
    }
}

#[test]
fn of_two_peers_that_announce_an_order_only_one_places_it() {
    let mut play = Play::with_route(8, 3);
    while play.driver.announced(&play.cluster.world).is_none() {
        play.run(250);
    }
    let (first, announced) = play.driver.announced(&play.cluster.world).unwrap();
    play.driver.announce(&mut play.cluster.world, (first + 1) % 3, announced);
    play.run(20_000);
    assert_eq!(play.driver.placed.iter().map(|order| order.machine).collect::<Vec<_>>(), [first]);
}

#[test]
fn a_single_survivor_renews_and_a_returning_peer_does_not() {
    let mut play = Play::with_route(9, 3);
    let first = play.next_order(10_000);
    play.run(5_000);
    let (expiry, dead) = (play.expiry(), [first, (first + 1) % 3]);
    dead.into_iter().for_each(|at| play.kill(at));
    play.next_order(LIFETIME_MS * 5 / 6);
    play.run(5_000);
    dead.into_iter().for_each(|at| play.cluster.world.start(at));
    play.run(MINUTE);
    assert!(play.driver.placed.len() == 2 && play.expiry() > expiry, "{:?}", play.driver.placed);
}

#[test]
fn the_back_off_outlasts_restarts_and_redeploys_and_status_gives_the_cause() {
    let mut play = Play::new(10, 3);
    play.deploy(HOST);
    assert!(play.warnings(1).contains("ACME is off"), "{}", play.warnings(1));
    play.enable();
    play.driver.failure = Some(OrderEnd::ChallengeFailed("no A record".into()));
    (0..3).for_each(|_| _ = play.next_order(MINUTE));
    play.run(3_000);
    for at in 0..3 {
        play.kill(at);
        play.cluster.world.start(at);
        play.run(10_000);
        ["", HOST].into_iter().for_each(|host| play.deploy(host));
    }
    play.run(30_000);
    assert!(play.driver.placed.len() == 3 && play.warnings(2).contains("no A record; the next order is in"));
    assert!(!format!("{:?}", play.cluster.view(2).in_namespace("other").namespace_status()).contains(HOST));

    play.driver.failure = None;
    play.enable();
    play.next_order(5_000);
    play.run(5_000);
    let expiry = play.expiry();
    for host in ["", HOST] {
        play.deploy(host);
        play.run(10_000);
    }
    assert_eq!((play.driver.placed.len(), play.expiry(), play.cluster.view(0).secrets().len()), (4, expiry, 0));

    play.deploy("");
    play.run(LIFETIME_MS);
    assert_eq!((play.driver.placed.len(), play.cluster.view(0).secret_versions()), (4, Vec::new()));
    let backup = play.cluster.view(1).backup();
    play.cluster.world = play.cluster.world.restore(&backup, 11, 1, 30_000);
    assert_eq!(play.cluster.view(0).acme_status().policy.unwrap().directory, DIRECTORY);
}

#[test]
fn of_two_authorities_from_a_partition_the_older_stays() {
    let mut play = Play::new(12, 3);
    play.deploy("shop.test");
    let keeper = play.cluster.world.machine_of(&play.cluster.view(0).certificate_keeper()).unwrap();
    play.cluster.cut_off(keeper);
    play.run(MINUTE);
    let authority = |play: &Play, at: usize| play.cluster.view(at).authority().unwrap().to_owned();
    let older = authority(&play, keeper);
    assert_ne!(authority(&play, (keeper + 1) % 3), older);
    play.heal();
    play.run(30_000);
    for at in 0..3 {
        assert_eq!((authority(&play, at), play.cluster.view(at).secret_versions().len()), (older.clone(), 1));
    }
}

#[test]
fn no_validation_is_spent_until_dns_has_an_address_and_a_new_address_is_tried_at_once() {
    let mut play = Play::with_route(13, 3);
    play.driver.addresses = Some([].into());
    play.run(MINUTE);
    assert!(play.driver.placed.is_empty() && play.warnings(1).contains("no address"), "{}", play.warnings(1));

    play.driver.addresses = Some([[192, 0, 2, 1].into()].into());
    for cause in ["wrong page", "no handshake", "wrong page"] {
        play.driver.failure = Some(OrderEnd::ChallengeFailed(cause.into()));
        play.next_order(30_000);
        play.run(3_000);
    }
    play.run(3 * MINUTE);
    let warning = play.warnings(2);
    assert!(warning.contains("DNS leads to 192.0.2.1; before that, no handshake"), "{warning}");
    (play.driver.addresses, play.driver.failure) = (Some([[192, 0, 2, 2].into()].into()), None);
    play.run(15_000);
    assert_eq!(play.driver.placed.len(), 4);
    play.expiry();
}

#[test]
fn a_user_and_the_authority_each_cause_one_renewal() {
    let mut play = Play::with_route(14, 3);
    play.run(15_000);
    let first = play.expiry();
    play.driver.advice = Some((play.cluster.world.wall_ms(), 0..1));
    play.run(20_000);
    let second = play.expiry();
    (0..3).for_each(|at| renew(&mut play.cluster.world, at));
    play.run(20_000);
    assert!(play.driver.placed.len() == 3 && first < second && second < play.expiry(), "{:?}", play.driver.placed);
    let view = play.cluster.view(0);
    assert_eq!(view.ordered_hosts(&["Shop.Example.com.".into()]).unwrap(), [HOST]);
    assert!(view.in_namespace("other").ordered_hosts(&[HOST.into()]).is_err());
}

#[test]
fn a_users_certificate_serves_on_every_machine_until_its_successor_exists() {
    let mut play = Play::new(15, 3);
    play.driver.users_expiry = play.cluster.world.wall_ms() + 100 * LIFETIME_MS;
    play.driver.failure = Some(OrderEnd::Failed("down for maintenance".into()));
    store(&mut play.cluster.world, 0, HOST.into(), true);
    play.deploy_routes(&format!("{{host: {HOST}, port: 80, certificate: {HOST}}}"));
    play.enable();
    play.run(5_000);
    play.deploy(HOST);
    for at in 0..3 {
        play.kill(at);
        play.cluster.world.start(at);
        play.run(5_000);
        assert_eq!(play.cluster.view(at).certificate_needs().choices[HOST], [HOST]);
        assert_eq!(play.cluster.view(at).route_certificates()[HOST].source, "secret");
    }
    play.driver.failure = None;
    play.enable();
    play.run(15_000);
    assert_eq!(play.cluster.view(0).certificate_needs().choices[HOST][0], host_secret(HOST));
    assert_eq!(play.cluster.view(0).route_certificates()[HOST].source, "acme");
}

#[test]
fn a_wildcard_of_the_namespace_spares_a_name_its_order() {
    let mut play = Play::new(16, 3);
    store(&mut play.cluster.world, 0, host_secret("*.example.com"), true);
    play.deploy_routes(&format!("{{host: {HOST}, port: 80}}, {{host: '*.example.com', port: 80}}"));
    play.enable();
    play.run(20_000);
    play.expiry();
    let view = play.cluster.view(1);
    assert!(play.driver.placed.is_empty() && view.certificate_needs().choices[HOST] == [host_secret("*.example.com")]);
    assert_eq!(view.ordered_hosts(&[HOST.into()]).unwrap(), ["*.example.com"]);
}

//! Tests which peers order the certificates of routes, and when. The tests play the daemons and the directory.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::KeyId;
use rialto_protocol::compose;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::certificate::{
    AcmePolicy, CertificateChange, CertificateFacts, ChallengeType, Inspection, Order, OrderEnd, authority_secret,
    host_secret,
};
use rialto_protocol::model::secret::Secret;
use rialto_sim::test_cluster::TestCluster;

const DIRECTORY: &str = "https://ca.example/directory";
const HOST: &str = "shop.example.com";
const MINUTE: u64 = 60_000;
const LIFETIME_MS: u64 = 12 * MINUTE;
/// How long the directory takes for an order.
const ORDER_MS: u64 = 2_000;

struct Play {
    cluster: TestCluster,
    /// By machine, its order with the time of its next step, and whether the directory has it.
    running: BTreeMap<usize, (Order, u64, bool)>,
    inspections: BTreeMap<usize, BTreeMap<String, Inspection>>,
    /// The time and the machine of each order that has reached the directory.
    placed: Vec<(u64, usize)>,
    /// The directory's response, if it issues nothing.
    failure: Option<OrderEnd>,
}

impl Play {
    fn new(seed: u64, machines: usize) -> Self {
        let cluster = TestCluster::new(seed, machines);
        Self { cluster, running: BTreeMap::new(), inspections: BTreeMap::new(), placed: Vec::new(), failure: None }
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
        let text = format!("services: {{web: {{image: host, command: [forever], x-rialto: {{routes: [{routes}]}}}}}}");
        let web = compose::parse(&text, "f").unwrap().spec.services["web"].clone();
        self.cluster.deploy("shop", vec![("web", web)]);
        self.cluster.run(2_000);
    }

    fn enable(&mut self) {
        let policy = Some(AcmePolicy::new(DIRECTORY.into(), "ada@example.com".into(), None));
        self.change(0, CertificateChange::Set { user: "ada".into(), policy });
    }

    fn change(&mut self, at: usize, change: CertificateChange) {
        self.cluster.world.submit(at, 0, ClientRequest::Certificates(change));
    }

    /// Stores a secret whose value is the time of its creation.
    fn store(&mut self, at: usize, name: String, is_set: bool) {
        let sealed = is_set.then(|| self.cluster.world.wall_ms().to_le_bytes().to_vec());
        let secret = Secret { name, at: 0, key: KeyId([1; 16]), sealed };
        self.cluster.world.ask(at, 0, Request::Secret { secret, anew: false });
    }

    fn kill(&mut self, at: usize) {
        self.cluster.world.crash(at, false);
        self.running.remove(&at);
        self.inspections.remove(&at);
    }

    fn up(&self) -> Vec<usize> {
        (0..self.cluster.world.machines.len()).filter(|at| self.cluster.world.machines[*at].answers()).collect()
    }

    fn inspect(&mut self, at: usize) {
        let view = self.cluster.view(at);
        let inspect = |(name, version): (String, u64)| {
            let issued = u64::from_le_bytes(view.secret(&name).unwrap().0.sealed.unwrap().try_into().unwrap());
            let facts = CertificateFacts::new(vec![HOST.into()], issued, issued + LIFETIME_MS, Some(DIRECTORY.into()));
            (name, (version, Ok(facts)))
        };
        let all: BTreeMap<String, Inspection> = view.certificate_needs().secrets.into_iter().map(inspect).collect();
        if self.inspections.insert(at, all.clone()).as_ref() != Some(&all) {
            self.change(at, CertificateChange::Inspected(all));
        }
    }

    fn work(&mut self, at: usize) {
        let (types, now) = ([ChallengeType::Http, ChallengeType::TlsAlpn].into(), self.cluster.world.now_ms());
        let mut work = self.cluster.view(at).certificate_work(&types);
        if work.publishes_types {
            self.change(at, CertificateChange::CanAnswer(types));
        }
        work.obsolete.into_iter().for_each(|name| self.store(at, name, false));
        if work.creates_authority {
            self.store(at, authority_secret(now), true);
        }
        match self.running.remove(&at) {
            Some(running) if now < running.1 => drop(self.running.insert(at, running)),
            Some((order, _, false)) if self.cluster.view(at).may_place(&order) => {
                self.placed.push((now, at));
                self.running.insert(at, (order, now + ORDER_MS, true));
            }
            Some((order, _, false)) => self.change(at, CertificateChange::End(order, OrderEnd::Withdrawn)),
            Some((order, _, true)) => {
                if self.failure.is_none() {
                    self.store(at, host_secret(HOST), true);
                }
                let not_after = self.cluster.world.wall_ms() + LIFETIME_MS;
                self.change(
                    at,
                    CertificateChange::End(order, self.failure.clone().unwrap_or(OrderEnd::Issued { not_after })),
                );
            }
            None => {
                work.running.into_iter().for_each(|host| self.change(at, CertificateChange::Interrupted { host }));
                if let Some(order) = work.orders.pop() {
                    self.change(at, CertificateChange::Begin(order.clone()));
                    self.running.insert(at, (order, now + work.announce_ms, false));
                }
            }
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 250 {
            for at in self.up() {
                self.inspect(at);
                self.work(at);
            }
            self.cluster.run(250);
            self.cluster.world.answers.clear();
        }
    }

    /// Runs until the directory gets an order. Returns its machine.
    fn next_order(&mut self, within_ms: u64) -> usize {
        let (known, end) = (self.placed.len(), self.cluster.world.now_ms() + within_ms);
        while self.placed.len() == known {
            assert!(
                self.cluster.world.now_ms() < end,
                "no order after {:?}: {}",
                self.placed,
                self.warnings(self.up()[0])
            );
            self.run(250);
        }
        self.placed[known].1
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
        assert_eq!(play.placed.len(), 2, "seed {seed}: {:?}", play.placed);
        play.expiry();
    }
}

#[test]
fn a_peer_that_is_cut_off_alone_leaves_the_order_to_the_others() {
    for alone in 0..5 {
        let mut play = Play::with_route(7, 5);
        play.failure = Some(OrderEnd::Failed("connection refused".into()));
        // After two failures, the back-off outlasts the detection of the partition.
        (0..2).for_each(|_| _ = play.next_order(15_000));
        play.run(3_000);
        play.failure = None;
        play.cluster.cut_off(alone);
        play.run(MINUTE);
        assert!(play.placed.len() == 3 && play.placed[2].1 != alone, "{alone}: {:?}", play.placed);
        assert!(play.warnings(alone).contains("unreachable machines"), "{}", play.warnings(alone));
        play.heal();
        play.run(30_000);
        assert_eq!(play.placed.len(), 3);
        play.expiry();
    }
}

#[test]
fn of_two_peers_that_announce_an_order_only_one_places_it() {
    let mut play = Play::with_route(8, 3);
    while play.running.is_empty() {
        play.run(250);
    }
    let (first, announced) = play.running.first_key_value().map(|(at, one)| (*at, one.clone())).unwrap();
    play.change((first + 1) % 3, CertificateChange::Begin(announced.0.clone()));
    play.running.insert((first + 1) % 3, announced);
    play.run(20_000);
    assert_eq!(play.placed.iter().map(|(_, at)| *at).collect::<Vec<_>>(), [first]);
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
    assert!(play.placed.len() == 2 && play.expiry() > expiry, "{:?}", play.placed);
}

#[test]
fn the_back_off_outlasts_restarts_and_redeploys_and_status_gives_the_cause() {
    let mut play = Play::new(10, 3);
    play.deploy(HOST);
    assert!(play.warnings(1).contains("ACME is off"), "{}", play.warnings(1));
    play.enable();
    play.failure = Some(OrderEnd::ChallengeFailed("no A record".into()));
    (0..3).for_each(|_| _ = play.next_order(MINUTE));
    play.run(3_000);
    for at in 0..3 {
        play.kill(at);
        play.cluster.world.start(at);
        play.run(10_000);
        ["", HOST].into_iter().for_each(|host| play.deploy(host));
    }
    play.run(30_000);
    assert!(play.placed.len() == 3 && play.warnings(2).contains("no A record; the next order is in"));
    assert!(!format!("{:?}", play.cluster.view(2).in_namespace("other").namespace_status()).contains(HOST));

    play.failure = None;
    play.enable();
    play.next_order(5_000);
    play.run(5_000);
    let expiry = play.expiry();
    for host in ["", HOST] {
        play.deploy(host);
        play.run(10_000);
    }
    assert_eq!((play.placed.len(), play.expiry(), play.cluster.view(0).secrets().len()), (4, expiry, 0));

    play.deploy("");
    play.run(LIFETIME_MS);
    assert_eq!((play.placed.len(), play.cluster.view(0).secret_versions()), (4, Vec::new()));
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

//! Routes: who may use a host, who keeps it after a partition, and which tasks get its requests.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::namespace::Namespace;
use rialto_protocol::model::route::RouteRefusal;
use rialto_protocol::model::{AppSpec, Health, NetworkMode, PortSpec, RolloutCommand, ServiceSpec};
use rialto_protocol::view::{Availability, RouteEntry};
use rialto_sim::invariants::ROUTES;
use rialto_sim::oracle::AppEdit;
use rialto_sim::routes::{routed, run, run_without_owners, set_domains, with_route_keys};
use rialto_sim::test_cluster::{TestCluster, service};

use super::disruption_budgets::{check_seeds, check_seeds_of_environment};

#[test]
fn hosts_get_one_owner_under_random_faults() {
    check_seeds(run, 1..=6, false);
    assert!((1..=20).any(|seed| run_without_owners(seed).iter().any(|one| one.promise == ROUTES)));
}

#[test]
#[ignore = "slow"]
fn hosts_get_one_owner_in_many_seeds() {
    check_seeds_of_environment(run);
}

/// Three machines, and the namespaces `east` and `west`, which may both use `test`.
fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new(1, 3);
    ["east", "west"].into_iter().for_each(|name| allow(&mut cluster, name, &["test"]));
    cluster
}

fn allow(cluster: &mut TestCluster, namespace: &str, domains: &[&str]) {
    cluster.world.call(cluster.at, set_domains(namespace, domains)).unwrap().unwrap();
    cluster.run(1_000);
}

/// Sends a request, and returns the message of its refusal.
fn ask(cluster: &mut TestCluster, namespace: &str, request: impl FnOnce(ChangeId) -> Request) -> Result<(), String> {
    let request = Box::new(request(ChangeId(u128::from(cluster.world.now_ms()).to_le_bytes())));
    let scoped = Request::Scoped { scope: Scope::new(namespace, "ada", Role::Admin), request };
    let reply = cluster.world.call(cluster.at, scoped).unwrap();
    cluster.run(1_000);
    reply.map(drop).map_err(|refusal| refusal.to_string())
}

/// Deploys `NAMESPACE/APP/SERVICE` as an app with that one service.
fn deploy(cluster: &mut TestCluster, name: &str, service: ServiceSpec) -> Result<(), String> {
    let [namespace, app, name] = name.split('/').collect::<Vec<_>>()[..] else { panic!("{name}") };
    let spec = AppSpec { services: [(name.to_string(), service)].into(), single_run: false };
    ask(cluster, namespace, |change| AppEdit::Deploy(spec).request(change, app))
}

fn at(host: &str) -> ServiceSpec {
    routed(1, 80, &[(host, "/")])
}

/// The served routes at a machine, as `HOST/PATH NAMESPACE/APP`.
fn served(cluster: &TestCluster, machine: usize) -> Vec<String> {
    let routes = cluster.view(machine).served_routes().into_iter();
    routes.map(|(host, app, route)| format!("{host}{} {}/{}", route.path, app.namespace, app.name)).collect()
}

fn only_route(cluster: &TestCluster) -> RouteEntry {
    cluster.view(0).routes().remove(0)
}

#[test]
fn a_conflict_is_refused_without_naming_another_namespace() {
    let mut cluster = cluster();
    deploy(&mut cluster, "east/shop/web", at("a.test")).unwrap();
    let refusal = deploy(&mut cluster, "west/blog/www", routed(1, 80, &[("a.test", "/blog")])).unwrap_err();
    assert!(
        refusal.contains("another namespace") && !refusal.contains("east") && !refusal.contains("shop"),
        "{refusal}"
    );
    assert!(deploy(&mut cluster, "east/blog/www", at("a.test")).unwrap_err().contains("app shop (service web)"));
    assert!(deploy(&mut cluster, "east/blog/www", at("a.example")).unwrap_err().contains("--domain a.example"));
    deploy(&mut cluster, "east/blog/www", routed(1, 80, &[("a.test", "/blog")])).unwrap();
    deploy(&mut cluster, "west/rest/www", at("*.test")).unwrap();
    let stop = AppEdit::Scale { service: "web".into(), replicas: 0 };
    ask(&mut cluster, "east", |change| stop.request(change, "shop")).unwrap();
    assert_eq!(served(&cluster, 1), ["a.test/blog east/blog", "a.test/ east/shop", "*.test/ west/rest"]);

    allow(&mut cluster, "east", &[]);
    assert_eq!(served(&cluster, 1), ["*.test/ west/rest"]);
    assert!(cluster.view(1).in_namespace("east").remarks().concat().contains("may not use a.test"));
    deploy(&mut cluster, "west/blog/www", at("a.test")).unwrap();
}

#[test]
fn a_host_that_passes_through_has_one_route_and_no_certificate() {
    let mut cluster = cluster();
    let passing = |host: &str| with_route_keys(at(host), r#""passthrough":{"port":443}"#);
    deploy(&mut cluster, "east/shop/web", routed(1, 80, &[("a.test", "/shop")])).unwrap();
    assert!(deploy(&mut cluster, "east/own/web", passing("a.test")).unwrap_err().contains("passes through"));
    deploy(&mut cluster, "east/own/web", passing("b.test")).unwrap();
    let below = routed(1, 80, &[("b.test", "/admin")]);
    assert!(deploy(&mut cluster, "east/blog/web", below).unwrap_err().contains("passes through"));
    let rows = cluster.view(0).in_namespace("east").route_rows(None, None);
    assert_eq!(Vec::from_iter(rows.iter().map(|(_, row)| row.certificate.is_some())), [true, false]);
}

#[test]
fn a_pass_through_leads_to_the_port_of_each_revision() {
    let mut cluster = cluster();
    let version = |port: u16| {
        let mut web =
            with_route_keys(routed(2, 80, &[("a.test", "/")]), &format!(r#""passthrough":{{"port":{port}}}"#));
        web.environment.insert("LISTEN".into(), port.to_string());
        web.rollout.canary = 1;
        web
    };
    let ports = |cluster: &TestCluster| {
        let mut all: Vec<u16> = only_route(cluster).backends.iter().filter_map(|one| one.passthrough_port).collect();
        all.sort_unstable();
        all
    };

    deploy(&mut cluster, "default/shop/web", version(443)).unwrap();
    cluster.wait("both tasks", 30_000, |cluster| ports(cluster) == [443, 443]);
    deploy(&mut cluster, "default/shop/web", version(8443)).unwrap();
    cluster.wait("the canary", 60_000, |cluster| ports(cluster) == [443, 8443]);
}

#[test]
fn a_restored_version_need_not_listen_at_the_port_of_a_later_route() {
    let mut cluster = cluster();
    deploy(&mut cluster, "default/shop/web", routed(2, 80, &[("a.test", "/")])).unwrap();
    cluster.wait("both tasks", 30_000, |cluster| cluster.running("shop") == 2);
    cluster.run(10_000);

    let mut next = routed(2, 9000, &[("b.test", "/")]);
    next.environment.insert("VERSION".into(), "2".into());
    next.rollout.canary = 1;
    deploy(&mut cluster, "default/shop/web", next).unwrap();
    cluster.run(30_000);

    // A slot that is added while the canary waits gets the earlier version.
    cluster.scale("shop", 3);
    cluster.wait("the third task", 60_000, |cluster| cluster.running("shop") == 3);
    let mut live = (0..3).flat_map(|machine| cluster.containers(machine, "shop"));
    let third = live.find(|one| one.spec.task.slot == "3").unwrap();
    assert!(!third.spec.environment.contains_key("VERSION"));
    assert!(third.spec.container.options().required_ports.is_empty());
}

#[test]
fn forward_authentication_asks_some_tasks_of_its_own_namespace() {
    let mut cluster = cluster();
    let asking = r#""forward_auth":{"app":"sso","service":"gate","port":9000,"path":"/"}"#;
    deploy(&mut cluster, "east/shop/web", with_route_keys(at("a.test"), asking)).unwrap();
    deploy(&mut cluster, "west/sso/gate", service(1, 1)).unwrap();
    cluster.run(3_000);
    assert!(only_route(&cluster).auth_backends.is_empty());
    assert!(cluster.view(0).in_namespace("east").remarks().concat().contains("forward_auth does not exist"));
    deploy(&mut cluster, "east/sso/gate", service(10, 1)).unwrap();
    cluster.run(5_000);
    let asked = only_route(&cluster).auth_backends;
    assert!(asked.len() == 8 && asked.iter().all(|task| task.address.port() == 9_000), "{asked:?}");
    let machine = cluster.world.machines.iter().position(|machine| machine.id == asked[0].machine).unwrap();
    assert_eq!(cluster.view(machine).routed_ports(&asked[0].claim), [9_000]);
    let autoscale = serde_json::from_str(r#"{"min":0,"max":1,"cpu_percent":80}"#).unwrap();
    deploy(&mut cluster, "east/sso/gate", ServiceSpec { autoscale, ..at("sso.test") }).unwrap();
    assert!(cluster.view(0).in_namespace("east").remarks().concat().contains("forward_auth sleeps"));
}

#[test]
fn a_routed_task_learns_the_addresses_of_the_proxies_and_the_balancers() {
    let mut cluster = cluster();
    let change = serde_json::from_str(r#"{"trusted_proxies":["192.0.2.0/24"]}"#).unwrap();
    cluster.world.submit(0, u64::MAX, ClientRequest::RouteSettings { user: "ada".into(), change });
    cluster.run(1_000);
    deploy(&mut cluster, "east/shop/web", at("a.test")).unwrap();
    deploy(&mut cluster, "east/shop2/worker", service(1, 1)).unwrap();
    cluster.run(3_000);
    let tasks = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
    let told: Vec<_> = tasks.filter_map(|task| task.spec.environment.get("RIALTO_PROXIES")).collect();
    assert!(
        matches!(told[..], [one] if one.starts_with("10.208.0.0/15,") && one.ends_with(",192.0.2.0/24")),
        "{told:?}"
    );
}

#[test]
fn the_headers_of_a_namespace_have_a_limit() {
    let mut cluster = cluster();
    let paths: Vec<String> = (0..30).map(|at| format!("/{at}")).collect();
    let large = |host: &str| {
        let addresses: Vec<_> = paths.iter().map(|path| (host, path.as_str())).collect();
        with_route_keys(routed(0, 80, &addresses), &format!(r#""response_headers":{{"a":"{}"}}"#, "b".repeat(8_000)))
    };
    let mut refusals =
        (0..9).filter_map(|at| deploy(&mut cluster, &format!("east/a{at}/web"), large(&format!("{at}.test"))).err());
    assert!(refusals.next().unwrap().contains("MiB of headers") && refusals.next().is_none());
    deploy(&mut cluster, "west/shop/web", large("shop.test")).unwrap();
}

#[test]
fn after_a_partition_the_older_claim_wins_and_stays_the_older_one() {
    let mut cluster = cluster();
    // A client can send the histories of another app, in which the claim is older than all that follow.
    deploy(&mut cluster, "east/shop/web", at("a.test")).unwrap();
    let forged = cluster.view(0).in_namespace("east").app_spec("shop").unwrap().services["web"].clone();
    ask(&mut cluster, "east", |change| AppEdit::Remove.request(change, "shop")).unwrap();
    cluster.cut_off(2);
    deploy(&mut cluster, "west/blog/web", at("a.test")).unwrap();
    cluster.at = 2;
    deploy(&mut cluster, "east/shop/web", forged).unwrap();
    assert_eq!([served(&cluster, 0), served(&cluster, 2)], [["a.test/ west/blog"], ["a.test/ east/shop"]]);

    cluster.at = 0;
    let mut second = at("a.test");
    second.environment.insert("VERSION".into(), "2".into());
    deploy(&mut cluster, "west/blog/web", second).unwrap();
    let (author, app) = ("ada".to_string(), "blog".to_string());
    let word = RolloutCommand::Back;
    ask(&mut cluster, "west", |change| Request::Rollout { change, author, app, service: Some("web".into()), word })
        .unwrap();
    deploy(&mut cluster, "west/blog/renamed", at("a.test")).unwrap();
    cluster.world.network.mend_all();
    let agree = |cluster: &TestCluster| {
        (0..3).all(|machine| {
            cluster.view(machine).routes().len() == 2 && served(cluster, machine) == ["a.test/ west/blog"]
        })
    };
    cluster.wait("all peers choose the older claim", 60_000, agree);
    let told = |namespace| cluster.view(2).in_namespace(namespace).remarks().concat();
    assert!(
        told("east").contains("a.test of shop.web is not served") && !told("east").contains("blog"),
        "{}",
        told("east")
    );
    assert!(!told("west").contains("a.test"));
    deploy(&mut cluster, "west/blog/renamed", routed(2, 80, &[("a.test", "/")])).unwrap();

    cluster.world.set_cluster_domain(0, "apps.test");
    cluster.run(1_000);
    let backup = cluster.view(0).backup();
    cluster.world = cluster.world.restore(&backup, 2, 3, 60_000);
    cluster.wait("the restored cluster chooses it too", 60_000, agree);
    assert_eq!(cluster.view(0).route_settings().domain.as_deref(), Some("apps.test"));
}

#[test]
fn an_automatic_name_needs_only_the_cluster_domain_and_cannot_be_taken() {
    let mut cluster = cluster();
    allow(&mut cluster, "east", &[]);
    assert!(deploy(&mut cluster, "east/shop/web", at("auto")).unwrap_err().contains("route update --domain"));
    deploy(&mut cluster, "west/early/web", at("web-shop-east.test")).unwrap();
    cluster.world.set_cluster_domain(0, "Test.");
    cluster.run(1_000);
    assert!(deploy(&mut cluster, "west/late/web", at("web-blog-east.test")).unwrap_err().contains("reserved"));
    // The name was not reserved when the other namespace claimed it.
    assert!(deploy(&mut cluster, "east/shop/web", at("auto")).unwrap_err().contains("another namespace"));
    ask(&mut cluster, "west", |change| AppEdit::Remove.request(change, "early")).unwrap();
    deploy(&mut cluster, "east/shop/web", at("auto")).unwrap();
    assert_eq!(served(&cluster, 2), ["web-shop-east.test/ east/shop"]);
    cluster.world.set_cluster_domain(0, "");
    cluster.run(1_000);
    assert_eq!(only_route(&cluster).refusal, Some(RouteRefusal::NoClusterDomain));
}

#[test]
fn routes_and_published_ports_of_the_proxy_exclude_each_other() {
    let mut cluster = cluster();
    let port = PortSpec { container: 80, host: Some(443), protocol: "tcp".into(), ..PortSpec::default() };
    let traefik = ServiceSpec { ports: vec![port], ..service(1, 10) };
    deploy(&mut cluster, "west/edge/traefik", traefik.clone()).unwrap();
    let refusal = deploy(&mut cluster, "east/shop/web", at("a.test")).unwrap_err();
    assert!(refusal.contains("port 443, which is published by another namespace"), "{refusal}");
    deploy(&mut cluster, "west/edge/traefik", at("b.test")).unwrap();
    assert!(deploy(&mut cluster, "east/edge/traefik", traefik.clone()).unwrap_err().contains("belongs to the proxy"));
    deploy(&mut cluster, "west/edge/traefik", traefik).unwrap();
}

#[test]
fn a_route_leads_to_a_machine_only_for_a_task_on_its_network() {
    let mut cluster = cluster();
    let mut offline = service(2, 10);
    offline.container.network.disabled = true;
    deploy(&mut cluster, "east/shop/web", offline).unwrap();
    cluster.wait("both tasks run", 30_000, |cluster| cluster.running("shop") == 2);
    let mut local = ServiceSpec { network_mode: NetworkMode::Host, ..routed(2, 2379, &[("a.test", "/")]) };
    local.rollout.canary = 1;
    let revision = local.revision();
    deploy(&mut cluster, "east/shop/web", local).unwrap();
    let revisions = |cluster: &TestCluster| Vec::from_iter(only_route(cluster).backends.iter().map(|one| one.revision));
    cluster.wait("the canary is ready", 30_000, |cluster| revisions(cluster).contains(&revision));
    assert!(revisions(&cluster) == [revision] && cluster.running("shop") >= 2);
    let mut confined = Namespace::new("east");
    confined.policy.domains = Some(vec!["test".into()]);
    cluster.world.call(0, Request::SetNamespace(confined)).unwrap().unwrap();
    assert!(revisions(&cluster).is_empty());
}

#[test]
fn the_routes_of_a_host_and_of_a_namespace_are_limited() {
    let mut cluster = cluster();
    let names: Vec<(String, String)> = (0..64).map(|n| (format!("h{n}.test"), format!("/{n}"))).collect();
    let mut deploy_many = |app: &str, services: usize, host: Option<&str>| {
        let service = |number: usize| {
            let addresses = names.iter().map(|(name, path)| (host.unwrap_or(name), format!("/{app}{number}{path}")));
            let addresses: Vec<_> = addresses.collect();
            let addresses: Vec<_> = addresses.iter().map(|(host, path)| (*host, path.as_str())).collect();
            (format!("s{number}"), routed(0, 80, &addresses))
        };
        let spec = AppSpec { services: (0..services).map(service).collect(), single_run: false };
        ask(&mut cluster, "east", |change| AppEdit::Deploy(spec).request(change, app))
    };
    deploy_many("full", 4, Some("a.test")).unwrap();
    assert!(deploy_many("more", 1, Some("a.test")).unwrap_err().contains("a.test can have at most 256"));
    assert!(deploy_many("wide", 61, None).unwrap_err().contains("at most 4096 routes"));
}

#[test]
fn each_ready_task_gets_its_share_at_the_port_of_its_revision() {
    let mut cluster = cluster();
    let version = |port: u16| {
        let mut web = routed(3, port, &[("a.test", "/")]);
        web.environment.insert("LISTEN".into(), port.to_string());
        let test = Some(HealthTest::Command(vec!["fit".into(), "3000".into()]));
        (web.container.health, web.rollout.canary) = (Some(HealthCheck { test, ..HealthCheck::default() }), 1);
        let mut options = web.options().clone();
        options.canary_share = Some(10);
        web.set_options(options);
        web
    };
    let backends = |cluster: &TestCluster| {
        let mut all: Vec<_> = only_route(cluster).backends.iter().map(|one| (one.address.port(), one.weight)).collect();
        all.sort_unstable();
        all
    };
    deploy(&mut cluster, "default/shop/web", version(80)).unwrap();
    assert_eq!((only_route(&cluster).availability, backends(&cluster)), (Availability::Starting, vec![]));
    cluster.wait("all tasks are ready", 30_000, |cluster| backends(cluster) == [(80, 1); 3]);
    deploy(&mut cluster, "default/shop/web", version(81)).unwrap();
    let has_canary = |cluster: &TestCluster| backends(cluster).ends_with(&[(80, 90), (81, 20)]);
    cluster.wait("the canary gets a tenth", 60_000, has_canary);
    let stored = cluster.view(0).app_spec("shop");
    deploy(&mut cluster, "default/shop/web", version(81)).unwrap();
    assert_eq!(cluster.view(0).app_spec("shop"), stored);

    let task = only_route(&cluster).backends.into_iter().find(|one| one.address.port() == 81).unwrap();
    let machine = cluster.world.machine_of(&task.machine).unwrap();
    assert_eq!(cluster.world.machines[machine].executor.live[&task.claim].spec.listens, [81]);
    (0..3).for_each(|machine| cluster.world.find(machine, "shop", Health::Unhealthy));
    cluster.wait("no task is ready", 30_000, |cluster| only_route(cluster).availability == Availability::Unhealthy);
    assert_eq!(backends(&cluster), []);
    ask(&mut cluster, "default", |change| AppEdit::Remove.request(change, "shop")).unwrap();
    assert!(!cluster.view(machine).has_routes());
    assert_eq!(cluster.view(machine).routed_ports(&task.claim), [80, 81]);
}

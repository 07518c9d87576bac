//! Tests of networks, network modes and names.

use rialto_data::api::plan::plan;

use super::*;
use crate::model::Condition;

fn networks(app: &AppFile, service: &str) -> Vec<String> {
    app.spec.networks_of("shop", &app.spec.services[service])
}

#[test]
fn a_service_joins_only_the_networks_that_it_lists() {
    let app = read(
        "networks:
  front:
  back.net: {internal: true}
  proxy: {name: edge_proxy}
  other: {external: true, name: blog_default}
services:
  plain: {image: a}
  web: {image: a, networks: [front, proxy, other]}
  api: {image: a, networks: {front: {aliases: [api.example.org, old_api]}, back.net: }}
  db: {image: a, networks: [back.net]}
  side: {image: a, network_mode: 'service:db'}
  batch: {image: a, network_mode: none}
",
    );
    assert_eq!(messages(&app.warnings), "");
    for (service, expected, is_internal) in [
        ("plain", &["shop_default"][..], false),
        ("web", &["shop_front", "edge_proxy", "blog_default"], false),
        ("api", &["shop_back.net", "shop_front"], false),
        ("db", &["shop_back.net"], true),
        ("side", &["shop_back.net"], false),
        ("batch", &[], false),
    ] {
        let spec = &app.spec.services[service];
        assert_eq!(networks(&app, service), expected, "{service}");
        assert_eq!((spec.container.network.internal, app.spec.network_fault(spec)), (is_internal, None), "{service}");
    }
    let aliases = &app.spec.services["api"].membership.aliases;
    let aliases: Vec<_> = aliases.iter().map(|alias| (alias.name.as_str(), alias.network.as_deref())).collect();
    assert_eq!(aliases, [("api.example.org", Some("front")), ("old_api", Some("front"))]);
}

#[test]
fn projects_and_services_have_the_names_that_compose_allows() {
    let app = read(
        "name: _My.Shop_1
volumes: {db_data.v1: }
services:
  main_db: {image: a, volumes: ['db_data.v1:/data']}
  api.v2: {image: a, depends_on: [main_db]}
  Web: {image: a, links: ['api.v2:api'], x-rialto: {apart_from: [api.v2]}}
  side: {image: a, network_mode: 'service:api.v2'}
",
    );
    assert_eq!(app.name.as_deref(), Some("myshop_1"));
    let services = &app.spec.services;
    assert_eq!(services.keys().collect::<Vec<_>>(), ["Web", "api-v2", "main_db", "side"]);
    assert_eq!(services["api-v2"].membership.aliases[0].name, "api.v2");
    assert_eq!(services["Web"].membership.links[0].target, "api-v2");
    assert_eq!(services["Web"].placement.apart_from, ["api-v2"]);
    assert_eq!(services["side"].container.network.shared_with.as_deref(), Some("api-v2"));
    assert!(app.warnings.len() == 1 && app.warnings[0].message.contains("'api-v2'"), "{}", messages(&app.warnings));
    for twins in ["{a.b: {image: a}, a-b: {image: a}}", "{web: {image: a}, WEB: {image: a}}"] {
        assert!(refused(&format!("services: {twins}")).contains("has the same DNS name"), "{twins}");
    }
}

#[test]
fn host_names_and_container_names_need_no_warning() {
    let app = read(
        "services:
  app: {image: a, environment: {URL: 'postgres://u:p@db/x', RUNNER: 'http://r1/'}}
  db: {image: a, container_name: postgres}
  runner: {image: a, hostname: r1, domainname: example.org}
",
    );
    assert_eq!(messages(&app.warnings), "");
    let (db, runner) = (&app.spec.services["db"], &app.spec.services["runner"].container.network);
    assert_eq!(db.membership.container_name.as_deref(), Some("postgres"));
    assert_eq!((runner.hostname.as_deref(), runner.domainname.as_deref()), (Some("r1"), Some("example.org")));
    let unnamed = ServiceSpec { membership: Default::default(), ..db.clone() };
    assert_eq!(db.revision(), unnamed.revision(), "a further name restarts no task");
}

#[test]
fn extra_hosts_are_read_in_every_syntax() {
    for hosts in [
        "['a=192.0.2.1', 'a:[2001:db8::1]', 'b.example:host-gateway']",
        "['a:192.0.2.1', 'a:2001:db8::1', 'b.example=host-gateway']",
        "{a: [192.0.2.1, '2001:db8::1'], b.example: host-gateway}",
    ] {
        let found = service(&format!("extra_hosts: {hosts}")).container.network.extra_hosts;
        let found: Vec<_> = found.iter().map(|host| format!("{} {}", host.address, host.name)).collect();
        assert_eq!(found, ["192.0.2.1 a", "2001:db8::1 a", "host-gateway b.example"], "{hosts}");
    }
}

#[test]
fn settings_without_effect_warn_and_name_an_alternative() {
    for (network, settings, key, expected) in [
        ("{enable_ipv6: true}", "networks: [back]", "networks.back.enable_ipv6", "network_mode: host"),
        ("{ipam: {config: [{subnet: 10.77.0.0/24}]}}", "networks: [back]", "networks.back.ipam", "aliases"),
        ("", "networks: {back: {ipv4_address: 10.77.0.5}}", "services.web.networks.back.ipv4_address", "an alias"),
        ("", "networks: {back: {ipv6_address: 'fd00::5'}}", "services.web.networks.back.ipv6_address", "an alias"),
        ("{internal: true}", "networks: [back], ports: ['80:80']", "services.web.ports", "only internal networks"),
        ("", "network_mode: none, ports: ['80:80']", "services.web.ports", "no network"),
        ("", "hostname: '{{.Task.ID}}'", "services.web.hostname", "{{.Task.Slot}}"),
    ] {
        let app = read(&format!("networks: {{back: {network}}}\nservices: {{web: {{image: a, {settings}}}}}\n"));
        let [warning] = &app.warnings[..] else { panic!("{settings}: {}", messages(&app.warnings)) };
        assert!(warning.key == key && warning.message.contains(expected), "{warning}");
        assert_eq!(app.spec.network_fault(&app.spec.services["web"]), None, "{settings}");
    }
}

#[test]
fn name_servers_that_exist_only_under_docker_are_left_out() {
    let app = read(
        "services:
  resolver: {image: a, networks: {default: {ipv4_address: 10.77.0.5}}}
  web: {image: a, dns: [10.77.0.5, 127.0.0.11, 192.0.2.53]}
",
    );
    assert_eq!(app.spec.services["web"].container.network.dns, [std::net::IpAddr::from([192, 0, 2, 53])]);
    assert_eq!(app.warnings.iter().filter(|warning| warning.key == "services.web.dns").count(), 2);
}

#[test]
fn invalid_network_settings_are_refused() {
    for (settings, expected) in [
        ("network_mode: 'service:absent'", "there is no such service"),
        ("network_mode: 'service:web'", "dependency cycle"),
        ("network_mode: 'container:elsewhere'", "service:NAME with a service of this app"),
        ("network_mode: 'service:db', ports: ['80:80']", "list them in the ports of db"),
        ("network_mode: none, networks: [default]", "cannot join networks"),
        ("extra_hosts: ['a=b']", "invalid address 'b'"),
        ("extra_hosts: [\"a\\n192.0.2.9 b=192.0.2.1\"]", "invalid host"),
    ] {
        let text = refused(&format!("services: {{db: {{image: a}}, web: {{image: a, {settings}}}}}"));
        assert!(text.contains(expected), "{settings}: {text}");
    }
    let mut forged = read("services: {web: {image: a}}").spec;
    forged.services.values_mut().for_each(|web| web.container.network.hostname = Some("a\n192.0.2.9 b".into()));
    assert_eq!(forged.network_fault(&forged.services["web"]).unwrap().0, "container.network.hostname");
}

#[test]
fn links_and_shared_namespaces_imply_dependencies() {
    let app = read(
        "services:
  vpn: {image: a, container_name: tunnel}
  one: {image: a, network_mode: 'container:tunnel'}
  two: {image: a, network_mode: 'service:one'}
  web: {image: a, links: [vpn]}
",
    );
    let services = &app.spec.services;
    for (service, awaited) in [("one", "vpn"), ("two", "one"), ("web", "vpn")] {
        assert_eq!(services[service].depends_on.get(awaited), Some(&Condition::ServiceStarted), "{service}");
    }
    assert_eq!(services["two"].container.network.shared_with.as_deref(), Some("vpn"));
    assert!(services["web"].membership.is_default(), "a link without an alias is only a dependency");
    let mutual = read("services: {a: {image: a, links: [b]}, b: {image: a, links: [a]}}");
    assert!(mutual.spec.services.values().all(|service| service.depends_on.is_empty()));
}

#[test]
fn a_plan_names_the_services_that_a_deploy_separates() {
    let before = read("services: {web: {image: a}, api: {image: a}, db: {image: a}}").spec;
    let after = read(
        "networks: {front: , back: }
services: {web: {image: a, networks: [front]}, api: {image: a, networks: [front, back]}, db: {image: a, networks: [back]}}",
    );
    let plan = plan("shop", Some(&before), &after.spec);
    let notes: Vec<&String> = plan.notes.iter().filter(|note| note.contains("shares a network")).collect();
    assert_eq!(notes, ["db no longer shares a network with web"]);
    assert!(
        plan.services.iter().all(|service| service.restarts == 1 && service.fields[0].field == "membership.private")
    );
}

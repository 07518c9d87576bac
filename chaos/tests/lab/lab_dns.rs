//! DNS with real resolvers: task churn, SRV and reverse records, and names outside the zone.

use std::process::{Child, Command};
use std::time::Duration;

use rialto_chaos::netns::{Exit, Lab, Machine, REPLICAS, WEB, run_within, until};

use crate::{TIMEOUT, app_file, cluster_of, exactly, live, three};

/// Every machine's DNS drops an exited task within this time.
const UNNAMED_WITHIN: Duration = Duration::from_millis(500);
/// A service address reaches the new task, and no longer the old one, within this time.
const KNOWN_WITHIN: Duration = Duration::from_secs(1);

/// Runs kdig. Returns the header with status and flags, and the answer records.
fn kdig(machine: &Machine, more: &[&str]) -> (String, Vec<String>) {
    let port = machine.dns().1.to_string();
    let mut kdig = machine.inside("kdig");
    kdig.args(["@127.0.0.1", "-p", &port, "+noall", "+header", "+answer", "+retry=0", "+timeout=2"]).args(more);
    let printed = run_within(&mut kdig, TIMEOUT).unwrap().stdout;
    let head: Vec<&str> = printed.lines().filter(|line| line.starts_with(";;")).collect();
    let records = printed.lines().filter(|line| !line.starts_with(';') && !line.trim().is_empty());
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    (head.join(" "), records.map(words).collect())
}

#[test]
fn srv_reverse_and_foreign_queries_get_the_right_responses() {
    let Some(lab) = three() else { return };
    lab.import_web(0).unwrap();
    let text =
        "services:\n  web:\n    image: web\n    ports: [{name: http, target: 8080}]\n    deploy: {replicas: 2}\n";
    let file = app_file(&lab, "shop", text);
    lab.machine(1).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    let (rows, _) = lab.machine(0).ps_until("two", TIMEOUT, |rows| exactly(rows, "shop", 2)).unwrap();
    for machine in lab.machines() {
        machine.serves(WEB, 2, TIMEOUT).unwrap();
        let port = format!("_http._tcp.{WEB}");
        let (head, named) = kdig(machine, &[&port, "SRV"]);
        assert!(head.contains("NOERROR") && head.contains("aa"), "{head}");
        assert_eq!(named, [format!("{port}. 1 IN SRV 0 1 8080 {WEB}.")]);
        let (_, each) = kdig(machine, &[&format!("_http._tcp.tasks.{WEB}"), "SRV"]);
        assert_eq!(each.len(), 2, "{each:?}");
        assert!(kdig(machine, &[&format!("_ftp._tcp.{WEB}"), "SRV"]).0.contains("NXDOMAIN"));
        for row in live(&rows, "shop") {
            let address = row.address.as_ref().unwrap();
            let (_, whose) = kdig(machine, &["-x", address]);
            assert!(whose.len() == 1 && whose[0].ends_with(&format!("{}.{WEB}.", row.slot)), "{address}: {whose:?}");
        }
        // Clients that are not local tasks get no recursion, zone transfer or CHAOS answers.
        for stranger in [&["example.org", "A"][..], &["rialto.internal", "AXFR"], &[WEB, "A", "-c", "CH"]] {
            let (head, records) = kdig(machine, stranger);
            assert!(!head.contains("NOERROR") && records.is_empty(), "{stranger:?}: {head} {records:?}");
        }
        // Upper-case queries work over UDP and TCP, with and without EDNS.
        let shouted = WEB.to_uppercase();
        for more in [&["+tcp"][..], &["+notcp"], &["+edns=0"], &["+noedns"], &["+bufsize=512"]] {
            let (_, records) = kdig(machine, &[&[shouted.as_str(), "A"], more].concat());
            assert!(
                records.len() == 1 && records[0].to_lowercase().starts_with(&format!("{WEB}. 1 in a ")),
                "{more:?} {records:?}"
            );
        }
        assert!(kdig(machine, &[WEB, "A", "+edns=1"]).0.contains("BADVERS"));
    }
    // The glibc and musl resolvers in a container resolve full and short names.
    let text = "services:\n  ask:\n    image: host\n    command: [sleep, '600']\n";
    let file = app_file(&lab, "asker", text);
    lab.machine(0).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "asker"]).unwrap();
    lab.machine(2).ps_until("the asker", TIMEOUT, |rows| exactly(rows, "asker", 1)).unwrap();
    let service = lab.machine(2).dig(WEB, "A", &[]).unwrap().1;
    let with_musl = lab.folder().join("ask");
    let mut resolvers = vec![vec!["getent", "ahostsv4"]];
    if compile_for_musl(&with_musl) {
        lab.machine(1).done(&["cp", &with_musl.to_string_lossy(), "asker.ask.1:/tmp/ask"]).unwrap();
        resolvers.push(vec!["/tmp/ask"]);
    }
    for resolver in resolvers {
        for (name, known) in [(WEB, true), ("ask", true), ("web.shop", true), ("nobody", false)] {
            let words = [&["exec", "asker.ask.1", "--"], &resolver[..], &[name]].concat();
            let found = lab.machine(2).cli(&words).unwrap();
            assert_eq!(found.code == 0, known, "{name}: {found:?}");
            assert!(name != WEB || found.stdout.starts_with(&service[0]), "{found:?}");
        }
    }
}

/// A C program that prints the addresses that `getaddrinfo` returns for a name.
const ASK: &str = r#"
#include <arpa/inet.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
#include <sys/socket.h>
int main(int count, char **words) {
  struct addrinfo wanted = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *found;
  if (count != 2 || getaddrinfo(words[1], 0, &wanted, &found)) return 2;
  for (; found; found = found->ai_next) {
    char text[INET_ADDRSTRLEN];
    puts(inet_ntop(AF_INET, &((struct sockaddr_in *)found->ai_addr)->sin_addr, text, sizeof text));
  }
}
"#;

/// Compiles [`ASK`], dynamically linked with musl. Reports a skip and returns false if musl is missing.
pub fn compile_for_musl(program: &std::path::Path) -> bool {
    let source = program.with_extension("c");
    std::fs::write(&source, ASK).unwrap();
    match Command::new("musl-gcc").arg("-o").arg(program).arg(&source).output() {
        Ok(made) => {
            assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
            let bytes = std::fs::read(program).unwrap();
            assert!(bytes.windows(8).any(|part| part == b"/ld-musl"), "musl's own loader starts it");
            true
        }
        Err(error) => {
            rialto_test_support::skip(format!("cannot run musl-gcc (package musl-tools): {error}"));
            false
        }
    }
}

/// Starts dnsmasq on the machine `at`, with one `address` setting. The machines before it get that name server and a
/// search domain.
pub fn use_name_server(lab: &Lab, at: usize, search: &str, address: &str) -> Child {
    let (resolv, server) = (lab.folder().join("resolv.conf"), lab.machine(at).address());
    std::fs::write(&resolv, format!("nameserver {server}\nsearch {search}\n")).unwrap();
    for machine in &lab.machines()[..at] {
        assert!(machine.inside("mount").arg("--bind").arg(&resolv).arg("/etc/resolv.conf").status().unwrap().success());
    }
    let mut dnsmasq = lab.machine(at).inside("dnsmasq");
    dnsmasq.args(["--keep-in-foreground", "--user=root", "--pid-file", "--conf-file=/dev/null", "--no-resolv"]);
    dnsmasq.args(["--no-hosts", "--bind-interfaces", "--local-ttl=600", &format!("--listen-address={server}")]);
    // Any other name does not exist.
    dnsmasq.args([format!("--address={address}"), "--address=/#/".into()]).spawn().unwrap()
}

#[test]
fn tasks_resolve_external_names_through_the_cache() {
    const NAME: &str = "shop.example";
    const ADDRESS: &str = "192.0.2.7";
    let Some(lab) = cluster_of(1, 2) else { return };
    let (machine, world) = (lab.machine(0), lab.machine(1));
    let server = world.address().to_string();
    let mut dnsmasq = use_name_server(&lab, 1, ".", &format!("/{NAME}/{ADDRESS}"));
    until("the world's name server", TIMEOUT, || {
        let mut dig = machine.inside("dig");
        let printed = run_within(dig.args(["+short", "+time=1", "+tries=1", &format!("@{server}"), NAME]), TIMEOUT);
        if printed.as_ref().is_ok_and(|printed| printed.stdout.trim() == ADDRESS) {
            Ok(())
        } else {
            Err(format!("{printed:?}"))
        }
    })
    .unwrap();
    let ask = |name: &str| machine.cli(&["run", "host", "--", "getent", "ahostsv4", name]).unwrap();
    let found = ask(NAME);
    assert!(found.stdout.starts_with(ADDRESS), "{found:?}");

    // A service's own server gets the names outside the cluster, under the rules of the task's networks.
    let service = |dns: &str, network: &str| {
        format!("{{image: host, command: [sleep, '600'], dns: {dns}, networks: [{network}]}}")
    };
    let (open, deaf, closed) = (service(&server, "out"), service("127.0.0.1", "out"), service(&server, "inner"));
    let text = format!(
        "services: {{open: {open}, deaf: {deaf}, closed: {closed}}}\nnetworks: {{out: {{}}, inner: {{internal: true}}}}"
    );
    machine.set_up(&["deploy", "-f", app_file(&lab, "own", &text).to_str().unwrap(), "--app", "own"]).unwrap();
    for (service, name, is_found) in
        [("open", NAME, true), ("deaf", NAME, false), ("deaf", "open", true), ("closed", NAME, false)]
    {
        let task = format!("own.{service}.1");
        let lookup = ["env", "RES_OPTIONS=timeout:2 attempts:1", "getent", "ahostsv4", name];
        let found = machine.cli(&[&["exec", &task, "--"][..], &lookup].concat()).unwrap();
        assert_eq!(found.code, if is_found { 0 } else { 2 }, "{service} {name}: {found:?}");
    }

    // With the upstream server gone, another task gets the answer from the cache.
    dnsmasq.kill().unwrap();
    dnsmasq.wait().unwrap();
    let found = ask(NAME);
    assert!(found.stdout.starts_with(ADDRESS), "{found:?}");
    let unknown = ask(&format!("other.{NAME}"));
    assert_ne!(unknown.code, 0, "{unknown:?}");
}

#[test]
fn timed_dns_and_routing_follow_a_task_that_exits() {
    let Some(lab) = three() else { return };
    lab.import_web(0).unwrap();
    let file =
        app_file(&lab, "shop", "services:\n  web:\n    image: web\n    ports: ['8080']\n    deploy: {replicas: 3}\n");
    lab.machine(1).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    for machine in lab.machines() {
        machine.serves(WEB, REPLICAS, TIMEOUT).unwrap();
    }
    // The replacement has a different address. A busy host may delay one attempt, so up to three are made.
    let in_time =
        |exit: &Exit| exit.unnamed <= UNNAMED_WITHIN && exit.avoided <= KNOWN_WITHIN && exit.reached <= KNOWN_WITHIN;
    let mut exits = Vec::new();
    while exits.len() < 3 && !exits.last().is_some_and(in_time) {
        exits.push(lab.exit_and_watch(1, TIMEOUT).unwrap());
    }
    println!("{exits:?}");
    assert!(exits.last().is_some_and(in_time), "{exits:?}");
}

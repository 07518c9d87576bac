//! Task networking: names, services across machines, isolation, published ports and cleanup.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, Machine, until};

use crate::{TIMEOUT, app_file, cluster_of, exactly, live, require_lab};

/// Every machine removes a dead task from its service map within this time.
const GONE_FROM_MAP: Duration = Duration::from_secs(1);
/// The size of a transfer that takes thousands of packets.
const LARGE: usize = 8 << 20;
/// Two services. One client task per machine repeatedly requests the web service by its short name.
const SHOP: &str = "\
services:
  web:
    image: web
    ports: ['18000:8080']
    deploy: {replicas: 3}
  client:
    image: host
    command: [sh, -c, 'while :; do curl -s -m 2 http://web:8080/ || echo failed; sleep 0.1; done']
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
";

fn deploy(lab: &Lab, at: usize, app: &str, text: &str) {
    let file = app_file(lab, app, text);
    lab.machine(at).set_up(&["deploy", "--app", app, "-f", &file.to_string_lossy()]).unwrap();
}

/// Waits until a task has received responses from all tasks of `web`.
fn reaches_all(machine: &Machine, task: &str, web: &str, count: usize) {
    until(&format!("{task} hearing {count} of {web}"), TIMEOUT, || {
        let printed = machine.done(&["logs", task]).map_err(|error| error.to_string())?.stdout;
        let received: BTreeSet<&str> = printed.lines().filter_map(|line| line.split(" at ").next()).collect();
        let all = (1..=count).all(|slot| received.iter().any(|page| page.ends_with(&format!("{web}.{slot}"))));
        if all { Ok(()) } else { Err(format!("{received:?}")) }
    })
    .unwrap();
}

/// A UDP service whose tasks reply with their own address.
const SINK: &str = r#"
services:
  sink:
    image: host
    command:
      - perl
      - -MIO::Socket::INET
      - -e
      - $$s = IO::Socket::INET->new(Proto => "udp", LocalPort => 9000); $$s->send($$ENV{RIALTO_ADDRESS}) while defined $$s->recv($$_, 99)
    ports: ['18001:9000/udp']
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
"#;

/// Sends a datagram from a fixed port and returns the address of the task that replies.
fn ask(client: &UdpSocket) -> Option<String> {
    let mut printed = [0; 64];
    client.send(b"?").ok()?;
    let length = client.recv(&mut printed).ok()?;
    Some(String::from_utf8_lossy(&printed[..length]).into_owned())
}

#[test]
fn timed_a_udp_flow_moves_to_a_live_task() {
    let Some(lab) = cluster_of(2, 3) else { return };
    deploy(&lab, 0, "log", SINK);
    let (rows, _) = lab.machine(0).ps_until("two", TIMEOUT, |rows| exactly(rows, "log", 2)).unwrap();
    let victim = live(&rows, "log")[0].clone();
    let dead = victim.address.clone().unwrap();
    let service: Ipv4Addr = lab.machine(0).dig("sink.log.rialto.internal", "A", &[]).unwrap().1[0].parse().unwrap();
    // The paths: the service address, the published port from outside, and the published port on loopback.
    let ways = [
        (0, SocketAddr::from((service, 9_000))),
        (1, SocketAddr::from((service, 9_000))),
        (2, SocketAddr::from((lab.machine(0).address(), 18_001))),
        (2, SocketAddr::from((lab.machine(1).address(), 18_001))),
        (0, SocketAddr::from((Ipv4Addr::LOCALHOST, 18_001))),
        (0, SocketAddr::from((Ipv6Addr::LOCALHOST, 18_001))),
    ];
    let mut clients = Vec::new();
    for (at, to) in ways {
        // The backend is chosen at random. Retry until a socket reaches the task that will be killed.
        let open = || {
            let own: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            let client = UdpSocket::bind((own, 0)).unwrap();
            client.connect(to).unwrap();
            client.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
            match ask(&client) {
                Some(address) if address == dead => Ok(client),
                other => Err(format!("{other:?}")),
            }
        };
        let machine = lab.machine(at);
        let (client, _) =
            until(&format!("{dead} answering at {to}"), TIMEOUT, || machine.within(open).unwrap()).unwrap();
        for _ in 0..5 {
            assert_eq!(ask(&client).as_ref(), Some(&dead), "an asker stays with a task");
        }
        clients.push((client, to));
    }
    kill_task(victim.claim.as_deref().unwrap());
    let (dead, died) = (&dead, Instant::now());
    std::thread::scope(|scope| {
        for (client, to) in &clients {
            scope.spawn(move || {
                while ask(client).is_none_or(|address| address == *dead) {
                    assert!(died.elapsed() < GONE_FROM_MAP, "{to} is still sent to the dead");
                }
                println!("{to} is answered by another task after {:?}", died.elapsed());
            });
        }
    });
}

/// A machine's nftables ruleset, as text.
fn rules(machine: &Machine) -> String {
    let output = machine.inside("nft").args(["list", "ruleset"]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Kills all processes of a claim's container.
fn kill_task(claim: &str) {
    let mut pids = BTreeSet::new();
    let root = PathBuf::from("/sys/fs/cgroup");
    let below = std::fs::read_dir(&root).unwrap().flatten().map(|entry| entry.path());
    // cgroup v1 has one hierarchy per controller below the root. In v2 the root is the hierarchy.
    for hierarchy in below.chain([root]) {
        for peer in std::fs::read_dir(hierarchy.join("rialto")).into_iter().flatten().flatten() {
            let procs = std::fs::read_to_string(peer.path().join(claim).join("cgroup.procs")).unwrap_or_default();
            pids.extend(procs.lines().filter_map(|pid| pid.parse::<i32>().ok()));
        }
    }
    assert!(!pids.is_empty(), "the container of {claim} is there");
    for pid in pids {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).ok();
    }
}

#[test]
fn services_reach_each_other_by_name_and_other_apps_are_isolated() {
    let Some(lab) = cluster_of(3, 3) else { return };
    lab.import_web(0).unwrap();
    deploy(&lab, 1, "shop", SHOP);
    let (rows, _) = lab.machine(0).ps_until("all", TIMEOUT, |rows| live(rows, "shop").len() == 6).unwrap();
    let clients: Vec<_> = rows.iter().filter(|row| row.service == "client").collect();
    assert_eq!(clients.iter().map(|row| row.machine.clone()).collect::<BTreeSet<_>>().len(), 3, "{rows:?}");
    for client in clients {
        reaches_all(lab.machine(0), &client.task, "shop.web", 3);
        // The MAC address derives from the IP address, so ARP caches stay valid when another task reuses the address.
        let address: Ipv4Addr = client.address.as_ref().unwrap().parse().unwrap();
        let [a, b, c, d] = address.octets();
        let shown = ["exec", &client.task, "--", "cat", "/sys/class/net/eth0/address"];
        let shown = lab.machine(0).done(&shown).unwrap().stdout;
        assert_eq!(shown.trim(), format!("02:52:{a:02x}:{b:02x}:{c:02x}:{d:02x}"));
    }

    // Another app can reach neither the service address nor a task address.
    for name in ["web.shop", "1.web.shop"] {
        let url = format!("http://{name}:8080/");
        let output = lab.machine(2).cli(&["run", "host", "--", "curl", "-s", "-m", "1", &url]).unwrap();
        assert_eq!(output.code, 28, "nothing answers, and nothing refuses: {output:?}");
    }
    // An app on a shared network can.
    let shared = "networks: {town: {external: true}}\nservices:\n";
    let open = "  page:\n    image: web\n    networks: [town]\n    ports: ['8080']\n";
    deploy(&lab, 0, "open", &format!("{shared}{open}"));
    let asks = "[sh, -c, 'while :; do curl -s -m 2 http://page.open:8080/; sleep 0.1; done']";
    deploy(&lab, 2, "guest", &format!("{shared}  ask:\n    image: host\n    networks: [town]\n    command: {asks}\n"));
    reaches_all(lab.machine(1), "guest.ask.1", "open.page", 1);
}

#[test]
fn tasks_communicate_through_a_default_drop_firewall() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).expect("machines");
    let iptables = |machine: &Machine, words: &str| {
        let output = machine.inside("iptables").args(words.split(' ')).output().unwrap();
        assert!(output.status.success(), "{words}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    // The policy that Docker or `ufw` installs.
    let shut = ["-A INPUT -i lo -j ACCEPT", "-A INPUT -i eth0 -j ACCEPT", "-P INPUT DROP", "-P FORWARD DROP"];
    for machine in lab.machines() {
        shut.iter().for_each(|words| drop(iptables(machine, words)));
    }
    lab.found().expect("a cluster");
    lab.import_web(0).unwrap();
    deploy(&lab, 0, "shop", SHOP);
    for client in 1..=3 {
        reaches_all(lab.machine(0), &format!("shop.client.{client}"), "shop.web", 3);
    }
    // A published port reaches tasks on all machines.
    for machine in &lab.machines()[1..] {
        for _ in 0..6 {
            let page = lab.machine(0).fetch(SocketAddr::from((machine.address(), 18_000)), "/");
            assert!(page.is_ok_and(|page| page.starts_with("shop.web.")));
        }
    }
    lab.machine(0).done(&["rm", "shop"]).unwrap();
    lab.machine(0).ps_until("nothing", TIMEOUT, |rows| live(rows, "shop").is_empty()).unwrap();
    for at in 0..3 {
        assert_eq!(lab.machine_mut(at).stop(TIMEOUT).unwrap(), 0);
        let left = iptables(lab.machine(at), "-S");
        let before: BTreeSet<&str> = shut.into_iter().chain(["-P OUTPUT ACCEPT"]).collect();
        assert_eq!(left.lines().collect::<BTreeSet<_>>(), before, "what was there before, and nothing else");
    }
}

#[test]
fn timed_published_ports_work_on_every_machine_and_skip_dead_tasks() {
    let Some(mut lab) = cluster_of(3, 4) else { return };
    lab.import_web(0).unwrap();
    let web = SHOP.split("  client:").next().unwrap();
    deploy(&lab, 0, "shop", web);
    lab.machine(0).ps_until("three", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();

    // The port works from outside and from inside at every machine, and all tasks receive requests.
    let outside = lab.machine(3);
    for machine in &lab.machines()[..3] {
        let address = SocketAddr::from((machine.address(), 18_000));
        for from in [outside, machine, lab.machine(0)] {
            let fetch = || from.fetch(address, "/").map_err(|error| error.to_string());
            let (page, _) = until("a published port", TIMEOUT, fetch).unwrap();
            assert!(page.starts_with("shop.web."), "{page}");
        }
        let own = SocketAddr::from((Ipv4Addr::LOCALHOST, 18_000));
        assert!(machine.fetch(own, "/").unwrap().starts_with("shop.web."));
        let own = SocketAddr::from((Ipv6Addr::LOCALHOST, 18_000));
        assert!(machine.fetch(own, "/").unwrap().starts_with("shop.web."));
    }
    let received: BTreeSet<String> =
        (0..40).map(|_| outside.fetch((lab.machine(1).address(), 18_000).into(), "/").unwrap()).collect();
    assert_eq!(received.len(), 3, "{received:?}");

    // A second app cannot publish the port, and the error names its owner.
    let file = app_file(&lab, "rival", web);
    let refused = lab.machine(2).cli(&["deploy", "--app", "rival", "-f", &file.to_string_lossy()]).unwrap();
    assert_ne!(refused.code, 0);
    assert!(refused.stderr.contains("18000/tcp") && refused.stderr.contains("shop"), "{refused:?}");

    // Outbound traffic of a task uses its machine's address.
    let listener = outside.within(|| TcpListener::bind((outside.address(), 9_000))).unwrap().unwrap();
    let url = format!("http://{}:9000/", outside.address());
    let mut run = lab.machine(0).cli_command(&["run", "host", "--", "curl", "-s", "-m", "5", &url]).spawn().unwrap();
    let (stream, from) = listener.accept().unwrap();
    assert!(lab.machines().iter().any(|machine| machine.address() == from.ip()), "{from}");
    drop((stream, listener));
    run.wait().unwrap();

    // Every machine removes a dead task from its map.
    let rows = lab.machine(0).ps().unwrap();
    let victim = live(&rows, "shop")[0].clone();
    let address = format!(": {}", victim.address.clone().unwrap());
    let is_mapped =
        |machine: &Machine| rules(machine).lines().any(|line| line.contains("numgen") && line.contains(&address));
    assert!(lab.machines()[..3].iter().all(is_mapped), "{}", rules(lab.machine(0)));
    let died = Instant::now();
    kill_task(victim.claim.as_deref().unwrap());
    for machine in &lab.machines()[..3] {
        let probe = || if is_mapped(machine) { Err("there".into()) } else { Ok(()) };
        until("a dead task gone from the map", TIMEOUT, probe).unwrap();
    }
    println!("a dead task was gone from the maps of all after {:?}", died.elapsed());
    assert!(died.elapsed() < GONE_FROM_MAP, "{:?}", died.elapsed());

    // A peer without tasks removes its network configuration when it stops.
    lab.machine(1).done(&["rm", "shop"]).unwrap();
    lab.machine(0).ps_until("nothing", TIMEOUT, |rows| live(rows, "shop").is_empty()).unwrap();
    for at in 0..3 {
        assert_eq!(lab.machine_mut(at).stop(TIMEOUT).unwrap(), 0);
        let machine = lab.machine(at);
        assert_eq!(rules(machine), "", "{}", machine.name());
        let printed = |program: &str, arguments: &[&str]| {
            let output = machine.inside(program).args(arguments).output().unwrap();
            String::from_utf8(output.stdout).unwrap()
        };
        let links = printed("ip", &["-o", "link"]);
        assert_eq!(links.lines().count(), 2, "its loopback and its wire: {links}");
        let settings = ["/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv4/conf/eth0/forwarding"];
        let untouched = lab.machine(3).inside("cat").args(settings).output().unwrap().stdout;
        assert_eq!(printed("cat", &settings).as_bytes(), untouched);
    }
}

#[test]
fn machines_without_a_common_segment_use_tunnels() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).expect("machines");
    lab.set_flags(&["--overlay", "always"]);
    lab.found_with(2).expect("a cluster");
    lab.import_web(0).unwrap();
    let apart = "services:\n  web:\n    image: web\n    ports: ['18000:8080']\n    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}\n";
    let client = SHOP.split_once("  client:").unwrap().1.replace("replicas: 3", "replicas: 2");
    deploy(&lab, 0, "shop", &format!("{apart}  client:{client}"));
    for client in ["shop.client.1", "shop.client.2"] {
        reaches_all(lab.machine(1), client, "shop.web", 2);
    }
    let status = lab.machine(0).status().unwrap();
    let [link] = &status.links[..] else { panic!("{status:?}") };
    assert_eq!((link.path.as_str(), link.machine.as_str(), link.encrypted), ("vxlan", "m2", false));
    let shown = lab.machine(0).done(&["status"]).unwrap().stdout;
    assert!(shown.contains("m2: vxlan, not encrypted"), "{shown}");
    // Large transfers work when fragments are dropped, both between tasks and from outside.
    lab.lose_fragments().unwrap();
    for task in ["shop.web.1", "shop.web.2"] {
        let write = format!("head -c {LARGE} /dev/zero >/tmp/www/large");
        lab.machine(0).done(&["exec", task, "--", "sh", "-c", &write]).unwrap();
    }
    for name in ["1.web", "2.web"] {
        let url = format!("http://{name}:8080/large");
        let fetch = ["exec", "shop.client.1", "--", "curl", "-s", "-m", "10", "-o", "/dev/null", "-w"];
        let fetched = lab.machine(0).cli(&[&fetch[..], &["%{size_download}", &url]].concat()).unwrap();
        assert_eq!(fetched.stdout, LARGE.to_string(), "{name}: {fetched:?}");
    }
    let outside = lab.machine(2);
    for machine in &lab.machines()[..2] {
        // Half of the requests go to the other machine's task.
        for _ in 0..8 {
            let page = outside.fetch((machine.address(), 18_000).into(), "/large").unwrap();
            assert_eq!(page.len(), LARGE, "by {}", machine.name());
        }
    }
}

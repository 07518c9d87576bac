//! Namespaces are separated in DNS and in the task network, and their tasks are kept away from machines.

use std::io::{ErrorKind, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rialto_chaos::netns::{Lab, Machine, until};
use rialto_protocol::api::TaskRow;

use crate::{TIMEOUT, app_file, live, require_lab};

/// An app with one task on each machine. A task responds on port 8080 with its namespace and service.
const SHOP: &str = r#"
networks: {shared: {external: true}}
x-task: &task
  image: host
  networks: [default, shared]
  stop_grace_period: 0s
  cap_add: [NET_ADMIN]
  sysctls: {net.ipv6.conf.all.disable_ipv6: 0, net.ipv6.conf.eth0.accept_dad: 0}
  command:
    - perl
    - -MIO::Socket::IP
    - -e
    - $$s = IO::Socket::IP->new(LocalHost => "::", LocalPort => 8080, Listen => 64, V6Only => 0) or die; $$SIG{PIPE} = "IGNORE"; while ($$c = $$s->accept) { print $$c "NAMESPACE $$ENV{RIALTO_SERVICE}"; close $$c }
services:
  web:
    <<: *task
    deploy: {placement: {constraints: [node.hostname == m1]}}
  db:
    <<: *task
    ports: ['PREFIX0:8080', {target: 8080, published: PREFIX1, mode: host}, '8080']
    deploy: {placement: {constraints: [node.hostname == m2]}}
"#;
/// Connects to all its arguments at once. Prints each with the first bytes received, `open` if the server is silent,
/// `refused` or `unreachable`.
pub const PROBE: &str = r#"for $to (@ARGV) {
    next if fork;
    $to =~ /^\[?(.*?)]?:(\d+)$/;
    $s = IO::Socket::IP->new(PeerHost => "$1", PeerPort => "$2", Timeout => 0.7);
    $result = $s ? "open" : $!{ECONNREFUSED} ? "refused" : "unreachable";
    $result = $text if $s && IO::Select->new($s)->can_read(0.5) && sysread($s, $text, 99);
    print "$to=$result\n";
    exit;
}
1 while wait > 0"#;
const UNREACHABLE: &str = "unreachable";
/// A link-local address that the test gives to its outside machine.
const LINK_LOCAL: &str = "169.254.77.7";
/// An address of the second machine that its peer does not advertise.
const UNADVERTISED: &str = "198.51.100.2";
/// The port of a server on every machine.
const PORT: u16 = 9_000;

/// The app `shop` in one namespace.
struct Shop<'a> {
    lab: &'a Lab,
    namespace: &'a str,
    web: TaskRow,
    db: TaskRow,
}

impl<'a> Shop<'a> {
    /// Starts the app. It publishes the ports `prefix`0 on every machine and `prefix`1 on the second.
    fn deploy(lab: &Lab, namespace: &str, prefix: &str) {
        let file = app_file(lab, namespace, &SHOP.replace("NAMESPACE", namespace).replace("PREFIX", prefix));
        let file = file.to_string_lossy();
        lab.machine(0).done(&["--namespace", namespace, "deploy", "--detach", "--app", "shop", "-f", &file]).unwrap();
    }

    fn running(lab: &'a Lab, namespace: &'a str) -> Self {
        let find = || {
            let rows: Vec<TaskRow> = lab.machine(0).json(&["--namespace", namespace, "ps"]).unwrap();
            let runs = |name| live(&rows, "shop").into_iter().find(|row| row.service == name && row.state == "running");
            runs("web").cloned().zip(runs("db").cloned()).ok_or_else(|| format!("{rows:?}"))
        };
        let ((web, db), _) = until(namespace, TIMEOUT, find).unwrap();
        Self { lab, namespace, web, db }
    }

    /// Runs a command in the task of a service and returns its output.
    fn exec(&self, service: &str, command: &[&str]) -> String {
        let exec = ["--namespace", self.namespace, "exec", &format!("shop.{service}.1"), "--"];
        self.lab.machine(0).done(&[&exec[..], command].concat()).unwrap().stdout
    }

    /// Waits until a service's connections have the expected results. An unreachable target must never respond.
    fn expect(&self, service: &str, cases: &[(String, &str)]) {
        let mut command = vec!["perl", "-MIO::Socket::IP", "-MIO::Select", "-e", PROBE];
        command.extend(cases.iter().map(|(target, _)| target.as_str()));
        let probe = || {
            let printed = self.exec(service, &command);
            let differs = |(target, result): &&(String, &str)| !printed.contains(&format!("{target}={result}\n"));
            let wrong: Vec<_> = cases.iter().filter(differs).collect();
            let what = format!("{} {service} expects {wrong:?} in\n{printed}", self.namespace);
            assert!(wrong.iter().all(|(_, result)| *result != UNREACHABLE), "{what}");
            if wrong.is_empty() { Ok(()) } else { Err(what) }
        };
        until("the expected connections", TIMEOUT, probe).unwrap();
    }

    /// Runs `dig` in `web` with several queries. Returns the response codes and the data of the answers.
    fn dig(&self, queries: &str) -> Vec<String> {
        let command = ["dig", "+noall", "+comments", "+answer", "+time=5"].into_iter().chain(queries.split(' '));
        summary(&self.exec("web", &command.collect::<Vec<_>>()))
    }
}

fn summary(dig: &str) -> Vec<String> {
    let item = |line: &str| match line.split_once("status: ") {
        Some((_, rest)) => rest.split(',').next().map(String::from),
        None => line.split_whitespace().last().filter(|_| !line.starts_with(';')).map(String::from),
    };
    dig.lines().filter_map(item).collect()
}

fn address(task: &TaskRow) -> Ipv4Addr {
    task.address.as_ref().unwrap().parse().unwrap()
}

fn mac(task: &TaskRow) -> String {
    let [a, b, c, d] = address(task).octets();
    format!("02:52:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Port 8080 at the IPv6 address that the kernel derives from the task's MAC address.
fn link_local(task: &TaskRow) -> String {
    let [a, b, c, d] = address(task).octets();
    format!("[fe80::52:{a:x}ff:fe{b:02x}:{c:x}{d:02x}%eth0]:8080")
}

fn shell(machine: &Machine, command: &str) -> String {
    let output = machine.inside("sh").args(["-ec", command]).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn service_address(lab: &Lab, name: &str) -> String {
    let find = || lab.machine(0).dig(&format!("{name}.rialto.internal"), "A", &[]).unwrap().1.pop().ok_or(name.into());
    until("a service address", TIMEOUT, find).unwrap().0
}

/// Responds with `server` on [`PORT`] of a machine until it is dropped.
struct Server<'a>(&'a Machine, Arc<AtomicBool>);

impl<'a> Server<'a> {
    fn on(machine: &'a Machine) -> Self {
        let listener = machine.within(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))).unwrap().unwrap();
        let dropped = Arc::new(AtomicBool::new(false));
        let server = Self(machine, dropped.clone());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten().take_while(|_| !dropped.load(Ordering::SeqCst)) {
                stream.write_all(b"server").ok();
            }
        });
        server
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        self.1.store(true, Ordering::SeqCst);
        self.0.within(|| TcpStream::connect((Ipv4Addr::LOCALHOST, PORT))).ok();
    }
}

/// Returns a UDP socket of the outside machine.
fn receiver(lab: &Lab, port: u16) -> UdpSocket {
    let socket = lab.machine(2).within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))).unwrap().unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut bytes = [0; 64];
    let length = socket.recv(&mut bytes).unwrap();
    bytes[..length].to_vec()
}

#[test]
fn namespaces_are_separated_in_dns_and_in_the_network() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).expect("machines");
    let outside = lab.machine(2).address();
    for (machine, filtered) in lab.machines().iter().zip([0, 1]) {
        // Bridged frames take different paths with and without `br_netfilter`.
        shell(machine, &format!("echo {filtered} >/proc/sys/net/bridge/bridge-nf-call-iptables || true"));
        shell(machine, &format!("ip route add {LINK_LOCAL} via {outside}"));
    }
    shell(lab.machine(2), &format!("ip address add {LINK_LOCAL}/32 dev eth0"));
    shell(lab.machine(1), &format!("ip address add {UNADVERTISED}/32 dev eth0"));
    shell(lab.machine(0), &format!("ip route add {UNADVERTISED} via {}", lab.machine(1).address()));
    lab.set_flags(&["--overlay", "always", "--allow", "cap=NET_ADMIN", "--dns", "0.0.0.0:7453"]);
    lab.set_flags(&["--api", "0.0.0.0:7480", "--etcd", "0.0.0.0:2379"]);
    lab.found_with(2).expect("a cluster");

    // The default namespace has tasks before the others exist.
    Shop::deploy(&lab, "default", "1800");
    let default = Shop::running(&lab, "default");
    for (namespace, prefix) in [("red", "1801"), ("blue", "1802")] {
        lab.machine(0).done(&["namespace", "create", namespace, "--allow", "image=host,cap=NET_ADMIN"]).unwrap();
        Shop::deploy(&lab, namespace, prefix);
    }
    let (red, blue) = (Shop::running(&lab, "red"), Shop::running(&lab, "blue"));
    let servers: Vec<Server<'_>> = lab.machines().iter().map(Server::on).collect();
    std::thread::scope(|scope| {
        scope.spawn(|| tasks_reach_only_their_namespace(&red, [&blue, &default], "web"));
        scope.spawn(|| tasks_reach_only_their_namespace(&blue, [&red, &default], "db"));
        scope.spawn(|| tasks_reach_only_their_namespace(&default, [&red, &blue], "web"));
    });
    names_resolve_per_namespace(&red, &blue, &default);
    machines_are_closed_unless_the_policy_opens_them(&red, &blue, &default);
    a_task_cannot_use_another_address(&red, &blue);
    drop(servers);

    // The rules return after a firewall reload.
    shell(lab.machine(0), "nft flush ruleset");
    let restored = || shell(lab.machine(0), "nft list tables").contains("bridge").then_some(()).ok_or("missing".into());
    until("the rules", TIMEOUT, restored).unwrap();
    red.expect("web", &[("db:8080".into(), "red db"), (format!("{}:8080", address(&blue.web)), UNREACHABLE)]);

    let released = address(&red.web);
    a_reused_address_inherits_no_connection(&mut lab, released);
}

/// Gives the address of `web` in `red` to a task of `blue`. A restarted peer assigns the lowest free address.
fn a_reused_address_inherits_no_connection(lab: &mut Lab, released: Ipv4Addr) {
    let (socket, outside) = (receiver(lab, PORT), lab.machine(2).address());
    let open = "$s = IO::Socket::IP->new(Proto => q(udp), LocalPort => 7000";
    let send = format!("{open}, PeerAddr => q({outside}:{PORT})); $s->send(1)");
    Shop::running(lab, "red").exec("web", &["perl", "-MIO::Socket::IP", "-e", &send]);
    socket.connect(socket.recv_from(&mut [0; 8]).unwrap().1).unwrap();
    lab.machine(0).done(&["--namespace", "red", "rm", "shop"]).unwrap();
    let tasks = |lab: &Lab, namespace| lab.machine(0).json::<Vec<TaskRow>>(&["--namespace", namespace, "ps"]).unwrap();
    let has_ended = || live(&tasks(lab, "red"), "shop").is_empty().then_some(()).ok_or("running".into());
    until("the end of the app", TIMEOUT, has_ended).unwrap();
    lab.machine_mut(0).kill_peer();
    lab.machine_mut(0).start(&[]).unwrap();

    let echo =
        format!("{open}); $| = 1; print qq(ready\\n); $s->send($_) while defined $s->recv($_, 9)").replace('$', "$$");
    let service = format!("image: host, command: [perl, -MIO::Socket::IP, -e, '{echo}']");
    let text =
        format!("services: {{echo: {{{service}, deploy: {{placement: {{constraints: [node.hostname == m1]}}}}}}}}");
    let file = app_file(lab, "echo", &text);
    let blue =
        |arguments: &[&str]| lab.machine(0).done(&[&["--namespace", "blue"], arguments].concat()).unwrap().stdout;
    blue(&["deploy", "--app", "echo", "-f", &file.to_string_lossy()]);
    until("the server", TIMEOUT, || blue(&["logs", "echo"]).contains("ready").then_some(()).ok_or("silent".into()))
        .unwrap();
    assert_eq!(address(live(&tasks(lab, "blue"), "echo")[0]), released);
    socket.send(b"?").unwrap();
    assert_eq!(socket.recv(&mut [0; 8]).map_err(|error| error.kind()), Err(ErrorKind::ConnectionRefused));
    // The restarted peer knows the namespace of the tasks that it has adopted.
    Shop::running(lab, "blue").expect("web", &[("db:8080".into(), "blue db")]);
}

fn tasks_reach_only_their_namespace(own: &Shop<'_>, others: [&Shop<'_>; 2], service: &str) {
    let lab = own.lab;
    let [web, db] = ["web", "db"].map(|service| format!("{} {service}", own.namespace));
    let mut cases = vec![(format!("{}:{PORT}", lab.machine(2).address()), "server")];
    for name in ["", ".shop", ".shop.rialto.internal"] {
        cases.extend([(format!("web{name}:8080"), web.as_str()), (format!("db{name}:8080"), db.as_str())]);
    }
    cases.extend([("tasks.web:8080".into(), web.as_str()), ("1.db:8080".into(), db.as_str())]);
    cases.push(if service == "web" {
        (link_local(&own.web), web.as_str())
    } else {
        (link_local(&own.db), db.as_str())
    });
    // An unused service address refuses connections, and so must those of other namespaces.
    cases.push(("10.216.0.1:8080".into(), "refused"));
    for other in others {
        for task in [&other.web, &other.db] {
            let name = format!("{}.shop.{}.ns", task.service, other.namespace);
            cases.push((format!("{}:8080", service_address(lab, &name)), "refused"));
            cases.push((format!("{}:8080", address(task)), UNREACHABLE));
            cases.push((link_local(task), UNREACHABLE));
        }
    }
    own.expect(service, &cases);
}

fn names_resolve_per_namespace(red: &Shop<'_>, blue: &Shop<'_>, default: &Shop<'_>) {
    let (lab, own, foreign) = (red.lab, address(&red.web), address(&blue.web));
    let [web, red_web] = ["1.web.shop.rialto.internal.", "1.web.shop.red.ns.rialto.internal."];
    let queries = format!("-x {own} {red_web} tasks.db.shop.rialto.internal SRV");
    assert_eq!(
        red.dig(&queries),
        ["NOERROR", web, "NOERROR", &own.to_string(), "NOERROR", "1.db.shop.rialto.internal."]
    );
    let blue_service = service_address(lab, "web.shop.blue.ns");
    for transport in ["+notcp", "+tcp"] {
        let hidden = "web.shop.blue.ns.rialto.internal tasks.db.shop.blue.ns.rialto.internal SRV";
        let queries = format!("{transport} {hidden} web.shop.none.ns.rialto.internal -x {foreign} -x {blue_service}");
        for shop in [red, default] {
            assert_eq!(shop.dig(&format!("{queries} -x 10.216.0.1")), ["NXDOMAIN"; 6], "{}", shop.namespace);
        }
    }
    assert_eq!(red.dig("web.shop.default.ns.rialto.internal"), ["NXDOMAIN"]);
    for machine in &lab.machines()[..2] {
        let at = format!("@{} -p 7453", machine.address());
        assert_eq!(default.dig(&format!("{at} {red_web} -x {own}")), ["NXDOMAIN", "REFUSED"]);
    }

    let dig = |from: usize, queries: String| {
        let at = format!("@{} -p 7453", lab.machine(0).address());
        summary(&shell(lab.machine(from), &format!("dig +noall +comments +answer +time=5 {at} {queries}")))
    };
    let srv = "tasks.db.shop.red.ns.rialto.internal SRV";
    assert_eq!(dig(0, format!("-x {own} {srv}")), ["NOERROR", red_web, "NOERROR", "1.db.shop.red.ns.rialto.internal."]);
    assert_eq!(dig(2, format!("{red_web} {web}")), ["NXDOMAIN", "NOERROR", &address(&default.web).to_string()]);
}

fn machines_are_closed_unless_the_policy_opens_them(red: &Shop<'_>, blue: &Shop<'_>, default: &Shop<'_>) {
    let lab = red.lab;
    let [m1, m2, outside] = [0, 1, 2].map(|at| lab.machine(at).address().to_string());
    let gateway = rialto_protocol::model::Subnet::of(address(&red.web)).gateway().to_string();
    let is_picked = |port: &u16| (20_000..30_000).contains(port);
    let picked = blue.db.ports.iter().map(|port| port.host).find(is_picked).unwrap();
    let mut always = vec![(format!("{gateway}:2379"), "open")];
    always.extend([(format!("{m2}:18021"), "blue db"), (format!("{m2}:{picked}"), "blue db")]);
    let mut by_policy = vec![(format!("{LINK_LOCAL}:{PORT}"), "server"), (format!("{gateway}:{PORT}"), "server")];
    by_policy.extend([&m1, &m2].map(|machine| (format!("{machine}:7400"), "open")));
    for machine in [m1.as_str(), &m2, UNADVERTISED] {
        always.extend([(format!("{machine}:7480"), "open"), (format!("{machine}:18020"), "blue db")]);
        always.extend([7453, 2379].map(|port| (format!("{machine}:{port}"), UNREACHABLE)));
        by_policy.push((format!("{machine}:{PORT}"), "server"));
    }
    let closed: Vec<_> = by_policy.iter().map(|(target, _)| (target.clone(), UNREACHABLE)).collect();
    red.expect("web", &[always.clone(), closed.clone()].concat());
    default.expect("web", &by_policy);

    lab.machine(0).done(&["namespace", "set", "red", "--allow", "network=machines"]).unwrap();
    red.expect("web", &[always, by_policy].concat());
    // Even then, a task cannot send packets of the cluster's tunnel. The second header has another network number.
    let socket = receiver(lab, 4_789);
    let send = format!("$s = IO::Socket::IP->new(Proto => 'udp', PeerAddr => '{outside}:4789');");
    let send = format!("{send} $s->send(pack 'NN', 8 << 24, $_ << 8) for 0x5249, 7");
    for shop in [red, default] {
        shop.exec("web", &["perl", "-MIO::Socket::IP", "-e", &send]);
        assert_eq!(receive(&socket), [8, 0, 0, 0, 0, 0, 7, 0]);
    }

    lab.machine(0).done(&["namespace", "set", "red", "--disallow", "network=machines"]).unwrap();
    let trusted = "nft list set $(nft list tables | grep -o 'ip rialto_.*') trusted";
    let is_empty = || if shell(lab.machine(0), trusted).contains("elements") { Err("listed".into()) } else { Ok(()) };
    until("the change of policy", TIMEOUT, is_empty).unwrap();
    red.expect("web", &closed);
}

fn a_task_cannot_use_another_address(red: &Shop<'_>, blue: &Shop<'_>) {
    let (lab, socket) = (red.lab, receiver(red.lab, PORT));
    for (at, own, other) in [(0, &red.web, &blue.web), (1, &red.db, &blue.db)] {
        let (mine, theirs, outside) = (address(own), address(other), lab.machine(2).address());
        // The task addresses frames directly to its neighbour.
        let direct =
            format!("ip route add {theirs} dev eth0; ip neighbour add {theirs} lladdr {} dev eth0", mac(other));
        red.exec(&own.service, &["sh", "-ec", &direct]);
        red.expect(&own.service, &[(format!("{theirs}:8080"), UNREACHABLE)]);

        // It then sends from the neighbour's address: an IP packet, and an ARP request for the gateway.
        let send = |from: Ipv4Addr| {
            let socket = format!("Proto => q(udp), LocalHost => q({from}), PeerAddr => q({outside}:{PORT})");
            format!("perl -MIO::Socket::IP -e 'IO::Socket::IP->new({socket})->send(q({from}))'")
        };
        let (forged, flush) = (send(theirs), "ip neighbour flush dev eth0");
        let script = format!("ip address add {theirs}/32 dev eth0; {0}; {forged}; {flush}; {forged}", send(mine));
        red.exec(&own.service, &["sh", "-ec", &script]);
        assert!(!shell(lab.machine(at), &format!("ip neighbour show {theirs}")).contains(&mac(own)));
        let script = format!("ip address del {theirs}/32 dev eth0; {flush}; {}", send(mine));
        red.exec(&own.service, &["sh", "-ec", &script]);
        assert_eq!(
            [receive(&socket), receive(&socket)],
            [mine.to_string().into_bytes(), mine.to_string().into_bytes()]
        );
    }
}

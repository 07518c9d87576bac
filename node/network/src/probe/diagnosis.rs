//! Turns the results of a run into checks. The failures that have one cause become one check, with its cure.

use std::collections::{BTreeMap, BTreeSet};

use rialto_data::api::{FirewallCure, ProbeCheck};

use super::cure::{Firewall, LEGACY, Need};
use super::plan::{Attempt, Kind};
use super::trace::Dropped;
use super::{Member, Outcome, Trace};
use crate::path::VXLAN_PORT;
use crate::tap_of;

/// The most failed attempts that one check lists.
const SYMPTOMS_MAX: usize = 3;

/// The results of a run.
pub struct Run<'a> {
    members: &'a [Member],
    attempts: &'a [Attempt],
    outcomes: BTreeMap<u16, Outcome>,
    /// The trace of each member that has finished, by its position.
    traces: BTreeMap<usize, Trace>,
    /// Whether the cluster has other machines, and all are down.
    is_cut_off: bool,
}

/// The cause of a failure.
#[derive(PartialEq)]
struct Cause {
    is_failure: bool,
    /// What is wrong, and what to do about it.
    fault: String,
    advice: String,
    cure: Option<FirewallCure>,
}

impl Cause {
    fn failure(fault: String, advice: impl Into<String>) -> Self {
        Self { is_failure: true, fault, advice: advice.into(), cure: None }
    }

    fn warning(fault: String, advice: impl Into<String>) -> Self {
        Self { is_failure: false, ..Self::failure(fault, advice) }
    }
}

impl Kind {
    /// The name of its check, and what the check reports if all such attempts pass.
    fn check(self) -> (&'static str, &'static str) {
        match self {
            Kind::NameOverUdp | Kind::NameOverTcp => ("service-name", "probes resolve a service name"),
            Kind::TaskAddress => ("task-address", "probes are reached at their task addresses"),
            Kind::ServiceAddress => ("service-address", "probes are reached at their service addresses"),
            Kind::ProbePort | Kind::AppPort => ("published-port", "published ports accept connections"),
            Kind::PeerPort => ("peer-port", "peers accept connections"),
            Kind::Transit => ("forwarding", "no machine routes between its networks"),
        }
    }
}

/// Returns a check for each kind of attempt that has passed, and one for each cause of failures.
pub fn diagnose(run: &Run<'_>) -> Vec<ProbeCheck> {
    let mut attempts: Vec<&Attempt> = run.attempts.iter().filter(|attempt| run.outcome(attempt).is_some()).collect();
    attempts.sort_by_key(|attempt| attempt.kind);
    let (mut causes, mut failing) = (Vec::<(Cause, Vec<&Attempt>)>::new(), BTreeSet::new());
    for &attempt in &attempts {
        let Some(cause) = run.cause(attempt) else { continue };
        failing.insert(attempt.kind.check());
        match causes.iter_mut().find(|(known, _)| *known == cause) {
            Some((_, symptoms)) => symptoms.push(attempt),
            None => causes.push((cause, vec![attempt])),
        }
    }
    let mut kinds: Vec<_> = attempts.iter().map(|attempt| attempt.kind.check()).collect();
    kinds.dedup();
    let passed = kinds.into_iter().filter(|kind| !failing.contains(kind));
    let mut checks: Vec<ProbeCheck> = passed.map(|(name, text)| ProbeCheck::ok(name, text)).collect();
    for (Cause { is_failure, fault, advice, cure }, symptoms) in causes {
        let mut shown: Vec<String> = symptoms.iter().take(SYMPTOMS_MAX).map(|attempt| run.symptom(attempt)).collect();
        shown.extend((symptoms.len() > SYMPTOMS_MAX).then(|| format!("{} more", symptoms.len() - SYMPTOMS_MAX)));
        let (name, text) = (symptoms[0].kind.check().0, format!("{fault}; {advice} ({})", shown.join("; ")));
        let mut check = if is_failure { ProbeCheck::failed(name, text) } else { ProbeCheck::warning(name, text) };
        check.cure = cure;
        checks.push(check);
    }
    for Cause { fault, advice, cure, .. } in run.udp_blocks() {
        let mut check = ProbeCheck::warning("tunnel-port", format!("{fault}, so the tunnel uses TCP; {advice}"));
        check.cure = cure;
        checks.push(check);
    }
    for member in run.members.iter().filter(|member| !member.host.tunnel_cure.is_empty()) {
        // A traced drop may have led to the same commands.
        let tap = tap_of(&member.host.bridge);
        let mut words = checks.iter().filter_map(|check| check.cure.as_ref()).flat_map(|cure| &cure.commands).flatten();
        if !words.any(|word| word.ends_with(&tap)) {
            checks.push(closed_device(member));
        }
    }
    checks
}

/// The check for a machine whose firewall does not admit the tunnel's device.
fn closed_device(Member { name, host, .. }: &Member) -> ProbeCheck {
    let text = format!(
        "a firewall on {name} blocks the probes that arrive through the tunnel; accept them with `rialto doctor --fix` on \
         {name}"
    );
    let commands = host.tunnel_cure.iter().map(|line| line.split_whitespace().map(String::from).collect()).collect();
    let note = "Add rules of iptables or nftables to your saved rules too, or a reboot removes them.";
    let mut check = ProbeCheck::warning("tunnel-device", text);
    check.cure = Some(FirewallCure::new(name.clone(), host.bridge.clone(), commands, Some(note.into())));
    check
}

impl<'a> Run<'a> {
    pub fn new(members: &'a [Member], attempts: &'a [Attempt], is_cut_off: bool) -> Self {
        Self { members, attempts, outcomes: BTreeMap::new(), traces: BTreeMap::new(), is_cut_off }
    }

    /// Adds the results of the member at this position.
    pub fn add(&mut self, member: usize, outcomes: BTreeMap<u16, Outcome>, trace: Trace) {
        self.outcomes.extend(outcomes);
        self.traces.insert(member, trace);
    }

    /// An attempt has no outcome unless the probes of all its machines ran to the end.
    fn outcome(&self, attempt: &Attempt) -> Option<&Outcome> {
        let is_complete = attempt.route.iter().all(|member| self.traces.contains_key(member));
        self.outcomes.get(&attempt.source_port).filter(|_| is_complete)
    }

    fn failures(&self) -> impl Iterator<Item = &Attempt> {
        self.attempts.iter().filter(|attempt| self.outcome(attempt).is_some_and(|outcome| *outcome != Outcome::Passed))
    }

    fn symptom(&self, attempt: &Attempt) -> String {
        let names: Vec<&str> = attempt.route.iter().map(|member| self.members[*member].name.as_str()).collect();
        let what = match attempt.kind {
            Kind::NameOverUdp => "DNS over UDP".into(),
            Kind::NameOverTcp => "DNS over TCP".into(),
            Kind::TaskAddress => "task address".into(),
            Kind::ServiceAddress => "service address".into(),
            Kind::ProbePort | Kind::AppPort | Kind::PeerPort => format!("port {}", attempt.target.port()),
            Kind::Transit => "between two test links".into(),
        };
        let outcome = match self.outcome(attempt) {
            Some(Outcome::Failed(why)) => why.as_str(),
            Some(Outcome::Refused) => "refused",
            _ => "connected",
        };
        format!("{what}, {}: {outcome}", names.join(" to "))
    }

    /// Lists the dropped packets of an attempt, or of the tunnel, each with the member that dropped it.
    fn drops(&self, attempt: Option<u16>) -> impl Iterator<Item = (usize, &Dropped)> {
        let all =
            self.traces.iter().flat_map(|(member, trace)| trace.drops.iter().map(move |dropped| (*member, dropped)));
        all.filter(move |(_, dropped)| dropped.attempt == attempt)
    }

    /// Returns a packet of VXLAN or of the tunnel, whichever the pair uses, that one of the two members has dropped.
    fn outer_drop(&self, from: usize, to: usize) -> Option<(usize, &Dropped)> {
        let is_encrypted = self.is_encrypted(from, to);
        self.drops(None)
            .find(|(at, dropped)| from != to && [from, to].contains(at) && (dropped.port != VXLAN_PORT) == is_encrypted)
    }

    fn is_encrypted(&self, from: usize, to: usize) -> bool {
        self.members[from].path_to(&self.members[to]).is_some_and(|path| path.is_encrypted)
    }

    /// Names the firewalls that make a working tunnel use TCP.
    fn udp_blocks(&self) -> Vec<Cause> {
        let (mut causes, all) = (Vec::new(), 0..self.members.len());
        for (from, to) in all.clone().flat_map(|from| all.clone().map(move |to| (from, to))) {
            let is_tcp = self.members[from].path_to(&self.members[to]).is_some_and(|path| path.is_tcp);
            let dropped = self.outer_drop(from, to).filter(|_| is_tcp);
            let cause = dropped.map(|(at, dropped)| tunnel_dropped_by(&self.members[at], dropped));
            causes.extend(cause.filter(|cause| !causes.contains(cause)));
        }
        causes
    }

    fn has_seen(&self, member: usize, attempt: &Attempt) -> bool {
        self.traces.get(&member).is_some_and(|trace| trace.seen.contains(&attempt.source_port))
    }

    /// Returns `None` if the attempt shows no fault.
    fn cause(&self, attempt: &Attempt) -> Option<Cause> {
        let outcome = self.outcome(attempt)?;
        match (attempt.kind, outcome) {
            (Kind::Transit, Outcome::Passed) => return Some(router(&self.members[attempt.route[0]])),
            (Kind::Transit, _) | (_, Outcome::Passed) => return None,
            _ => {}
        }
        if let Some((member, dropped)) = self.drops(Some(attempt.source_port)).next() {
            return Some(self.dropped_by(member, dropped, attempt));
        }
        // The machine has passed the connection on, and the app does not listen.
        if attempt.kind == Kind::AppPort && *outcome == Outcome::Refused {
            return None;
        }
        // A failure between the task addresses of the same machines explains this one too.
        let is_below = |other: &&Attempt| {
            other.kind == Kind::TaskAddress && other.route.iter().all(|member| attempt.route.contains(member))
        };
        let below = self.failures().filter(is_below).min_by_key(|other| other.route != attempt.route);
        let is_explained = match attempt.kind {
            Kind::ServiceAddress | Kind::ProbePort | Kind::AppPort => true,
            // The machine's address is wrong if nothing at all arrives there.
            Kind::PeerPort => below.is_some_and(|below| self.has_vanished(below) && self.has_vanished(attempt)),
            _ => false,
        };
        match below.filter(|_| is_explained) {
            Some(below) => self.cause(below),
            None => Some(self.untraced(attempt)),
        }
    }

    /// Whether an attempt's packets have left one machine and never reached the next.
    fn has_vanished(&self, attempt: &Attempt) -> bool {
        let of_vxlan = self.drops(None).filter(|(_, dropped)| dropped.port == VXLAN_PORT);
        let is_dropped = self.drops(Some(attempt.source_port)).chain(of_vxlan).next().is_some();
        !is_dropped && attempt.route.get(1).is_some_and(|to| !self.has_seen(*to, attempt))
    }

    /// The cause of a failure whose packet a chain has dropped.
    fn dropped_by(&self, at: usize, dropped: &Dropped, attempt: &Attempt) -> Cause {
        let (member, firewall) = (&self.members[at], Firewall::of(dropped));
        let subject = format!("{} on {}", firewall.describe(dropped), member.name);
        let in_chain = |other: &Attempt| {
            let mut drops = self.drops(Some(other.source_port));
            drops.any(|(by, one)| (by, &one.table, &one.chain) == (at, &dropped.table, &dropped.chain))
        };
        let drops_too = |kind: Kind| self.failures().any(|other| other.kind == kind && in_chain(other));
        let drops_tasks = || drops_too(Kind::TaskAddress) || dropped.is_forwarded() && drops_too(Kind::ProbePort);
        match attempt.kind {
            _ if firewall == Firewall::Peer => Cause::failure(
                format!("{subject} drops the traffic of tasks"),
                "try again, and if it persists, see `rialto status` and the peer's log there",
            ),
            Kind::NameOverUdp | Kind::NameOverTcp if firewall != Firewall::Firewalld => {
                curable(format!("{subject} blocks the DNS queries of tasks"), Need::Names, dropped, member)
            }
            Kind::PeerPort if attempt.route.get(1).is_some_and(|to| self.is_encrypted(attempt.route[0], *to)) => {
                let fault = format!("{subject} blocks the connections of other machines through the tunnel");
                curable(fault, Need::Tunnel, dropped, member)
            }
            // The rule may be deliberate.
            Kind::PeerPort if member.host.proxy_ports.contains(&dropped.port) => {
                let fault = format!("{subject} closes the proxy's TCP port {}", dropped.port);
                Cause { is_failure: false, ..curable(fault, Need::Port, dropped, member) }
            }
            Kind::PeerPort => {
                let fault = format!("{subject} closes the peer's TCP port {}", dropped.port);
                // A machine on its own needs no open port, and its firewall may admit only certain hosts.
                let is_failure = attempt.route.len() > 1 || self.is_cut_off;
                Cause { is_failure, ..curable(fault, Need::Port, dropped, member) }
            }
            // The rule may be deliberate, so no command overrides it.
            Kind::AppPort if !drops_tasks() => {
                let port = attempt.target.port();
                let open = match firewall {
                    Firewall::Ufw => format!(
                        "find the rule with `ufw status numbered` and `ufw delete` it, or run `ufw allow {port}/tcp`"
                    ),
                    _ => "delete the rule, or accept the port before it".into(),
                };
                let advice = format!("if that is not intended, {open}");
                let cause = Cause::failure(format!("{subject} closes the published port {port}"), advice);
                // A chain that also drops the probe's random port does not single out this one.
                Cause { is_failure: drops_too(Kind::ProbePort), ..cause }
            }
            Kind::ProbePort if !drops_tasks() => {
                // The firewall may list the ports of the apps.
                let admits_apps = self.attempts.iter().any(|other| {
                    let is_here = other.kind == Kind::AppPort && other.route.last() == Some(&at);
                    is_here && self.outcome(other) == Some(&Outcome::Passed)
                });
                let cause = Cause::failure(
                    format!("{subject} closes ports before the peer can forward them"),
                    "accept the published ports of your apps there, and 30000-32767 for this test",
                );
                Cause { is_failure: !admits_apps, ..cause }
            }
            _ => curable(format!("{subject} blocks the traffic of tasks"), Need::Tasks, dropped, member),
        }
    }

    /// The cause of a failure whose packets no traced chain has dropped.
    fn untraced(&self, attempt: &Attempt) -> Cause {
        let (from, to) = (attempt.route[0], attempt.route[attempt.route.len().min(2) - 1]);
        let (source, target) = (&self.members[from], &self.members[to]);
        let (name, has_arrived) = (&target.name, self.has_seen(to, attempt));
        let is_name = matches!(attempt.kind, Kind::NameOverUdp | Kind::NameOverTcp);
        if let Some(trouble) = target.host.dns_trouble.as_ref().filter(|_| is_name) {
            return Cause::failure(format!("the DNS server for tasks on {name} is not running"), trouble);
        }
        let uses_route = matches!(attempt.kind, Kind::TaskAddress | Kind::ServiceAddress);
        if uses_route && let Some((at, dropped)) = self.outer_drop(from, to) {
            return tunnel_dropped_by(&self.members[at], dropped);
        }
        let last = if has_arrived { to } else { from };
        if self.members[last].host.has_legacy_rules && (has_arrived || uses_route) {
            return self.dropped_by(last, &legacy_drop(attempt), attempt);
        }
        match (attempt.kind, source.path_to(target)) {
            _ if is_name => Cause::failure(
                format!("tasks on {name} get no right answer from the peer's DNS server"),
                "remove the rule that redirects or filters port 53 there, or exempt the interfaces rialto-* from it",
            ),
            (_, Some(path)) if path.is_encrypted && !has_arrived => Cause::failure(
                format!("the tunnel to {name} is silent"),
                format!(
                    "allow UDP and TCP {} to a machine that every site reaches, and see `rialto status` on both machines",
                    target.port().unwrap_or_default()
                ),
            ),
            (Kind::PeerPort | Kind::ProbePort | Kind::AppPort, Some(path)) if !has_arrived => {
                let ports = match attempt.kind {
                    Kind::ProbePort => "the published ports of your apps, and 30000-32767 for this test,".into(),
                    _ => format!("TCP port {}", attempt.target.port()),
                };
                let advice = format!("allow {ports} in the network's firewall or security group");
                Cause::warning(
                    format!("connections from other machines do not arrive at {name} ({})", path.via),
                    advice,
                )
            }
            (Kind::AppPort, _) => Cause::warning(
                format!("the task behind a published port of {name} does not answer"),
                "check the task with `rialto ps`, and run `rialto doctor` on its machine",
            ),
            (_, Some(path)) if uses_route && path.is_tunnel && !path.is_encrypted => Cause::failure(
                format!("VXLAN to {name} at {} is silent", path.via),
                format!(
                    "allow UDP {VXLAN_PORT} between the machines; if they cannot reach that address, as with a VPN, \
                     restart each peer with --advertise and an address that the others reach"
                ),
            ),
            (_, Some(path)) if uses_route && !path.is_encrypted => Cause::failure(
                format!("the network drops the packets of tasks on the direct route to {name} ({})", path.via),
                format!(
                    "allow the task range between the machines, or allow UDP {VXLAN_PORT} and start the peers with \
                     --overlay always"
                ),
            ),
            (_, None) if from != to => Cause::failure(
                format!("{} has no route to the tasks of {name}", source.name),
                "try again, and if it persists, see the peer's log there",
            ),
            _ => Cause::failure(
                format!("something on {name} other than a traced firewall rule stops connections"),
                "see `rialto status` there, and look for address translation, policy routing, tc or eBPF filters",
            ),
        }
    }
}

/// The cause of a drop that commands may cure.
fn curable(fault: String, need: Need, dropped: &Dropped, member: &Member) -> Cause {
    let (firewall, name) = (Firewall::of(dropped), &member.name);
    let commands = firewall.commands(need, dropped, &member.host);
    if commands.is_empty() {
        return Cause::failure(fault, format!("delete or narrow the rule in the chain {}", dropped.chain));
    }
    let action = match (firewall, need) {
        (Firewall::Firewalld, Need::Tasks | Need::Names) => {
            "put the bridge in a zone of its own and add a policy into that zone"
        }
        (_, Need::Port) => "open the port",
        _ => "accept that traffic",
    };
    let cure = FirewallCure::new(name.clone(), member.host.bridge.clone(), commands, firewall.note().map(String::from));
    Cause { cure: Some(cure), ..Cause::failure(fault, format!("{action} with `rialto doctor --fix` on {name}")) }
}

fn tunnel_dropped_by(member: &Member, dropped: &Dropped) -> Cause {
    let (firewall, name) = (Firewall::of(dropped), &member.name);
    if firewall == Firewall::Peer && dropped.port == VXLAN_PORT {
        return Cause::failure(
            format!("VXLAN on {name} drops packets from an address that no peer advertises"),
            "restart the other peers with --advertise and the address that they send from",
        );
    }
    let fault = format!("{} on {name} closes the tunnel's UDP port {}", firewall.describe(dropped), dropped.port);
    curable(fault, Need::Port, dropped, member)
}

/// The drop that `iptables-legacy` would have made.
fn legacy_drop(attempt: &Attempt) -> Dropped {
    let is_forwarded = !matches!(attempt.kind, Kind::NameOverUdp | Kind::NameOverTcp | Kind::PeerPort);
    let chain = if is_forwarded { "FORWARD" } else { "INPUT" };
    Dropped {
        port: attempt.target.port(),
        is_incoming: true,
        is_outgoing: is_forwarded,
        family: LEGACY.into(),
        table: "filter".into(),
        base_chain: chain.into(),
        chain: chain.into(),
        ..Dropped::default()
    }
}

fn router(member: &Member) -> Cause {
    let name = &member.name;
    let advice = "if it is a router or runs Docker, libvirt or a VPN, set net.ipv4.ip_forward=1 in /etc/sysctl.d; \
                  otherwise run `sysctl net.ipv4.ip_forward=0` there, because tasks do not need it";
    match member.host.has_inherited_routing {
        true => {
            Cause::failure(format!("{name} routes for its neighbours, as an earlier rialtod has made it do"), advice)
        }
        false => Cause::warning(format!("{name} routes for its neighbours"), advice),
    }
}

#[cfg(test)]
mod tests {
    use super::super::plan::attempts;
    use super::super::plan::tests::cluster;
    use super::*;

    /// Diagnoses a run in which the attempts that `fails` selects get no answer. The last machine drops them in the
    /// chain `dropper`, or else never sees them. Returns the checks that are not `ok`.
    fn faults(count: u8, edit: fn(&mut Member), fails: fn(&Attempt) -> bool, dropper: Option<&str>) -> Vec<ProbeCheck> {
        let (plan, mut members) = cluster(count);
        members.iter_mut().for_each(edit);
        let (attempts, last) = (attempts(&plan, &members), members.len() - 1);
        let mut run = Run::new(&members, &attempts, false);
        let (mut outcomes, mut trace) = (BTreeMap::new(), Trace::default());
        for attempt in &attempts {
            let has_failed = attempt.route.contains(&last) && fails(attempt);
            let outcome = if has_failed { Outcome::Failed("no answer".into()) } else { Outcome::Passed };
            outcomes.insert(attempt.source_port, outcome);
            trace.drops.extend(dropper.filter(|_| has_failed).map(|table| Dropped {
                attempt: Some(attempt.source_port),
                family: "inet".into(),
                table: table.into(),
                // The table `early` filters before the routing decision.
                is_outgoing: table != "early" && legacy_drop(attempt).is_outgoing,
                ..legacy_drop(attempt)
            }));
        }
        (0..last).for_each(|member| run.add(member, BTreeMap::new(), Trace::default()));
        run.add(last, outcomes, trace);
        diagnose(&run).into_iter().filter(|check| check.result != "ok").collect()
    }

    #[track_caller]
    fn assert_one(checks: &[ProbeCheck], result: &str, text: &str, cured: Option<&str>) {
        let [check] = checks else { panic!("{checks:#?}") };
        assert!(check.result == result && check.text.contains(text), "{check:#?}");
        assert_eq!(check.cure.as_ref().map(|cure| cure.machine.as_str()), cured);
    }

    #[test]
    fn all_failures_of_one_firewall_share_one_cure() {
        assert_eq!(faults(3, |_| {}, |_| false, None), []);
        for (count, name) in [(1, "m0"), (3, "m2")] {
            let checks = faults(count, |_| {}, |attempt| attempt.kind != Kind::PeerPort, Some("firewalld"));
            assert_one(&checks, "failed", &format!("firewalld on {name} blocks the traffic of tasks"), Some(name));
        }
    }

    #[test]
    fn no_command_overrides_a_rule_for_an_apps_port() {
        let fails = |attempt: &Attempt| attempt.kind == Kind::AppPort;
        assert_one(&faults(1, |_| {}, fails, Some("wall")), "warning", "closes the published port 8080", None);
        let all = faults(1, |_| {}, |attempt| matches!(attempt.kind, Kind::AppPort | Kind::ProbePort), Some("early"));
        assert!(all.len() == 2 && all.iter().all(|check| check.result == "failed"), "{all:#?}");
    }

    #[test]
    fn a_closed_peer_port_fails_only_where_a_machine_needs_it_and_closes_it() {
        let fails = |attempt: &Attempt| attempt.kind == Kind::PeerPort && attempt.route.last() != Some(&0);
        assert_one(&faults(2, |_| {}, fails, Some("wall")), "failed", "TCP port 7400", Some("m1"));
        assert_one(&faults(2, |_| {}, fails, None), "warning", "do not arrive at m1", None);
        let fails = |attempt: &Attempt| attempt.kind == Kind::PeerPort;
        assert_one(&faults(1, |_| {}, fails, Some("wall")), "warning", "TCP port 7400", Some("m0"));
    }

    #[test]
    fn a_closed_peer_port_fails_on_a_machine_that_has_lost_all_others() {
        let (plan, members) = cluster(1);
        let mut attempts = attempts(&plan, &members);
        attempts.retain(|attempt| attempt.kind == Kind::PeerPort);
        let port = attempts[0].source_port;
        let drops = [Dropped { attempt: Some(port), ..legacy_drop(&attempts[0]) }].into();
        let mut run = Run::new(&members, &attempts, true);
        run.add(0, [(port, Outcome::Refused)].into(), Trace { drops, ..Trace::default() });
        assert_one(&diagnose(&run), "failed", "TCP port 7400", Some("m0"));
    }

    #[test]
    fn packets_that_vanish_between_machines_name_their_path() {
        let fails = |attempt: &Attempt| attempt.route.starts_with(&[0, 1]);
        assert_one(&faults(2, |_| {}, fails, None), "failed", "--overlay always", None);
        let tunnelled = |member: &mut Member| member.host.paths[0].is_tunnel = true;
        assert_one(&faults(2, tunnelled, fails, None), "failed", "VXLAN to m1 at 192.0.2.2 is silent", None);
    }

    #[test]
    fn an_encrypted_pair_is_tested_only_through_the_tunnel() {
        let encrypted = |member: &mut Member| {
            let path = &mut member.host.paths[0];
            (path.via, path.is_tunnel, path.is_encrypted) = ([10, 208, 4, 1].into(), true, true);
        };
        let is_private = |attempt: &Attempt| attempt.target.ip().to_string().starts_with("192.0.2.");
        assert_eq!(faults(2, encrypted, is_private, None), []);
        let between = |attempt: &Attempt| attempt.route.starts_with(&[0, 1]);
        assert_one(&faults(2, encrypted, between, None), "failed", "allow UDP and TCP 7400", None);
        let checks = faults(2, encrypted, |attempt| attempt.kind == Kind::PeerPort, Some("wall"));
        assert_one(&checks, "failed", "through the tunnel", Some("m1"));
        assert!(checks[0].cure.iter().all(|cure| cure.commands.concat().contains(&"rialtow-0000000".to_string())));
    }

    #[test]
    fn a_firewall_that_drops_only_probes_gets_a_cure() {
        let closed = |member: &mut Member| member.host.tunnel_cure = vec!["nft insert rule".into()];
        assert_one(&faults(1, closed, |_| false, None), "warning", "through the tunnel", Some("m0"));
    }

    #[test]
    fn routing_fails_only_if_a_peer_has_enabled_it() {
        let unexplained = |member: &mut Member| member.host.should_not_route = true;
        assert_one(&faults(1, unexplained, |_| false, None), "warning", "ip_forward=0", None);
        assert_eq!(faults(1, unexplained, |attempt| attempt.kind == Kind::Transit, Some("rialto_0a")), []);
        let inherited =
            |member: &mut Member| (member.host.should_not_route, member.host.has_inherited_routing) = (true, true);
        assert_one(&faults(1, inherited, |_| false, None), "failed", "ip_forward=0", None);
    }

    #[test]
    fn a_machine_whose_probe_ended_early_is_not_blamed() {
        let (plan, members) = cluster(2);
        let attempts = attempts(&plan, &members);
        let outcome = |attempt: &Attempt| if attempt.route == [0] { Outcome::Passed } else { Outcome::Refused };
        let mut run = Run::new(&members, &attempts, false);
        run.add(0, attempts.iter().map(|attempt| (attempt.source_port, outcome(attempt))).collect(), Trace::default());
        let checks = diagnose(&run);
        assert!(checks.len() == 2 && checks.iter().all(|check| check.result == "ok"), "{checks:#?}");
    }
}

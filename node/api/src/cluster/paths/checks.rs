//! The checks of `rialto doctor` about the paths to other machines, the tunnel and the relays.

use std::collections::BTreeSet;

use rialto_node_network::Network;
use rialto_protocol::api::{Check, listed};
use rialto_protocol::model::place::{is_inner, is_private};

use super::{Path, Survey};
use crate::Api;
use crate::cluster::doctor::{Finding, check};
use crate::http::error::Problem;

/// Tests the paths and returns the checks. One LAN has only the check `routing`.
pub(in crate::cluster) async fn run(api: &Api, network: &Network) -> Result<Vec<Check>, Problem> {
    let survey = Survey::of(api, Some(network.probe_paths().await)).await?;
    let port = api.here.listen.port();
    let status = network.tunnel().map(|tunnel| tunnel.status().borrow().clone()).filter(|status| status.is_wanted);
    let tunnel = status.map(|status| match (status.trouble, status.announcement) {
        (Some(trouble), _) => check("tunnel", Finding::Warning, format!("the tunnel {trouble}")),
        (None, Some(running)) => check("tunnel", Finding::Ok, format!("running on UDP port {}", running.port)),
        (None, None) => check("tunnel", Finding::Warning, "starting; if this lasts, read the peer's log"),
    });
    let routing = routing(&survey, network.routing_faults().tunnelled, port);
    Ok([Some(routing), tunnel, relays(&survey, port), encryption(&survey, port), udp(&survey, port)]
        .into_iter()
        .flatten()
        .collect())
}

/// The names of the machines that are up and whose path is meant, or `None` if there are none.
fn names(survey: &Survey, is_meant: impl Fn(&Path) -> bool) -> Option<String> {
    let paths = survey.paths.iter().filter(|path| !path.end.is_down && is_meant(path));
    Some(listed(paths.map(|path| path.end.name.clone()))).filter(|names| !names.is_empty())
}

/// Counts the paths that answer, and names the others. `fallen_back` has the machines that VXLAN reaches on this segment.
fn routing(survey: &Survey, fallen_back: Vec<String>, port: u16) -> Check {
    let count = |is_meant: &dyn Fn(&Path) -> bool| {
        survey.paths.iter().filter(|path| path.status.state == "ok" && is_meant(path)).count()
    };
    let over = |path: &Path, transport: &str| path.status.transport.as_deref() == Some(transport);
    let (routed, vxlan) = (count(&|path| over(path, "ip")), count(&|path| over(path, "vxlan")));
    let mut text = format!("other machines that answer: {routed} by direct routes, {vxlan} through VXLAN");
    if survey.paths.iter().any(|path| path.status.encrypted) {
        let (all, relayed) = (count(&|path| path.status.encrypted), count(&|path| path.status.relay.is_some()));
        text += &format!(", {all} through the tunnel ({relayed} relayed)");
    }
    if !fallen_back.is_empty() {
        text += &format!("; fell back to VXLAN because direct routing fails to {}", listed(fallen_back));
    }
    let mut finding = Finding::Ok;
    let mut add = |found: Finding, state: &str, is_meant: &dyn Fn(&Path) -> bool, say: &dyn Fn(String) -> String| {
        if let Some(names) = names(survey, |path| path.status.state == state && is_meant(path)) {
            finding = finding.max(found);
            text += &format!("; {}", say(names));
        }
    };
    add(Finding::Failed, "silent", &|path| path.status.kind == "none" && !path.end.is_older, &|names| {
        format!(
            "no packets reach {names}: run `rialto doctor` there, and let both machines reach UDP or TCP {port} of a \
             relay or of each other"
        )
    });
    add(Finding::Failed, "silent", &|path| path.plain_at.is_none() && path.end.is_older, &|names| {
        format!("no packets reach {names}, whose rialtod cannot encrypt: upgrade it")
    });
    add(Finding::Failed, "silent", &|path| over(path, "udp") || over(path, "tcp"), &|names| {
        format!(
            "the tunnel reaches {names}, but the packets of tasks do not: on both machines, let the firewall admit the \
             task range, including ICMP echo requests"
        )
    });
    // The packets of tasks may pass where these probes do not. The network test decides that.
    add(Finding::Warning, "silent", &|path| path.plain_at.is_some() && path.end.is_older, &|names| {
        format!("probes to {names} get no answer: upgrade rialtod there")
    });
    add(Finding::Warning, "silent", &|path| over(path, "ip") && !path.end.is_older, &|names| {
        format!(
            "neither path answers probes to {names}: allow ICMP echo requests from the task range and UDP 4789, or \
             start both peers with --overlay always"
        )
    });
    add(Finding::Warning, "silent", &|path| over(path, "vxlan") && !path.end.is_older, &|names| {
        format!(
            "VXLAN to {names} is silent: allow UDP 4789 and ICMP echo requests from the task range; if NAT separates \
             the machines, start one with --encrypt always"
        )
    });
    add(Finding::Warning, "untried", &|_| true, &|names| format!("not tried yet: {names}; run `rialto doctor` again"));
    // Heartbeats share the tunnel, so a broken path looks like a machine that is down.
    let lost = survey.paths.iter().filter(|path| path.end.is_down && path.status.encrypted);
    let lost = listed(lost.map(|path| path.end.name.clone()));
    if !lost.is_empty() {
        finding = finding.max(Finding::Warning);
        text += &format!("; down or cut off: {lost}; check them, the relays and the uplinks");
    }
    check("routing", finding, text)
}

/// Checks the relays, if some machines may depend on one.
fn relays(survey: &Survey, port: u16) -> Option<Check> {
    // Machines that are down count too, because the lack of a relay may be the cause.
    let all = || survey.ends.values();
    let hidden = all().filter(|end| end.has_subnet && !end.is_older && !end.is_reachable);
    let sites: BTreeSet<&str> = hidden.map(|end| end.site.as_str()).collect();
    let has = |is_meant: fn(&Path) -> bool| names(survey, is_meant).is_some();
    let mut relays: Vec<String> =
        all().filter(|end| end.is_relay && !end.is_down).map(|end| end.name.clone()).collect();
    relays.sort();
    // Sites that share a segment have no reachable machine, and need none.
    let is_one_network = !all().any(|end| end.is_reachable) && !has(|path| path.status.state != "ok");
    if !has(|path| path.status.relay.is_some()) && (sites.len() < 2 || is_one_network) {
        return None;
    }
    let cure = format!("make TCP and UDP {port} reachable from the other sites, without --relay never");
    Some(match &relays[..] {
        [] => {
            let sites = listed(sites.into_iter().map(String::from));
            let text = format!("no relay is up, so the sites {sites} may not reach each other; on one machine, {cure}");
            check("relays", Finding::Warning, text)
        }
        [sole] => {
            let text =
                format!("{sole} is the only relay, so sites can lose each other if it fails; on another, {cure}");
            check("relays", Finding::Warning, text)
        }
        _ => check("relays", Finding::Ok, format!("these machines can relay: {}", listed(relays))),
    })
}

/// Warns of plain traffic that leaves the site or the private network, unless the operator has asked for it.
fn encryption(survey: &Survey, port: u16) -> Option<Check> {
    let site = &survey.ends.get(&survey.me)?.site;
    // Upgraded machines share the site `default` wherever they are, so a public address counts as another site.
    let leaves = |path: &Path| path.plain_at.is_some_and(|at| path.end.site != *site || !is_private(at));
    let older = names(survey, |path| path.end.is_older && leaves(path));
    let older = older.map(|names| format!("traffic with {names} is not encrypted: upgrade rialtod there"));
    let switching = names(survey, |path| path.is_switching).map(|names| {
        format!(
            "traffic with {names} is not encrypted until the tunnel answers: allow UDP {port} between the machines, or \
             give them the same --site and --encrypt between-sites if you trust that network"
        )
    });
    let is_public = |path: &Path| path.plain_at.is_some_and(|at| !is_private(at) && !is_inner(at));
    let public =
        names(survey, |path| is_public(path) && !(path.end.is_older || path.is_switching || path.end.is_trusted));
    let public = public.map(|names| {
        format!(
            "traffic with {names} goes to a public address and is not encrypted: upgrade rialtod on every machine, or \
             start this peer with --encrypt always"
        )
    });
    let findings: Vec<String> = older.into_iter().chain(switching).chain(public).collect();
    (!findings.is_empty()).then(|| check("encryption", Finding::Warning, findings.join("; ")))
}

fn udp(survey: &Survey, port: u16) -> Option<Check> {
    let over_tcp = survey.paths.iter().filter(|path| path.status.transport.as_deref() == Some("tcp"));
    let hops: BTreeSet<&String> = over_tcp.map(|path| path.status.relay.as_ref().unwrap_or(&path.end.name)).collect();
    (!hops.is_empty()).then(|| {
        let text = format!(
            "UDP is blocked between this machine and {}, so the tunnel uses TCP, which is slower; allow outgoing UDP \
             behind NAT, and incoming UDP {port} at the reachable machine",
            listed(hops.into_iter().cloned())
        );
        check("udp", Finding::Warning, text)
    })
}

#[cfg(test)]
mod tests {
    use rialto_protocol::api::PathStatus;
    use rialto_protocol::base::ids::PeerId;
    use rialto_protocol::view::PathEnd;

    use super::*;

    /// The survey of the machine `me` in the site `home`. Each other machine is `NAME SITE STATE TRANSPORT` and flags.
    fn survey(others: &[&str]) -> Survey {
        let mut survey = Survey { me: PeerId([0; 32]), ends: Default::default(), paths: Vec::new() };
        for (at, text) in ["me home ok ip"].iter().chain(others).enumerate() {
            let words: Vec<&str> = text.split(' ').collect();
            let (mut end, mut status, has) = (PathEnd::default(), PathStatus::default(), |flag| words.contains(&flag));
            (end.name, end.site, end.has_subnet) = (words[0].into(), words[1].into(), true);
            (end.is_down, end.is_older, end.is_relay) = (has("down"), has("older"), has("relays"));
            end.is_trusted = has("trusted");
            end.is_reachable = end.is_relay || has("reachable");
            let plain_at = if has("public") { [203, 0, 113, 1] } else { [10, 0, 0, 1] };
            let plain_at = (has("ip") || has("vxlan")).then_some(plain_at.into());
            (status.state, status.transport) = (words[2].into(), (!has("none")).then(|| words[3].into()));
            status.kind = if has("none") { "none" } else { "direct" }.into();
            (status.encrypted, status.relay) = (plain_at.is_none(), has("relayed").then(|| "c1".into()));
            status.address = Some("192.0.2.1:7400".into());
            survey.ends.insert(PeerId([at as u8; 32]), end.clone());
            survey.paths.extend((at > 0).then_some(Path { end, status, plain_at, is_switching: has("switching") }));
        }
        survey
    }

    /// The checks that are not fine, as `RESULT NAME: TEXT`.
    fn findings(others: &[&str]) -> Vec<String> {
        let survey = survey(others);
        let all = [Some(routing(&survey, Vec::new(), 1)), relays(&survey, 1), encryption(&survey, 1), udp(&survey, 1)];
        let bad = all.into_iter().flatten().filter(|check| check.result != "ok");
        bad.map(|check| format!("{} {}: {}", check.result, check.name, check.text)).collect()
    }

    #[test]
    fn working_clusters_have_no_finding() {
        for others in [
            &["m2 home ok ip", "m3 home ok vxlan older", "m4 home down ip"][..],
            &["m2 home ok udp", "m3 upstairs ok udp"],
            &["m2 home ok vxlan public trusted"],
            &["c1 cloud ok udp relays"],
            &["c1 cloud ok udp relays", "c2 cloud ok udp relays", "o1 office ok udp relayed"],
        ] {
            assert_eq!(findings(others), [""; 0], "{others:?}");
        }
    }

    #[test]
    fn each_fault_has_one_finding() {
        let cloud = "c1 cloud ok udp relays";
        for (others, start, part) in [
            (&["c1 cloud silent none relays"][..], "failed routing", "no packets reach c1: run"),
            (&["c1 cloud silent udp relays"], "failed routing", "let the firewall admit"),
            (&["m2 home silent none older"], "failed routing", "cannot encrypt: upgrade it"),
            (&["m2 home silent ip"], "warning routing", "0 by direct routes"),
            (&["m2 home silent vxlan"], "warning routing", "VXLAN to m2 is silent"),
            (&["m2 home untried ip"], "warning routing", "not tried yet: m2"),
            (&["c1 cloud down none relays"], "warning routing", "down or cut off: c1"),
            (&[cloud, "o1 office ok udp"], "warning relays", "c1 is the only relay"),
            (&["c1 cloud ok udp reachable", "o1 office ok udp"], "warning relays", "the sites home, office"),
            (&["m2 away ok vxlan older"], "warning encryption", "m2 is not encrypted: upgrade"),
            (&["m2 home ok vxlan older public"], "warning encryption", "m2 is not encrypted: upgrade"),
            (&["m2 home ok vxlan public"], "warning encryption", "m2 goes to a public address"),
            (&["m2 home ok vxlan switching"], "warning encryption", "until the tunnel answers"),
            (&["c1 cloud ok tcp relays"], "warning udp", "this machine and c1"),
        ] {
            let found = findings(others);
            assert!(
                matches!(&found[..], [one] if one.starts_with(start) && one.contains(part)),
                "{others:?}: {found:?}"
            );
        }
    }

    #[test]
    fn the_loss_of_the_only_relay_is_named() {
        let found = findings(&["c1 cloud down none relays", "o1 office down none"]);
        assert!(found.iter().any(|one| one.starts_with("warning relays: no relay is up")), "{found:?}");
    }

    #[test]
    fn only_administrators_get_addresses() {
        let survey = survey(&["c1 cloud ok udp"]);
        assert_eq!([true, false].map(|is_admin| survey.rows(is_admin)[0].path.address.is_some()), [true, false]);
    }
}

//! Detects a `firewalld` that blocks the traffic of tasks, and lists the commands that open it.
//!
//! Only `firewalld` may change its rules. A zone with the target `ACCEPT` admits the traffic from tasks. The traffic to
//! tasks arrives in another zone, and needs a policy (firewalld.policies(5)). The bridge gets a zone of its own, because
//! a policy into `trusted` would open every other interface and source in that zone too.

use super::{nft, tap_of};

const ZONE: &str = "rialto";
/// The name of the policy. It may have 18 characters.
const POLICY: &str = "rialto-tasks";
pub const RELOAD: &str = "firewall-cmd --reload";

/// Returns the commands in the order in which to run them. Creating a zone or policy that exists fails harmlessly.
pub fn commands(bridge: &str) -> Vec<String> {
    let changes = [
        format!("--new-zone={ZONE}"),
        format!("--zone={ZONE} --set-target=ACCEPT"),
        // Unlike `--add-interface`, this also takes the bridge out of another zone.
        format!("--zone={ZONE} --change-interface={bridge}"),
        // The peer's own rules restrict what arrives through the tunnel.
        format!("--zone={ZONE} --change-interface={}", tap_of(bridge)),
        format!("--new-policy={POLICY}"),
        format!("--policy={POLICY} --add-ingress-zone=ANY"),
        format!("--policy={POLICY} --add-egress-zone={ZONE}"),
        format!("--policy={POLICY} --set-target=ACCEPT"),
    ];
    changes.iter().map(|change| format!("firewall-cmd --permanent {change}")).chain([RELOAD.into()]).collect()
}

/// Returns a warning with instructions if `firewalld` runs and does not admit the traffic to the bridge.
pub async fn check(bridge: &str) -> Option<String> {
    let table = nft::shown("inet", "firewalld").await?;
    let hint = commands(bridge).join("; ");
    (!admits(&table, bridge))
        .then(|| format!("firewalld blocks the traffic of tasks on this machine; to allow it, run: {hint}"))
}

/// Whether a rule sends what other interfaces forward to the bridge into a chain that accepts everything. The names of
/// the zone and of the policy do not matter.
fn admits(table: &str, bridge: &str) -> bool {
    let names_bridge = |text: &str| text.contains(bridge) || text.contains("\"rialto-*\"");
    let lines = || table.lines().map(str::trim);
    let accepts = |chain: &str| {
        let start = format!("chain {chain} {{");
        lines().skip_while(|line| *line != start).take_while(|line| *line != "}").any(|line| line == "accept")
    };
    lines().filter_map(|line| line.split_once("oifname ")).any(|(incoming, rest)| {
        let chain = rest.rsplit(' ').next().unwrap_or_default();
        !names_bridge(incoming) && names_bridge(rest) && chain.starts_with("filter_FWD_") && accepts(chain)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trusted_bridge_also_needs_a_policy() {
        let chain = |name: &str, last: &str| format!("\tchain {name} {{\n\t\tjump {name}_allow\n\t\t{last}\n\t}}\n");
        let chains = [
            chain("filter_FWD_public", "reject with icmpx admin-prohibited"),
            chain("filter_FWD_trusted", "accept"),
            chain("filter_OUT_trusted", "accept"),
            chain("filter_FWD_policy_own", "accept"),
        ];
        let admits = |rules: &str| admits(&format!("{rules}\n{}", chains.concat()), "rialto-0a");
        assert!(!admits(
            r#"iifname "rialto-0a" goto filter_FWD_trusted
               oifname "rialto-0a" accept
               iifname "rialto-0a" oifname "rialto-0a" jump filter_FWD_trusted
               oifname "rialto-0a" jump filter_OUT_trusted
               oifname "rialto-0a" jump filter_FWD_public
               oifname "docker0" jump filter_FWD_policy_own"#
        ));
        assert!(admits(r#"oifname "rialto-0a" jump filter_FWD_policy_own"#));
        assert!(admits(r#"iifname "eth0" oifname { "lo", "rialto-*" } jump filter_FWD_policy_own"#));
    }
}

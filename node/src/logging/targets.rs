//! Maps the modules of the `rialto-node-*` crates to their released log targets, which all start with `rialto_node::`.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// Each module and its released target. A module comes before the crate that contains it.
const TARGETS: [(&str, &str); 37] = [
    ("rialto_node_api::backup", "rialto_node::backup"),
    ("rialto_node_api::certificates", "rialto_node::certificates"),
    ("rialto_node_api", "rialto_node::api"),
    ("rialto_node_base::sys", "rialto_node::executor::sys"),
    ("rialto_node_base", "rialto_node"),
    ("rialto_node_peer", "rialto_node"),
    ("rialto_node_backups", "rialto_node::backups"),
    ("rialto_node_block", "rialto_node::block"),
    ("rialto_node_mirror", "rialto_node::mirror"),
    ("rialto_node_dns", "rialto_node::dns"),
    ("rialto_node_driver::events", "rialto_node::events"),
    ("rialto_node_driver::handle", "rialto_node::handle"),
    ("rialto_node_driver::store", "rialto_node::store"),
    ("rialto_node_driver::updates", "rialto_node::updates"),
    ("rialto_node_driver", "rialto_node::driver"),
    ("rialto_node_executor", "rialto_node::executor"),
    ("rialto_node_images", "rialto_node::executor::images"),
    ("rialto_node_mesh", "rialto_node::mesh"),
    ("rialto_node_network", "rialto_node::executor::network"),
    ("rialto_node_acme", "rialto_node::acme"),
    ("rialto_node_floating", "rialto_node::floating"),
    ("rialto_node_pools", "rialto_node::pools"),
    ("rialto_node_outbound", "rialto_node::outbound"),
    ("rialto_node_notify", "rialto_node::notify"),
    ("rialto_node_audit", "rialto_node::audit"),
    ("rialto_node_samples", "rialto_node::samples"),
    ("rialto_node_logs", "rialto_node::logs"),
    ("rialto_node_otlp", "rialto_node::otlp"),
    ("rialto_node_oidc", "rialto_node::oidc"),
    ("rialto_node_upgrade", "rialto_node::upgrade"),
    ("rialto_node_process", "rialto_node::process"),
    ("rialto_node_runner", "rialto_node::runner"),
    ("rialto_node_workers", "rialto_node::api"),
    ("rialto_node_proxy", "rialto_node::proxy"),
    ("rialto_node_tunnel", "rialto_node::tunnel"),
    ("rialto_node_task::transfer", "rialto_node::executor::transfer"),
    ("rialto_node_task", "rialto_node::executor::task"),
];

/// Returns the target under which a module's events appear in the log.
pub fn released(module: &str) -> String {
    let renamed = |(inner, target): &(&str, &str)| Some(format!("{target}{}", module.strip_prefix(inner)?));
    TARGETS.iter().find_map(renamed).unwrap_or_else(|| module.to_owned())
}

/// Parses a filter that names released targets. Returns `None` if it is invalid.
pub fn filter(text: &str) -> Option<EnvFilter> {
    let mut given: Vec<(&str, String)> = text.split(',').filter(|one| !one.is_empty()).map(split_directive).collect();
    // The longest target decides, and a later directive replaces an earlier one with the same target.
    given.sort_by_key(|(target, _)| target.len());
    let mut directives = Vec::new();
    // In this order, a module's own directives come after those of its crate.
    for (module, released) in TARGETS.into_iter().rev() {
        directives.push(format!("{module}=off"));
        for (target, rest) in &given {
            let below = if released.starts_with(target) { Some("") } else { target.strip_prefix(released) };
            directives.extend(below.map(|below| format!("{module}{below}{rest}")));
        }
    }
    directives.push(text.to_owned());
    EnvFilter::try_new(directives.join(",")).ok()
}

/// Splits a directive into its target, which may be empty, and its span and level.
fn split_directive(directive: &str) -> (&str, String) {
    if directive.parse::<LevelFilter>().is_ok() {
        return ("", format!("={directive}"));
    }
    let (target, rest) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
    (target, rest.to_owned())
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// Returns the released targets whose debug events pass a filter.
    fn shown(text: &str) -> String {
        macro_rules! passing {
            ($($module:literal),*) => { [$(enabled!(target: $module, Level::DEBUG).then(|| released($module))),*] };
        }
        let subscriber = tracing_subscriber::registry().with(filter(text).unwrap());
        let passing = tracing::subscriber::with_default(subscriber, || {
            passing![
                "rialto_node_peer::peer",
                "rialto_node_base::identity",
                "rialto_node_driver::perform",
                "rialto_node_driver::store::log",
                "rialto_node_executor::daemon",
                "rialto_node_images::pull",
                "rialto_node_mesh::hello",
                "libp2p"
            ]
        });
        passing.into_iter().flatten().collect::<Vec<_>>().join(" ").replace("rialto_node::", "")
    }

    #[test]
    fn a_filter_selects_modules_by_their_released_targets() {
        let all = "peer identity driver::perform store::log executor::daemon executor::images::pull mesh::hello";
        for (text, expected) in [
            ("", ""),
            ("info", ""),
            ("debug", &*format!("{all} libp2p")),
            ("rialto_node=trace", all),
            ("rialto_node::mesh::hello=debug", "mesh::hello"),
            ("rialto_node::mesh::swarm=debug", ""),
            ("rialto_node::identity", "identity"),
            ("rialto_node::peer=debug", "peer"),
            ("warn,rialto_node::driver=debug", "driver::perform"),
            ("rialto_node::store=debug,rialto_node::driver=off", "store::log"),
            ("rialto_node::executor=debug", "executor::daemon executor::images::pull"),
            ("rialto_node::executor::images=warn,rialto_node::executor=debug", "executor::daemon"),
            ("rialto_node_mesh=debug", "mesh::hello"),
        ] {
            assert_eq!(shown(text), expected, "{text}");
        }
        assert!(filter("rialto_node=loud").is_none());
    }

    #[test]
    fn every_crate_of_the_daemon_has_a_released_target() {
        assert_eq!(released(module_path!()), "rialto_node::logging::targets::tests");

        for entry in std::fs::read_dir(env!("CARGO_MANIFEST_DIR")).unwrap().flatten() {
            if entry.path().join("Cargo.toml").exists() {
                let module = format!("rialto_node_{}::module", entry.file_name().display());
                assert!(released(&module).starts_with("rialto_node::"), "add {module} to TARGETS");
            }
        }
    }
}

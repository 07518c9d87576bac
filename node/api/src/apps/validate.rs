//! Validates app specs and names at the API boundary. Code behind the API trusts validated input.

pub use rialto_protocol::api::spec_check::SPEC_BYTES_MAX;
use rialto_protocol::api::spec_check::{self, SpecFault};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::limits::{REPLICAS_MAX, is_image_name};
use rialto_protocol::model::names::{is_app_name, is_service_name};

use crate::http::error::Problem;

/// Validates an app name. `machine` is reserved, because `NAME.machine.rialto.internal` names a machine.
pub fn check_app_name(name: &str) -> Result<(), Problem> {
    if !is_app_name(name) {
        return Err(problem(SpecFault::of_name("app", name)));
    }
    if name == "machine" {
        return Err(Problem::invalid("the app name `machine` is reserved for the DNS names of machines")
            .at("app")
            .hint("choose another name"));
    }
    Ok(())
}

/// Validates a service name.
pub fn check_service_name(name: &str) -> Result<(), Problem> {
    if is_service_name(name) { Ok(()) } else { Err(problem(SpecFault::of_name("service", name))) }
}

/// Validates a replica count.
pub fn check_replicas(replicas: u32) -> Result<(), Problem> {
    if replicas <= REPLICAS_MAX {
        return Ok(());
    }
    Err(Problem::invalid(format!("{replicas} replicas exceed the limit of {REPLICAS_MAX}")).at("replicas"))
}

/// Validates an image name.
pub fn check_image_name(name: &str) -> Result<(), Problem> {
    if is_image_name(name) {
        return Ok(());
    }
    Err(problem(SpecFault::of_image("image", name)))
}

/// Validates an app spec. The error's `place` is the path of the invalid field.
pub fn check_spec(spec: &AppSpec) -> Result<(), Problem> {
    spec_check::check(spec).map_err(problem)
}

fn problem(fault: SpecFault) -> Problem {
    let problem = Problem::invalid(fault.message).at(fault.place);
    fault.hint.into_iter().fold(problem, Problem::hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::model::constraint::Constraint;
    use rialto_protocol::model::{PortSpec, ServiceSpec};
    use std::collections::BTreeMap;

    fn spec(change: impl FnOnce(&mut ServiceSpec)) -> AppSpec {
        let mut service = ServiceSpec { image: "host".into(), replicas: 1, ..Default::default() };
        change(&mut service);
        AppSpec { services: BTreeMap::from([("web".into(), service)]), single_run: false }
    }

    fn constraint(label: &str, values: &[&str]) -> Constraint {
        let values = values.iter().map(ToString::to_string).collect();
        Constraint { label: Some(label.into()), equal: true, values }
    }

    fn port(host: u16, protocol: &str) -> PortSpec {
        PortSpec { container: 80, host: Some(host), protocol: protocol.into(), ..PortSpec::default() }
    }

    #[test]
    fn valid_app_is_accepted() {
        assert_eq!(check_spec(&spec(|_| {})), Ok(()));
        assert_eq!(check_spec(&spec(|service| service.ports = vec![port(80, "tcp"), port(81, "udp")])), Ok(()));
        let gpus = |s: &mut ServiceSpec| {
            s.reservations.set("gpu", 2);
            s.reservations.set("licence", 1);
            s.constraints = vec![constraint("gpu_spec", &["a100", "h100"])];
        };
        assert_eq!(check_spec(&spec(gpus)), Ok(()));
    }

    #[test]
    fn each_error_names_its_field() {
        type Change = fn(&mut ServiceSpec);
        let cases: [(Change, &str); 29] = [
            (|s| s.image = String::new(), ".image"),
            (|s| s.image = "../../etc".into(), ".image"),
            (|s| s.image = "web\n".into(), ".image"),
            (|s| s.replicas = 100_001, ".replicas"),
            (|s| s.command = vec!["a".into(), "b\0".into()], ".command[1]"),
            (|s| s.command = vec!["".into()], ".command[0]"),
            (|s| drop(s.environment.insert("".into(), "x".into())), ".environment."),
            (|s| drop(s.environment.insert("A=B".into(), "x".into())), ".environment.A=B"),
            (|s| drop(s.environment.insert("A".into(), "\0".into())), ".environment.A"),
            (|s| s.ports = vec![port(80, "sctp")], ".ports[0].protocol"),
            (|s| s.ports = vec![port(0, "tcp")], ".ports[0].host"),
            (|s| s.ports = vec![PortSpec { following: 9, ..port(65_530, "tcp") }], ".ports[0].following"),
            (|s| s.ports = vec![port(80, "tcp"), port(80, "tcp")], ".ports[1].host"),
            (|s| s.limits.set("cpu_millis", u64::MAX), ".limits.cpu_millis"),
            (|s| s.reservations.set("Kühe", 1), ".reservations.K\\u{fc}he"),
            (|s| s.stop_grace_ms = Some(u64::MAX), ".stop_grace_ms"),
            (|s| s.constraints = vec![constraint("zone", &["a"]); 33], ".constraints"),
            (|s| s.constraints = vec![constraint("", &["a"])], ".constraints[0].label"),
            (|s| s.constraints = vec![constraint("a == b", &["a"])], ".constraints[0].label"),
            (|s| s.constraints = vec![constraint("zone", &["a"]), constraint("zone", &[])], ".constraints[1].values"),
            (|s| s.constraints = vec![constraint("zone", &["a"; 33])], ".constraints[0].values"),
            (|s| s.constraints = vec![constraint("zone", &["a", ""])], ".constraints[0].values[1]"),
            (|s| s.constraints = vec![constraint("zone", &["a|b"])], ".constraints[0].values[0]"),
            (|s| s.reservations.set("gpu", 65), ".reservations.gpu"),
            (|s| s.reservations.set("gpu_milli", 1001), ".reservations.gpu_milli"),
            (|s| s.reservations.set("gpu_milli:0", 100), ".reservations.gpu_milli:0"),
            (|s| s.reservations.set("port:80", 1), ".reservations.port:80"),
            (|s| s.limits.set("gpu", 1), ".limits.gpu"),
            (|s| s.limits.set("licence", 1), ".limits.licence"),
        ];
        for (change, field) in cases {
            let problem = check_spec(&spec(change)).expect_err(field);
            assert_eq!(problem.body().place.as_deref(), Some(&*format!("spec.services.web{field}")));
        }
    }

    #[test]
    fn app_wide_limits_are_enforced() {
        assert!(check_spec(&AppSpec::default()).is_err());
        let big = spec(|service| drop(service.environment.insert("A".into(), "x".repeat(SPEC_BYTES_MAX))));
        assert_eq!(check_spec(&big).unwrap_err().body().place.as_deref(), Some("spec"));
        let mut two = spec(|service| service.replicas = 60_000);
        two.services.insert("db".into(), two.services["web"].clone());
        assert!(check_spec(&two).is_err());
        let mut misnamed = spec(|_| {});
        misnamed.services.insert("a.b".into(), two.services["web"].clone());
        assert!(check_spec(&misnamed).is_err());
        for bad in ["", "machine", "a.b", "-a", "a-", "A", &"a".repeat(64)] {
            assert!(check_app_name(bad).is_err(), "{bad:?}");
        }
    }
}

//! Validates app specs and names at the API boundary. Code behind the API trusts validated input.

use rialto_protocol::model::app::{DependencyFault, is_dns_label};
use rialto_protocol::model::constraint::{Constraint, VALUES_MAX};
use rialto_protocol::model::limits::{CONSTRAINTS_MAX, REPLICAS_MAX, is_image_name};
use rialto_protocol::model::names::{is_app_name, is_service_name};
use rialto_protocol::model::ports::{address_fault, size_fault};
use rialto_protocol::model::resources::{
    CPU_MILLIS, GPU_PREFIX, GPU_SHARE, GPU_WHOLE, GPUS, GPUS_MAX, MEMORY_BYTES, PORT_PREFIX,
};
use rialto_protocol::model::{AppSpec, PortSpec, Resources, ServiceSpec};
use rialto_protocol::wire;

use crate::http::error::Problem;

/// Maximum size of an encoded app spec.
pub const SPEC_BYTES_MAX: usize = 200 << 10;
/// Maximum length of a label name, in bytes.
const LABEL_MAX: usize = 63;
const GRACE_MS_MAX: u64 = 86_400_000;
/// Maximum resource amount (a petabyte of memory). Larger values are errors, and sums of smaller ones cannot overflow.
const AMOUNT_MAX: u64 = 1 << 50;

/// Validates an app name. `machine` is reserved, because `NAME.machine.rialto.internal` names a machine.
pub fn check_app_name(name: &str) -> Result<(), Problem> {
    if !is_app_name(name) {
        return Err(invalid_name(name).at("app"));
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
    if is_service_name(name) { Ok(()) } else { Err(invalid_name(name).at("service")) }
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
    Err(Problem::invalid(format!("`{}` is not a valid image name", short(name))).at("image"))
}

/// Validates an app spec. The error's `place` is the path of the invalid field.
pub fn check_spec(spec: &AppSpec) -> Result<(), Problem> {
    if spec.services.is_empty() {
        return Err(Problem::invalid("the app has no services").at("spec.services"));
    }
    let bytes = wire::encode(spec).len();
    if bytes > SPEC_BYTES_MAX {
        let message = format!("the app spec is {bytes} bytes, which exceeds the limit of {SPEC_BYTES_MAX}");
        return Err(Problem::invalid(message).at("spec"));
    }
    for (name, service) in &spec.services {
        let at = |field: &str| format!("spec.services.{}{field}", short(name));
        if !is_service_name(name) {
            return Err(invalid_name(name).at(at("")));
        }
        if let Some((field, message)) = spec.network_fault(service) {
            return Err(Problem::invalid(message).at(at(&format!(".{field}"))));
        }
        if let Err((field, message)) = check_service(service) {
            return Err(Problem::invalid(message).at(at(&field)));
        }
    }
    if let Some(DependencyFault { service, message, .. }) = spec.dependency_fault() {
        return Err(Problem::invalid(message).at(format!("spec.services.{}.depends_on", short(&service))));
    }
    let tasks: u64 = spec.services.values().map(|service| u64::from(service.most_replicas())).sum();
    if tasks > u64::from(REPLICAS_MAX) {
        return Err(Problem::invalid(format!("{tasks} tasks exceed the limit of {REPLICAS_MAX}")).at("spec.services"));
    }
    Ok(())
}

type Fault = (String, String);

fn check_service(service: &ServiceSpec) -> Result<(), Fault> {
    let fault = |field: &str, message: String| Err((field.to_string(), message));
    if let Err(problem) = check_image_name(&service.image) {
        return fault(".image", problem.body().message.clone());
    }
    if service.replicas > REPLICAS_MAX {
        return fault(".replicas", format!("{} replicas exceed the limit of {REPLICAS_MAX}", service.replicas));
    }
    if let Some(n) = service.command.iter().position(|word| word.contains('\0')) {
        return fault(&format!(".command[{n}]"), "a command argument must not contain a NUL byte".into());
    }
    if service.command.first().is_some_and(String::is_empty) {
        return fault(".command[0]", "the program name is empty".into());
    }
    for (key, value) in &service.environment {
        let is_valid = !key.is_empty() && !key.contains(['=', '\0']) && !value.contains('\0');
        if !is_valid {
            let message =
                "a variable needs a non-empty name without `=`, and its name and value must not contain a NUL byte";
            return fault(&format!(".environment.{}", short(key)), message.into());
        }
    }
    check_ports(&service.ports)?;
    check_constraints(&service.constraints)?;
    check_reservations(&service.reservations)?;
    if service.container.gpus.is_some() && service.reservations.get(GPUS) > 0 {
        return fault(".container.gpus", "a service either selects its GPUs or reserves a number of them".into());
    }
    check_limits(&service.limits)?;
    if let Some((field, message)) = service.placement_fault().or_else(|| service.guard_fault()) {
        return fault(&format!(".{field}"), message);
    }
    if let Some((field, message)) = service.container.fault() {
        return fault(&format!(".container.{field}"), message);
    }
    match service.stop_grace_ms {
        Some(grace) if grace > GRACE_MS_MAX => {
            fault(".stop_grace_ms", format!("{grace} ms exceeds the limit of one day"))
        }
        _ => Ok(()),
    }
}

fn check_ports(ports: &[PortSpec]) -> Result<(), Fault> {
    if let Some(message) = size_fault(ports) {
        return Err((".ports".into(), message));
    }
    for (n, port) in ports.iter().enumerate() {
        let fault = |field: &str, message: String| Err((format!(".ports[{n}].{field}"), message));
        if !["tcp", "udp"].contains(&port.protocol.as_str()) {
            return fault("protocol", format!("unsupported protocol `{}`; use tcp or udp", short(&port.protocol)));
        }
        if port.host == Some(0) {
            return fault("host", "host port 0 is not valid; omit the host port to have one assigned".into());
        }
        if port.host.unwrap_or_default().max(port.container).checked_add(port.following).is_none() {
            return fault("following", "the range ends after port 65535".into());
        }
        if let Some(message) = port.host_ip.and_then(address_fault) {
            return fault("host_ip", message);
        }
        let same = |other: &PortSpec| port.host_ports().zip(other.host_ports()).is_some_and(|(a, b)| a.overlaps(&b));
        if ports[..n].iter().any(same) {
            return fault("host", format!("host port {} is listed twice", port.host.unwrap_or_default()));
        }
        if port.name.as_ref().is_some_and(|name| !is_dns_label(name)) {
            return fault("name", "a port name must be a DNS label".into());
        }
    }
    Ok(())
}

fn check_constraints(constraints: &[Constraint]) -> Result<(), Fault> {
    if constraints.len() > CONSTRAINTS_MAX {
        return Err((
            ".constraints".into(),
            format!("{} constraints exceed the limit of {CONSTRAINTS_MAX}", constraints.len()),
        ));
    }
    for (n, constraint) in constraints.iter().enumerate() {
        let fault = |field: &str, message: String| Err((format!(".constraints[{n}].{field}"), message));
        let is_valid =
            |text: &str| text.trim() == text && !text.contains(['|', '=', '!']) && !text.contains(char::is_control);
        if let Some(label) = &constraint.label
            && (label.is_empty() || label.len() > LABEL_MAX || !is_valid(label))
        {
            return fault("label", format!("`{}` is not a valid machine label", short(label)));
        }
        if constraint.values.is_empty() || constraint.values.len() > VALUES_MAX {
            return fault(
                "values",
                format!("the constraint has {} values; it must have 1 to {VALUES_MAX}", constraint.values.len()),
            );
        }
        if let Some(at) = constraint.values.iter().position(|value| value.is_empty() || value.len() > 255) {
            return fault(&format!("values[{at}]"), "a constraint value must be 1 to 255 bytes long".into());
        }
        if let Some(at) =
            constraint.values.iter().position(|value| value.trim() != value || value.contains(['|', '\n']))
        {
            return fault(
                &format!("values[{at}]"),
                format!("`{}` is not a valid constraint value", short(&constraint.values[at])),
            );
        }
    }
    Ok(())
}

/// Validates reservations. Ports and individual GPUs are internal resource dimensions that a spec cannot reserve
/// directly.
fn check_reservations(reservations: &Resources) -> Result<(), Fault> {
    check_resources(".reservations", reservations)?;
    for (name, amount) in &reservations.0 {
        let fault = |message: String| Err((format!(".reservations.{}", short(name)), message));
        match name.as_str() {
            GPUS if *amount > GPUS_MAX as u64 => return fault(format!("{amount} GPUs exceed the limit of {GPUS_MAX}")),
            GPU_SHARE if *amount > GPU_WHOLE => {
                return fault(format!("{amount} thousandths exceed one GPU; reserve whole GPUs with `gpu`"));
            }
            name if name.starts_with(GPU_PREFIX) => {
                return fault(
                    "a specific GPU cannot be reserved here; reserve `gpu` or `gpu_milli`, or set `container.gpus`"
                        .into(),
                );
            }
            name if name.starts_with(PORT_PREFIX) => {
                return fault("a host port cannot be reserved here; list it in `ports`".into());
            }
            _ => {}
        }
    }
    Ok(())
}

/// Validates limits. Only resources that the kernel can enforce are accepted.
fn check_limits(limits: &Resources) -> Result<(), Fault> {
    check_resources(".limits", limits)?;
    match limits.0.keys().find(|name| ![CPU_MILLIS, MEMORY_BYTES, "pids"].contains(&name.as_str())) {
        Some(name) => {
            Err((format!(".limits.{}", short(name)), "only cpu_millis, memory_bytes and pids can be limited".into()))
        }
        None => Ok(()),
    }
}

fn check_resources(field: &str, resources: &Resources) -> Result<(), Fault> {
    for (name, amount) in &resources.0 {
        let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_:-.".contains(c);
        let at = format!("{field}.{}", short(name));
        if name.is_empty() || name.len() > 63 || !name.chars().all(is_valid) {
            return Err((at, "invalid resource name; use 1 to 63 lower-case letters, digits and _:-.".into()));
        }
        if *amount > AMOUNT_MAX {
            return Err((at, format!("{amount} exceeds the capacity of any machine")));
        }
    }
    Ok(())
}

fn invalid_name(name: &str) -> Problem {
    Problem::invalid(format!("`{}` is not a valid name", short(name)))
        .hint("use 1 to 63 lower-case letters, digits, hyphens and underscores, with a letter or digit at either end")
}

/// Truncates client input to 64 characters and escapes it, so that it is safe to print on a terminal.
fn short(text: &str) -> String {
    let mut short: String = text.chars().take(64).flat_map(char::escape_default).collect();
    if text.chars().nth(64).is_some() {
        short.push('…');
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;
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

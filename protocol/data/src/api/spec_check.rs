//! Validates an app spec, without any knowledge of a cluster. The API and `rialto plan --offline` both use it.

use crate::model::app::{DependencyFault, is_dns_label};
use crate::model::constraint::{Constraint, VALUES_MAX};
use crate::model::limits::{CONSTRAINTS_MAX, REPLICAS_MAX, is_image_name};
use crate::model::names::is_service_name;
use crate::model::ports::{address_fault, size_fault};
use crate::model::resources::{
    CPU_MILLIS, GPU_PREFIX, GPU_SHARE, GPU_WHOLE, GPUS, GPUS_MAX, MEMORY_BYTES, PORT_PREFIX,
};
use crate::model::{AppSpec, PortSpec, Resources, ServiceSpec};
use crate::wire;

/// Maximum size of an encoded app spec.
pub const SPEC_BYTES_MAX: usize = 200 << 10;
/// Maximum length of a label name, in bytes.
const LABEL_MAX: usize = 63;
const GRACE_MS_MAX: u64 = 86_400_000;
/// Maximum resource amount (a petabyte of memory). Larger values are errors, and sums of smaller ones cannot overflow.
const AMOUNT_MAX: u64 = 1 << 50;

/// The reason why a spec or a name is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpecFault {
    /// The path of the invalid field, such as `spec.services.web.image`.
    pub place: String,
    pub message: String,
    pub hint: Option<&'static str>,
}

impl SpecFault {
    #[doc(hidden)]
    pub fn new(place: impl Into<String>, message: impl Into<String>) -> Self {
        Self { place: place.into(), message: message.into(), hint: None }
    }

    /// The fault of an invalid app name or service name.
    pub fn of_name(place: &str, name: &str) -> Self {
        let hint =
            "use 1 to 63 lower-case letters, digits, hyphens and underscores, with a letter or digit at either end";
        Self { hint: Some(hint), ..Self::new(place, format!("`{}` is not a valid name", short(name))) }
    }

    /// The fault of an invalid image name.
    pub fn of_image(place: &str, name: &str) -> Self {
        Self::new(place, format!("`{}` is not a valid image name", short(name)))
    }
}

/// Validates an app spec.
///
/// # Errors
///
/// Returns the first fault.
pub fn check(spec: &AppSpec) -> Result<(), SpecFault> {
    if spec.services.is_empty() {
        return Err(SpecFault::new("spec.services", "the app has no services"));
    }
    let bytes = wire::encode(spec).len();
    if bytes > SPEC_BYTES_MAX {
        let message = format!("the app spec is {bytes} bytes, which exceeds the limit of {SPEC_BYTES_MAX}");
        return Err(SpecFault::new("spec", message));
    }
    for (name, service) in &spec.services {
        let at = |field: &str| format!("spec.services.{}{field}", short(name));
        if !is_service_name(name) {
            return Err(SpecFault::of_name(&at(""), name));
        }
        if let Some((field, message)) = spec.network_fault(service) {
            return Err(SpecFault::new(at(&format!(".{field}")), message));
        }
        if let Err((field, message)) = check_service(service) {
            return Err(SpecFault::new(at(&field), message));
        }
        // A service with a port can be a job because of the rest of its app, which `check_service` does not see.
        if let Some(field) = service.server_only_field()
            && spec.is_job(name)
        {
            let message = format!("a job cannot set {field}, and a single run or a service that must complete is one");
            return Err(SpecFault::new(at(&format!(".{field}")), message));
        }
        if service.container.options().output_dir.is_some() && !spec.is_job(name) {
            let message = "only a job can have an output directory; set restart: no, or use a volume";
            return Err(SpecFault::new(at(".container.network.task.output_dir"), message));
        }
        if spec.single_run && service.options().volumes().next().is_some() {
            let message = "a single run cannot set the options of a volume; deploy an app instead";
            return Err(SpecFault::new(at(".metadata.options.volumes"), message));
        }
        if spec.single_run && service.auto_resources().is_some() {
            let message = "a single run has no earlier use from which to size it; deploy an app instead";
            return Err(SpecFault::new(at(".metadata.options.resources"), message));
        }
        if spec.single_run && !service.options().routes.is_empty() {
            let message = "a single run cannot have a route; deploy an app instead";
            return Err(SpecFault::new(at(".metadata.options.routes"), message));
        }
    }
    if let Some((service, message)) = spec.repeated_route().or_else(|| spec.missing_auth_service()) {
        return Err(SpecFault::new(format!("spec.services.{service}.metadata.options.routes"), message));
    }
    if let Some(DependencyFault { service, message, .. }) = spec.dependency_fault() {
        return Err(SpecFault::new(format!("spec.services.{}.depends_on", short(&service)), message));
    }
    if let Some((service, key, message)) = spec.traffic_fault() {
        let parent = if key == "autoscale" { "" } else { "metadata.options." };
        return Err(SpecFault::new(format!("spec.services.{}.{parent}{key}", short(service)), message));
    }
    let tasks: u64 = spec.services.values().map(|service| u64::from(service.most_replicas())).sum();
    if tasks > u64::from(REPLICAS_MAX) {
        return Err(SpecFault::new("spec.services", format!("{tasks} tasks exceed the limit of {REPLICAS_MAX}")));
    }
    Ok(())
}

type Fault = (String, String);

fn check_service(service: &ServiceSpec) -> Result<(), Fault> {
    let fault = |field: &str, message: String| Err((field.to_string(), message));
    if !is_image_name(&service.image) {
        return fault(".image", SpecFault::of_image("", &service.image).message);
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
    if let Some(name) = service.overridden_secret_variable() {
        let message = "the variable comes from a secret, so it cannot have a plain value too";
        return fault(&format!(".environment.{}", short(name)), message.into());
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
    if service.container.options().backup.is_some() {
        return fault(".container.network.task.backup", "only a peer can define a backup task".into());
    }
    if service.container.options().build {
        return fault(".container.network.task.build", "only a peer can define the task of a build".into());
    }
    if let Some(message) = service.follow_image_fault() {
        return fault(".metadata.options.follow_image_ms", message.into());
    }
    if service.is_provider_task() {
        return fault(".container.network.task.provider", "only a peer can define the task of a provider".into());
    }
    if let Some((field, message)) = service.volume_options_fault().or_else(|| service.routes_fault()) {
        return fault(&format!(".metadata.options.{field}"), message);
    }
    if let Some((key, message)) = service.options().drill.as_ref().and_then(|drill| drill.fault(service)) {
        return fault(&format!(".metadata.options.drill.{key}"), message);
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

/// Truncates client input to 64 characters and escapes it, so that it is safe to print on a terminal.
fn short(text: &str) -> String {
    let mut short: String = text.chars().take(64).flat_map(char::escape_default).collect();
    if text.chars().nth(64).is_some() {
        short.push('…');
    }
    short
}

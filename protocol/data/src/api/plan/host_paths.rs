//! The note on the host paths in which a service keeps data.

use crate::api::findings::{Finding, only_machine};
use crate::api::listed;
use crate::model::{AppSpec, Mode, ServiceSpec};

/// The notes on the services that can move away from a writable host path.
pub(super) fn notes(spec: &AppSpec) -> impl Iterator<Item = String> {
    spec.services
        .iter()
        .filter(|(_, service)| !service.accepts(Finding::LOCAL_DATA))
        .filter_map(|(name, service)| note(name, service))
}

fn note(name: &str, service: &ServiceSpec) -> Option<String> {
    let paths = listed(service.container.mounts.host_data().map(|path| path.escape_debug().to_string()));
    if paths.is_empty() || service.mode == Mode::Global || only_machine(service).is_some() {
        return None;
    }
    let placement = match service.schedule {
        Some(_) => "each run can start on another one",
        None => "a task prefers its last machine, but one that moves leaves that data behind",
    };
    Some(format!(
        "{name} writes to {paths} on its machine: {placement}. Unless all machines share that path, use a named volume \
         or a constraint"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::Bind;

    #[test]
    fn only_a_service_that_can_move_has_a_note() {
        let mut db = ServiceSpec::default();
        db.container.mounts.binds.push(Bind { host: "/srv/db".into(), path: "/db".into(), ..Bind::default() });
        assert!(note("db", &db).unwrap().starts_with("db writes to /srv/db on its machine"));
        assert_eq!(note("db", &ServiceSpec { mode: Mode::Global, ..db.clone() }), None);
        db.constraints.push("node.hostname == m1".parse().unwrap());
        assert_eq!(note("db", &db), None);
    }
}

//! Tells a new version of an app from another project that has the same name by accident.
//!
//! An app without a name takes that of its directory, and many projects have a directory such as `docker`.

use crate::api::listed;
use crate::model::{AppSpec, ServiceSpec};

/// The hint for [`other_project`].
pub const NAME_THE_APP: &str = "add `name:` to the Compose file: another name deploys both projects, and the same name \
                                replaces the deployed one";

/// Returns a message if `then` appears to be another project than the deployed app `now`.
///
/// Any common service, port or volume shows that they are one project. More is needed if the app is known to have come
/// from another file: a service with the same image, and no exchange of one service for an unrelated one.
pub fn other_project(app: &str, now: &AppSpec, then: &AppSpec, is_from_elsewhere: bool) -> Option<String> {
    let continues = |(name, old): (&String, &ServiceSpec), (new_name, new): (&String, &ServiceSpec)| {
        (name == new_name || shares_port_or_volume(old, new))
            && (!is_from_elsewhere || image(app, name, old) == image(app, new_name, new))
    };
    let is_continued = |old: &(&String, &ServiceSpec)| then.services.iter().any(|new| continues(*old, new));
    let (kept, lost): (Vec<_>, Vec<_>) = now.services.iter().partition(is_continued);
    let removes = lost.iter().any(|(name, _)| !then.services.contains_key(*name));
    let adds = then.services.iter().any(|new| !now.services.iter().any(|old| continues(old, new)));
    let is_other = !lost.is_empty() && (kept.is_empty() || (is_from_elsewhere && removes && adds));
    is_other.then(|| {
        let lost = listed(lost.into_iter().map(|(name, _)| name.clone()));
        format!("the app name {app} comes from the directory, and another project with the services {lost} has it")
    })
}

fn shares_port_or_volume(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let mut ports = one.ports.iter().filter_map(|port| port.host);
    let mut volumes = one.container.mounts.volumes.iter().filter(|volume| volume.name.is_some());
    ports.any(|host| other.ports.iter().any(|port| port.host == Some(host)))
        || volumes.any(|volume| other.container.mounts.volumes.iter().any(|same| same.name == volume.name))
}

/// The last part of an image's repository. It is `None` for an image that is built under the name of its service.
fn image<'a>(app: &str, name: &str, service: &'a ServiceSpec) -> Option<&'a str> {
    let repository = service.image.split('@').next()?.rsplit('/').next()?.split(':').next()?;
    (!repository.eq_ignore_ascii_case(&format!("{app}-{name}"))).then_some(repository)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::PortSpec;

    /// Parses services of the form `NAME=IMAGE` or `NAME=IMAGE=PORT`.
    fn spec(text: &str) -> AppSpec {
        let service = |word: &str| {
            let parts: Vec<&str> = word.split('=').collect();
            let port = parts.get(2).map(|port| PortSpec { host: port.parse().ok(), ..PortSpec::default() });
            let ports = port.into_iter().collect();
            (parts[0].to_string(), ServiceSpec { image: parts[1].into(), ports, ..ServiceSpec::default() })
        };
        AppSpec { services: text.split(' ').map(service).collect(), single_run: false }
    }

    #[test]
    fn a_project_is_recognized_by_what_continues() {
        // The results are for an unknown origin, and for an app that came from another file.
        for (now, then, expected) in [
            ("shop=host", "blog=host", [true, true]),
            ("web=r.example/lib/web:1", "web=web:2", [false, false]),
            ("web=web db=postgres", "web=web", [false, false]),
            ("web=web", "web=web db=postgres", [false, false]),
            ("web=web db=postgres", "web=web db=mariadb", [false, false]),
            ("web=web=80", "front=web=80", [false, false]),
            ("web=docker-web:build-01=80", "front=docker-front=80", [false, false]),
            ("web=shop=80", "web=blog=80", [false, true]),
            ("shop=shop db=postgres", "blog=blog db=postgres", [false, true]),
        ] {
            let is_other = |elsewhere| other_project("docker", &spec(now), &spec(then), elsewhere).is_some();
            assert_eq!([false, true].map(is_other), expected, "{now} to {then}");
        }
    }
}

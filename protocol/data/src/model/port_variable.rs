//! Decides a task's variable `PORT`.
//!
//! The service's value wins, and then the image's, if that is the target of an entry in `ports` or there is no entry.
//! Otherwise `PORT` is the port of the first entry. Only the executor knows the image, so the brain sets that default
//! and tells the executor which values of the image replace it.

use std::collections::BTreeMap;

use super::ports::{numbers, numbers_text};
use super::{NetworkMode, PortSpec, TaskSpec};

#[doc(hidden)]
pub const PORT: &str = "PORT";
/// The targets of the entries, as `80,3000-3010`, or nothing if there is no entry. The executor removes this variable.
#[doc(hidden)]
pub const IMAGE_PORTS: &str = "RIALTO_IMAGE_PORTS";

/// The entries of `ports`. A service without any has one implicit port, which is not among them.
#[doc(hidden)]
pub fn entries(ports: &[PortSpec]) -> &[PortSpec] {
    match ports {
        [only] if only.container == 0 && only.host.is_none() && only.name.is_none() => &[],
        all => all,
    }
}

/// Whether a task without an address of its own must listen on a port that its service does not state.
pub(crate) fn is_picked(mode: NetworkMode, ports: &[PortSpec]) -> bool {
    // On a machine without a task network, the task listens on the published port instead of the target.
    let is_moved = |port: &PortSpec| mode == NetworkMode::Task && port.host != Some(port.container);
    entries(ports).iter().any(|port| port.host.is_none() || is_moved(port))
}

/// Sets `PORT` for a task whose first port is `first`.
#[doc(hidden)]
pub fn assign(task: &mut TaskSpec, mode: NetworkMode, ports: &[PortSpec], first: u16) {
    if task.address.is_none() && is_picked(mode, ports) {
        task.environment.insert(PORT.into(), first.to_string());
    } else if let Some(own) = task.environment.get(PORT).cloned() {
        if task.address.is_none() {
            listen_elsewhere(&mut task.environment, &mut task.listens, &first.to_string(), &own);
        }
    } else {
        let targets: Vec<String> =
            entries(ports).iter().map(|port| numbers_text(port.container, port.following)).collect();
        task.environment.extend([(PORT.into(), first.to_string()), (IMAGE_PORTS.into(), targets.join(","))]);
    }
}

/// Lets the image's value replace the default. `image` has the image's variables as `NAME=VALUE`, and `environment`
/// and `listens` start as those of `task`.
pub fn prefer_image(
    task: &TaskSpec,
    image: &[String],
    environment: &mut BTreeMap<String, String>,
    listens: &mut Vec<u16>,
) {
    let Some(targets) = environment.remove(IMAGE_PORTS) else { return };
    let Some(own) = image.iter().rev().find_map(|line| line.strip_prefix("PORT=")) else { return };
    let has_it = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (Ok(first), Ok(last), Ok(own)) = (first.parse::<u16>(), last.parse::<u16>(), own.parse::<u16>()) else {
            return false;
        };
        numbers(first, last.saturating_sub(first)).contains(&own)
    };
    if (targets.is_empty() || targets.split(',').any(has_it))
        && let Some(default) = environment.insert(PORT.into(), own.into())
        && task.address.is_none()
    {
        listen_elsewhere(environment, listens, &default, own);
    }
}

/// On the host network, a program that obeys `own` does not open `default`, so no check may wait for that port.
fn listen_elsewhere(environment: &mut BTreeMap<String, String>, listens: &mut Vec<u16>, default: &str, own: &str) {
    if own == default {
        return;
    }
    listens.retain(|port| port.to_string() != default);
    if let Some(host) = environment.get_mut(&format!("RIALTO_PORT_{own}"))
        && host.as_str() == default
    {
        *host = own.into();
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// An entry's published port and target.
    type Entry = (Option<u16>, u16);
    const NO_ENTRY: &[Entry] = &[(None, 0)];
    const PICKED: u16 = 20_001;

    /// The task that the brain and then the executor make of the values in a file and in an image.
    fn task(mode: NetworkMode, has_address: bool, ports: &[Entry], file: &str, image: &str) -> TaskSpec {
        let port = |&(host, container): &Entry| PortSpec { host, container, ..PortSpec::default() };
        let first = if has_address { ports[0].1 } else { ports[0].0.unwrap_or(PICKED) };
        let address = has_address.then_some(Ipv4Addr::LOCALHOST);
        let mut task = TaskSpec { address, listens: vec![first], ..TaskSpec::default() };
        task.environment.extend((!file.is_empty()).then(|| (PORT.to_string(), file.to_string())));
        assign(&mut task, mode, &ports.iter().map(port).collect::<Vec<_>>(), first);
        let image: Vec<String> = (!image.is_empty()).then(|| format!("PORT={image}")).into_iter().collect();
        prefer_image(&task.clone(), &image, &mut task.environment, &mut task.listens);
        assert!(!task.environment.contains_key(IMAGE_PORTS));
        task
    }

    #[test]
    fn the_file_wins_and_then_an_image_whose_port_is_a_target() {
        let ports = [(Some(4000), 4000), (None, 3000)];
        for (file, image, expected) in
            [("", "", "4000"), ("", "3000", "3000"), ("", "80", "4000"), ("", "x", "4000"), ("81", "3000", "81")]
        {
            let task = task(NetworkMode::Task, true, &ports, file, image);
            assert_eq!((task.environment[PORT].as_str(), task.listens), (expected, vec![4000]), "{file}, {image}");
        }
    }

    #[test]
    fn on_the_host_network_only_a_picked_port_overrides_them() {
        for (ports, file, image, expected, is_awaited) in [
            (NO_ENTRY, "", "", "20001", true),
            (NO_ENTRY, "", "3000", "3000", false),
            (NO_ENTRY, "3100", "3000", "3100", false),
            (&[(Some(80), 80)], "3100", "", "3100", false),
            (&[(Some(80), 80)], "", "3000", "80", true),
            (&[(None, 3000)], "3100", "3000", "20001", true),
            (&[(None, 3000)], "", "3000", "20001", true),
            (&[(Some(80), 80), (None, 81)], "3100", "", "80", true),
        ] {
            let task = task(NetworkMode::Host, false, ports, file, image);
            let actual = (task.environment[PORT].as_str(), !task.listens.is_empty());
            assert_eq!(actual, (expected, is_awaited), "{ports:?}, {file}, {image}");
        }
    }

    #[test]
    fn without_a_task_network_the_task_listens_on_the_published_port() {
        assert_eq!(task(NetworkMode::Task, false, &[(Some(8080), 80)], "80", "80").environment[PORT], "8080");
    }

    #[test]
    fn a_target_may_be_inside_a_range() {
        let mut task = TaskSpec { address: Some(Ipv4Addr::LOCALHOST), ..TaskSpec::default() };
        let range = PortSpec { container: 3000, host: Some(3000), following: 500, ..PortSpec::default() };
        assign(&mut task, NetworkMode::Task, &[range], 3000);
        prefer_image(&task.clone(), &["PORT=3500".into()], &mut task.environment, &mut task.listens);
        assert_eq!(task.environment[PORT], "3500");
    }
}

//! Parses `routing`, `canary_share` and `error_limit` of `x-rialto`, and checks the options that depend on requests.

use std::collections::BTreeMap;

use super::keys;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Position};
use crate::model::options::Routing;
use crate::model::traffic::{ErrorLimit, WHOLE_PPM};
use crate::model::{AppSpec, ServiceSpec};

/// The keys of `x-rialto` that [`check`] can reject.
const CHECKED: [&str; 3] = ["autoscale", "canary_share", "error_limit"];

/// By service and key, the position of a value.
pub type Places = BTreeMap<(String, &'static str), Position>;

/// Parses the keys of `x-rialto`.
pub fn read(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, service: &mut ServiceSpec) {
    let mut options = service.options().clone();
    if let Some(entry) = level.remove("routing") {
        options.routing = reader.value(&entry.value, &join(path, "routing"), routing).unwrap_or_default();
    }
    if let Some(entry) = level.remove("canary_share") {
        options.canary_share = reader.value(&entry.value, &join(path, "canary_share"), share);
    }
    if let Some(entry) = level.remove("error_limit") {
        options.error_limit = error_limit(reader, entry.value, &join(path, "error_limit"));
    }
    service.set_options(options);
}

/// Whether `deploy` asks for failed rollouts to pause. The parsed policy cannot tell that from the default.
pub fn asks_for_pause(deploy: Option<&Entry>) -> bool {
    deploy.and_then(|deploy| deploy.value.get("update_config")?.get("failure_action")?.scalar()) == Some("pause")
}

/// Makes a rollout that exceeds its error limit pause.
pub fn pause_on_errors(service: &mut ServiceSpec) {
    let mut options = service.options().clone();
    options.error_limit.iter_mut().for_each(|limit| limit.pause = true);
    service.set_options(options);
}

fn error_limit(reader: &mut Reader, node: Node, path: &str) -> Option<ErrorLimit> {
    if node.scalar().is_some() {
        return reader.value(&node, path, rate).map(ErrorLimit::new);
    }
    let place = node.place;
    let level = reader.level(node, path, &keys::ERROR_LIMIT)?;
    let Some(entry) = level.get("rate") else {
        reader.error_with_hint(place, path, "rate is required", Some("use {rate: 5%, min_requests: 20}".into()));
        return None;
    };
    let mut limit = ErrorLimit::new(reader.value(&entry.value, &join(path, "rate"), rate)?);
    if let Some(entry) = level.get("min_requests") {
        let read =
            |text: &str| text.parse::<u32>().map_err(|_| format!("invalid number of requests '{}'", shown(text)));
        limit.min_requests = reader.value(&entry.value, &join(path, "min_requests"), read)?;
    }
    Some(limit)
}

fn routing(text: &str) -> Result<Routing, String> {
    match text {
        "near" => Ok(Routing::Near),
        "any" => Ok(Routing::Any),
        other => Err(format!("invalid value '{}'; expected near or any", shown(other))),
    }
}

/// Parses `10%` or `10`.
fn share(text: &str) -> Result<u8, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim_end();
    number.parse().map_err(|_| format!("invalid share '{}'; use a whole percentage, such as 10%", shown(text)))
}

/// Parses `5%` or `0.05` into millionths.
fn rate(text: &str) -> Result<u32, String> {
    let (number, whole) = text.strip_suffix('%').map_or((text, 1.0), |number| (number.trim_end(), 100.0));
    match number.parse::<f64>() {
        Ok(rate) if (0.0..whole).contains(&rate) => Ok((rate / whole * f64::from(WHOLE_PPM)).round() as u32),
        _ => Err(format!("invalid rate '{}'; use a percentage below 100%, such as 5%", shown(text))),
    }
}

/// The positions of the values that [`check`] can reject.
pub fn places(services: &[Entry]) -> Places {
    let place = |entry: &Entry, key| Some(((entry.key.clone(), key), entry.value.get("x-rialto")?.get(key)?.place));
    services.iter().flat_map(|entry| CHECKED.map(|key| place(entry, key))).flatten().collect()
}

/// Checks the options against the routes and the dependencies of the whole app.
pub fn check(reader: &mut Reader, places: &Places, services: &mut BTreeMap<String, ServiceSpec>) {
    let spec = AppSpec { services: std::mem::take(services), single_run: false };
    if let Some((name, key, message)) = spec.traffic_fault()
        && let Some(place) = places.get(&(name.to_string(), key))
    {
        reader.error(*place, &format!("services.{name}.x-rialto.{key}"), message);
    }
    *services = spec.services;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;

    const ROUTE: &str = "routes: [{host: shop.test, port: 80}]";
    const SLEEPS: &str = "autoscale: {min: 0, max: 1}";

    /// Parses services that are given as a name, its keys in `x-rialto` and its other keys. An error is its first message.
    fn app(services: &[(&str, &[&str], &str)]) -> Result<AppSpec, String> {
        let line = |(name, extension, others): &(&str, &[&str], &str)| {
            format!("  {name}: {{image: host, x-rialto: {{{}}}, {others}}}\n", extension.join(", "))
        };
        let text = format!("services:\n{}", services.iter().map(line).collect::<String>());
        parse(&text, "app.yaml").map(|file| file.spec).map_err(|problems| problems[0].message.clone())
    }

    #[test]
    fn an_error_limit_rolls_back_unless_the_file_asks_for_a_pause() {
        for (limit, deploy, rate_ppm, min_requests, pause) in [
            ("5%", "", 50_000, 20, false),
            ("{rate: 0.005, min_requests: 7}", "deploy: {update_config: {monitor: 1m}}", 5_000, 7, false),
            ("0%", "deploy: {update_config: {failure_action: pause}}", 0, 20, true),
        ] {
            let spec = app(&[("web", &[ROUTE, &format!("error_limit: {limit}")], deploy)]).unwrap();
            assert_eq!(
                spec.services["web"].options().error_limit,
                Some(build!(ErrorLimit { rate_ppm, min_requests, pause }))
            );
        }
    }

    #[test]
    fn a_target_for_requests_replaces_the_default_cpu_target() {
        for (more, cpu_percent) in [("", 0), (", cpu: 50%", 50)] {
            let spec = app(&[("web", &[ROUTE, &format!("autoscale: {{max: 3, requests: 8{more}}}")], "")]).unwrap();
            let policy = spec.services["web"].autoscale.unwrap();
            assert_eq!((policy.requests, policy.cpu_percent), (Some(8), cpu_percent));
        }
    }

    #[test]
    fn rollout_options_need_a_route_and_sound_values() {
        for (extension, message) in [
            (&["canary: 1", "canary_share: 10%"][..], "needs a route"),
            (&[ROUTE, "canary_share: 10%"], "needs canaries"),
            (&[ROUTE, "canary: 1", "canary_share: 100%"], "from 1% to 99%"),
            (&[ROUTE, "canary: 1", "canary_share: 0.1"], "whole percentage"),
            (&["error_limit: 5%"], "needs a route"),
            (&[ROUTE, "error_limit: 5"], "invalid rate"),
            (&[ROUTE, "error_limit: {min_requests: 5}"], "rate is required"),
            (&[ROUTE, "error_limit: {rate: 5%, min_requests: 0}"], "at least 1"),
        ] {
            let error = app(&[("web", extension, "")]).unwrap_err();
            assert!(error.contains(message), "{extension:?}: {error}");
        }
    }

    #[test]
    fn a_service_without_a_route_sleeps_only_behind_others_that_do() {
        let db: (&str, &[&str], &str) = ("db", &[SLEEPS, "singleton: strict"], "");
        let web: (&str, &[&str], &str) = ("web", &[ROUTE, SLEEPS], "depends_on: [db]");
        let spec = app(&[db, web, ("migrate", &[], "depends_on: [db], restart: 'no'")]).unwrap();
        assert_eq!(spec.services["db"].replicas, 1, "0 would mean that a user has stopped it");
        assert!(app(&[db, ("proxy", &[ROUTE, "sidecar_of: api"], "depends_on: [db]"), ("api", &[SLEEPS], "")]).is_ok());
        let error = app(&[db, web, ("worker", &[], "depends_on: [web]")]).unwrap_err();
        assert_eq!(error, "db could never sleep, because worker depends on it and never sleeps");
        assert!(app(&[db]).unwrap_err().contains("needs a route"));
    }

    #[test]
    fn routing_is_near_or_any_and_changes_no_revision() {
        let web = |extension: &[&str]| app(&[("web", extension, "")]).map(|spec| spec.services["web"].clone());
        let any = web(&["routing: any"]).unwrap();
        assert_eq!((any.options().routing, any.revision()), (Routing::Any, web(&[]).unwrap().revision()));
        assert_eq!(web(&["routing: near"]), web(&[]));
        assert!(web(&["routing: far"]).unwrap_err().contains("near"));
    }
}

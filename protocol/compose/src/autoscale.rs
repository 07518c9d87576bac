//! Parses `x-rialto.autoscale`.

use super::extension::duration;
use super::keys;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::service::replicas;
use super::tree::Node;
use crate::model::ServiceSpec;
use crate::model::autoscale::{Autoscale, CPU_PERCENT_DEFAULT, CPU_PERCENT_MAX, REQUESTS_MAX, SCALE_DOWN_DELAY_MS_MAX};

/// A number without a percent sign is a percentage from this value on. A smaller one may be meant as a factor.
const BARE_PERCENT_MIN: u64 = 10;

/// Parses the policy and sets the initial size. The service's other options must have been parsed.
pub fn read(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec) {
    let place = node.place;
    service.autoscale = policy(reader, node, path);
    match service.autoscale_fault() {
        Some(fault) => {
            reader.error(place, path, fault);
            service.autoscale = None;
        }
        None => service.keep_size(None),
    }
}

fn policy(reader: &mut Reader, node: Node, path: &str) -> Option<Autoscale> {
    let place = node.place;
    let level = reader.level(node, path, &keys::AUTOSCALE)?;
    let mut number = |key: &str, read: fn(&str) -> Result<u32, String>| {
        level.get(key).map(|entry| reader.value(&entry.value, &join(path, key), read))
    };
    let (min, max, cpu) = (number("min", replicas), number("max", replicas), number("cpu", cpu_percent));
    let requests = number("requests", requests);
    let idle_ms = level.get("idle").and_then(|entry| reader.value(&entry.value, &join(path, "idle"), duration));
    let delay = level.get("scale_down_delay");
    let delay = delay.and_then(|entry| reader.value(&entry.value, &join(path, "scale_down_delay"), delay_ms));
    if max.is_none() {
        reader.error_with_hint(place, path, "max is required", Some("use {min: 2, max: 10, cpu: 70%}".into()));
    }
    let (requests, cpu_default) = match requests {
        Some(requests) => (Some(requests?), 0),
        None => (None, CPU_PERCENT_DEFAULT),
    };
    let policy = Autoscale::new(min.unwrap_or(Some(1))?, max??, cpu.unwrap_or(Some(cpu_default))?);
    Some(build!(Autoscale { scale_down_delay_ms: delay, requests, idle_ms, ..policy }))
}

fn requests(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(count @ 1..=REQUESTS_MAX) => Ok(count),
        _ => Err(format!("invalid number of requests '{}'; expected 1 to {REQUESTS_MAX}", shown(text))),
    }
}

fn delay_ms(text: &str) -> Result<u64, String> {
    let ms = duration(text)?;
    if ms > SCALE_DOWN_DELAY_MS_MAX { Err(format!("the delay '{}' exceeds one day", shown(text))) } else { Ok(ms) }
}

/// Parses a share of the reserved CPU, written as `70%`, `70` or `0.7`.
fn cpu_percent(text: &str) -> Result<u32, String> {
    let (number, has_sign) = text.strip_suffix('%').map_or((text, false), |number| (number.trim_end(), true));
    let text = shown(text);
    let invalid = || {
        format!(
            "invalid CPU target '{text}'; use a whole percentage of the reserved CPU, from 1% to {CPU_PERCENT_MAX}%"
        )
    };
    // A number of cores has the same syntax, and is read in thousandths.
    let thousandths = super::quantity::cpus(number).map_err(|_| invalid())?;
    let per_percent = match thousandths / 1_000 {
        _ if has_sign => 1_000,
        0 => 10,
        BARE_PERCENT_MIN.. => 1_000,
        _ => {
            let factor = thousandths / 10;
            return Err(format!("the CPU target '{text}' is ambiguous; add a percent sign: {text}% or {factor}%"));
        }
    };
    let percent = u32::try_from(thousandths / per_percent).ok().filter(|_| thousandths.is_multiple_of(per_percent));
    percent.filter(|percent| *percent <= CPU_PERCENT_MAX).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;

    #[test]
    fn a_target_is_a_percentage_or_a_fraction() {
        for (text, percent) in
            [("70", 70), ("70%", 70), ("70 %", 70), ("0.7", 70), (".05", 5), ("70.0", 70), ("5%", 5), ("150", 150)]
        {
            assert_eq!(cpu_percent(text), Ok(percent), "{text}");
        }
        for text in ["1", "1.0", "1.5", "9"] {
            assert!(cpu_percent(text).unwrap_err().contains("ambiguous"), "{text}");
        }
        for text in ["", "%", "0", "0%", "-70", "0.7%", "0.705", "70.5", "500m", "1001", "7e1", "70%%", "high"] {
            assert!(cpu_percent(text).unwrap_err().starts_with("invalid"), "{text}");
        }
    }

    fn file(options: &str, extension: &str) -> String {
        format!("services:\n  web:\n    image: host\n    x-rialto: {{{extension}}}\n    {options}\n")
    }

    #[test]
    fn the_service_starts_within_its_bounds() {
        for (options, replicas) in [("", 2), ("scale: 3", 3), ("scale: 9", 5), ("scale: 0", 0)] {
            let app = parse(&file(options, "autoscale: {min: 2, max: 5}"), "app.yaml").unwrap();
            let web = &app.spec.services["web"];
            assert_eq!((web.replicas, web.autoscale), (replicas, Some(Autoscale::new(2, 5, 80))), "{options}");
        }
    }

    #[test]
    fn each_mistake_is_reported_once_with_its_position() {
        for (options, extension, column, message) in [
            ("", "autoscale: {min: 2}", 27, "max is required"),
            ("", "autoscale: {min: 3, max: 2}", 27, "less than min"),
            ("", "autoscale: {min: 0, max: 2}", 27, "needs a route"),
            ("", "autoscale: {min: 0, max: 0}", 27, "max must be at least 1"),
            ("", "autoscale: {max: 2, idle: 1m}", 27, "set min: 0"),
            ("", "autoscale: {max: 2, requests: 0}", 46, "invalid number of requests"),
            ("", "autoscale: {max: 2, requests: 5}", 27, "needs a route"),
            ("", "autoscale: {max: 2, cpu: 1}", 41, "1% or 100%"),
            ("", "autoscale: {max: 2, scale_down_delay: 2d}", 54, "exceeds one day"),
            ("", "autoscale: true", 27, "expected a mapping"),
            ("restart: on-failure", "autoscale: {max: 2}", 27, "a job"),
            ("", "autoscale: {max: 2}, schedule: '0 3 * * *'", 27, "a job"),
            ("deploy: {mode: global}", "autoscale: {max: 2}", 27, "a global service"),
            ("", "autoscale: {max: 2}, gang: true", 27, "a gang"),
            ("", "autoscale: {max: 2}, singleton: strict", 27, "a strict singleton"),
        ] {
            let problems = parse(&file(options, extension), "app.yaml").unwrap_err();
            let [problem] = &problems[..] else { panic!("{extension}: {problems:?}") };
            assert!(problem.message.contains(message), "{extension}: {problem:?}");
            assert_eq!((problem.line, problem.column), (4, column), "{extension}");
        }
    }
}

//! `rialto advise`: recommends reservations from measured use, and scores that recommendation on a trace.

mod spreadsheet;

use std::path::Path;

use rialto_client::Client;
use rialto_protocol::api::{Advice, ServiceAdvice};
use rialto_protocol::model::Resources;
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_sizing::trace::{self, Score, Scores};

use crate::args::{Advise, Format};
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::{amounts, human, table};

const HEADER: [&str; 8] = ["SERVICE", "TASKS", "RESOURCE", "RESERVED", "USED", "RECOMMENDED", "MEASURED", "NOTE"];
const RESOURCES: [&str; 2] = [CPU_MILLIS, MEMORY_BYTES];
const MIB: u64 = 1 << 20;

pub async fn advise(client: &Client, out: Output, args: Advise) -> Result<(), Failure> {
    if args.patch && out.format == Format::Json {
        return Err(Failure::usage("--patch prints a Compose file, so it cannot be combined with -o json"));
    }
    let advice = client.advice(args.app.as_deref()).await?.data;
    if args.patch {
        return out.text(&patch(&advice)?);
    }
    if advice.services.is_empty() && out.format == Format::Table {
        report("no services");
    }
    out.data(&advice, || format(&advice))
}

fn format(advice: &Advice) -> String {
    if advice.services.is_empty() {
        return String::new();
    }
    let rows: Vec<Vec<String>> = advice.services.iter().flat_map(lines).collect();
    let table = table::table(&HEADER, &["NOTE"], &rows);
    if advice.services.iter().all(|row| row.recommended.0.is_empty()) {
        return table;
    }
    let total = |all: &Resources| {
        format!("{} cpus and {}", human::cores(all.get(CPU_MILLIS)), human::bytes(all.get(MEMORY_BYTES)))
    };
    let machines = match advice.machines_freed {
        0 => "frees no whole machine".into(),
        freed @ 1.. => format!("frees {}", human::count(freed.unsigned_abs(), "machine")),
        freed => format!("takes {}", human::count(freed.unsigned_abs(), "more machine")),
    };
    let (before, after) = (total(&advice.reserved), total(&advice.recommended));
    format!("{table}\nThe tasks reserve {before}. The recommendation is {after}, which {machines}.\n")
}

/// One line for each resource of a service.
fn lines(row: &ServiceAdvice) -> [Vec<String>; 2] {
    let measured = match human::seconds(row.observed_ms / 1_000) {
        _ if row.used.0.is_empty() => "not yet".into(),
        time if row.provisional => time + " (provisional)",
        time => time,
    };
    RESOURCES.map(|name| {
        let cell = |all: &Resources| all.0.get(name).map_or("-".into(), |amount| amounts::show_one(name, *amount).1);
        let once = |text: String| if name == CPU_MILLIS { text } else { String::new() };
        vec![
            format!("{}.{}", row.app, row.service),
            once(row.tasks.to_string()),
            amounts::show_one(name, 0).0.into(),
            cell(&row.reserved),
            cell(&row.used),
            cell(&row.recommended),
            once(measured.clone()),
            once(row.remarks.join("; ")),
        ]
    })
}

/// A Compose override file with the recommendations for one app.
fn patch(advice: &Advice) -> Result<String, Failure> {
    if advice.services.windows(2).any(|pair| pair[0].app != pair[1].app) {
        return Err(Failure::usage("an override file belongs to one app, but the namespace has several")
            .hint("name the app: rialto advise APP --patch"));
    }
    let services: String = advice.services.iter().filter(|row| !row.automatic).filter_map(service_patch).collect();
    if services.is_empty() {
        return Err(Failure::new(Exit::Failed, "no service has a recommendation to apply")
            .hint("a service gets one about a minute after it starts; one with resources: auto needs no patch"));
    }
    Ok(format!(
        "# Reservations recommended by rialto advise. Memory has two keys, which must agree.\nservices:\n{services}"
    ))
}

fn service_patch(row: &ServiceAdvice) -> Option<String> {
    let bytes = *row.recommended.0.get(MEMORY_BYTES)?;
    let memory = if bytes.is_multiple_of(MIB) { format!("{}M", bytes / MIB) } else { format!("{bytes}b") };
    let cpus = row.recommended.0.get(CPU_MILLIS).map(|millis| format!("cpus: \"{}\", ", human::cores(*millis)));
    let note = if row.provisional { " # provisional: measured for less than a day" } else { "" };
    // A JSON string is also a YAML string, whatever the name looks like.
    let (name, cpus) = (serde_json::Value::from(row.service.as_str()), cpus.unwrap_or_default());
    Some(format!(
        "  {name}:{note}\n    mem_reservation: {memory}\n    deploy:\n      resources:\n        \
         reservations: {{{cpus}memory: {memory}}}\n"
    ))
}

/// Scores the recommendation on a trace. It needs no peer.
pub fn score(out: Output, path: &Path) -> Result<(), Failure> {
    let file = std::fs::read(path).map_err(|error| {
        let exit = if error.kind() == std::io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        Failure::new(exit, format!("cannot read {}: {error}", path.display()))
    })?;
    let refused = |cause: String| Failure::new(Exit::Refused, format!("{}: {cause}", path.display()));
    let text = spreadsheet::to_plain(&file).map_err(refused)?;
    let scores = trace::score(&text).map_err(|error| refused(error.to_string()))?;
    out.data(&scores, || format_scores(&scores))
}

fn format_scores(scores: &Scores) -> String {
    let line = |(name, score): (&str, Option<Score>)| {
        let fractions = score.map(|score| [score.slack, score.overrun, score.reserved_slack])?;
        Some([name.to_string()].into_iter().chain(fractions.map(|one| format!("{:.1}%", one * 100.0))).collect())
    };
    let rows: Vec<Vec<String>> =
        [("cpus", scores.cpu), ("memory", scores.memory)].into_iter().filter_map(line).collect();
    table::table(&["RESOURCE", "SLACK", "OVERRUN", "SLACK AS RESERVED"], &[], &rows)
}

#[cfg(test)]
mod tests {
    use rialto_protocol::compose::{self, NoInputs, Options, Source};
    use serde_json::json;

    use super::*;

    fn advice() -> Advice {
        let row = |service: &str, used, recommended, provisional: bool| {
            json!({
                "app": "shop", "service": service, "tasks": 4, "reserved": Resources::of(2_000, 4_096 * MIB), "used": used,
                "recommended": recommended, "observed_ms": if provisional { 600_000 } else { 259_200_000 },
                "provisional": provisional, "automatic": false, "remarks": [],
            })
        };
        let services = [
            row("web", json!(Resources::of(400, 600 * MIB)), json!(Resources::of(440, 630 * MIB)), false),
            row("null", json!(Resources::of(10, 9 * MIB)), json!({"memory_bytes": 10_000_000}), true),
            row("new", json!({}), json!({}), false),
        ];
        let (reserved, recommended) = (Resources::of(24_000, 48 << 30), Resources::of(17_760, 19 << 30));
        let advice =
            json!({"services": services, "reserved": reserved, "recommended": recommended, "machines_freed": 2});
        serde_json::from_value(advice).unwrap()
    }

    #[test]
    fn each_resource_of_a_service_has_a_line() {
        let expected = "\
SERVICE    TASKS  RESOURCE  RESERVED  USED     RECOMMENDED  MEASURED
shop.web   4      cpus      2         0.4      0.44         3d
shop.web          memory    4 GiB     600 MiB  630 MiB
shop.null  4      cpus      2         0.01     -            10m (provisional)
shop.null         memory    4 GiB     9 MiB    9.5 MiB
shop.new   4      cpus      2         -        -            not yet
shop.new          memory    4 GiB     -        -

The tasks reserve 24 cpus and 48 GiB. The recommendation is 17.76 cpus and 19 GiB, which frees 2 machines.
";
        assert_eq!(format(&advice()), expected);
    }

    #[test]
    fn the_patch_overrides_either_form_of_a_reservation() {
        let base = "name: shop
services:
  web: {image: host, mem_reservation: 4g}
  'null': {image: host, deploy: {resources: {reservations: {cpus: 2, memory: 4g}}}}
  new: {image: host}
";
        let files = [("compose.yaml", base.to_string()), ("sizes.yaml", patch(&advice()).unwrap())];
        let sources = files.map(|(name, text)| Source { name: name.into(), text });
        let services = compose::load_files(sources.into(), &Options::default(), &NoInputs).unwrap().spec.services;
        assert_eq!(services["web"].need(), Resources::of(440, 630 * MIB));
        assert_eq!(services["null"].need(), Resources::of(2_000, 10_000_000));
        assert_eq!(services["new"].reservations, Resources::default());
    }

    #[test]
    fn memory_meets_its_targets_on_the_trace_of_google() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/traces/google-usage/usage.csv");
        let Ok(text) = std::fs::read_to_string(&path) else {
            return rialto_test_support::skip(format!("{} is missing", path.display()));
        };
        let memory = trace::score(&text).unwrap().memory.unwrap();
        assert!(memory.slack <= 0.24 && memory.overrun <= 0.03, "{memory:?}");
    }

    #[test]
    fn a_patch_needs_one_app_and_a_recommendation() {
        let mut advice = advice();
        advice.services[2].app = "other".into();
        assert!(patch(&advice).is_err());
        advice.services[2].app = "shop".into();
        advice.services[..2].iter_mut().for_each(|row| row.automatic = true);
        assert!(patch(&advice).is_err());
    }
}

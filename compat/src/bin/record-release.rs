//! Records the fixtures of a release with its binaries. Needs root.
//!
//! Usage: `record-release BINARIES OUTPUT [data] [cli] [http] [http-4] [http-5]`. Without a part, it records all.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use rialto_compat::facts::Facts;
use rialto_compat::{cluster, commands, data, routes, settings};

/// The HTTP scenario runs several times, and a fact is kept only if every run shows it.
const HTTP_RUNS: usize = 3;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [binaries, output, parts @ ..] = &arguments[..] else {
        bail!("usage: record-release BINARIES OUTPUT [data] [cli] [http] [http-4] [http-5]");
    };
    let (binaries, output) = (cluster::binaries_in(Path::new(binaries))?, &std::path::absolute(output)?);
    fs::create_dir_all(output)?;
    let all = ["data", "cli", "http", "http-4", "http-5"].map(String::from);
    for part in if parts.is_empty() { &all } else { parts } {
        match part.as_str() {
            "data" => data::record(&binaries, output)?,
            "cli" => {
                fs::write(output.join("commands.txt"), commands::discover(&binaries)?.to_string())?;
                fs::write(output.join("settings.txt"), settings::observe(&binaries)?.to_string())?;
            }
            "http" => {
                let observe = || routes::observe(&mut cluster::machines(3, &binaries)?, &Facts::default());
                fs::write(output.join("http.txt"), record_http(observe)?.to_string())?;
            }
            "http-4" => {
                let observe = || routes::observe_protocol_4(&mut cluster::machines(4, &binaries)?, &Facts::default());
                fs::write(output.join("http-4.txt"), record_http(observe)?.to_string())?;
            }
            "http-5" => {
                let observe = || routes::observe_protocol_5(&mut cluster::machines(1, &binaries)?, &Facts::default());
                fs::write(output.join("http-5.txt"), record_http(observe)?.to_string())?;
            }
            _ => bail!("unknown part `{part}`; use data, cli, http, http-4 or http-5"),
        }
        eprintln!("recorded {part}");
    }
    Ok(())
}

fn record_http(observe: impl Fn() -> Result<Facts>) -> Result<Facts> {
    let mut facts = observe()?;
    for _ in 1..HTTP_RUNS {
        facts.intersect(&observe()?);
    }
    // A field with a type is present, so the second fact adds nothing.
    for section in facts.sections.values_mut() {
        let typed: Vec<String> = section.iter().filter(|fact| !fact.ends_with(" present")).cloned().collect();
        for (path, _) in typed.iter().filter_map(|fact| fact.split_once(' ')) {
            section.remove(&format!("{path} present"));
        }
    }
    Ok(facts)
}

//! Compares `rialto logs --grep` on three machines with `zstdcat | grep` on their archives.

use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use rialto_chaos::netns::Lab;

use crate::results::{Results, Target};

const PEERS: usize = 3;
/// Prints an access log with 102 bytes in an average line, slowly enough for the machine to archive all of it.
const WRITER: &str = r#"
    my @paths = qw(/api/cart /api/orders /api/users/profile /static/app.js /search /healthz);
    for my $n (1 .. $ARGV[0]) {
        printf "%d.%03d INFO request=%08x%04x GET %s status=%d user=%d took=%dms bytes=%d\n", 1.8e9 + $n / 1000,
            $n % 1000, rand 2**32, rand 2**16, $paths[rand @paths], $n % 10000 ? 200 : 503, rand 1e5, rand 300, rand 1e5;
        select undef, undef, undef, 0.01 unless $n % 1000;
    }"#;
const LINE_BYTES: usize = 102;
/// A description, the flags of both commands, and the pattern.
const SEARCHES: [(&str, &[&str], &str); 3] = [
    ("a literal", &[], "status=503"),
    ("a literal in any case", &["-i"], "Status=503"),
    ("an expression", &[], "status=5[0-9]{2} .*took=[0-9]{3}ms"),
];

/// Lets one task on each machine write its part of `megabytes`, and times both searches in turn.
pub fn measure(results: &mut Results, mut lab: Lab, megabytes: usize, samples: usize) -> Result<()> {
    lab.found()?;
    let lines = (megabytes * 1_000_000 / PEERS / LINE_BYTES).to_string();
    let command = serde_json::json!(["perl", "-e", WRITER.replace('$', "$$"), lines]);
    let file = lab.folder().join("shop.yaml");
    let service = format!("{{image: host, restart: 'no', command: {command}, deploy: {{mode: global}}}}");
    std::fs::write(&file, format!("services:\n  web: {service}\n"))?;
    let machine = lab.machine(0);
    machine.done(&["deploy", "--yes", "--detach", "--app", "shop", "-f", &file.to_string_lossy()])?;
    while machine.ps()?.iter().filter(|row| row.state == "exited").count() < PEERS {
        machine.cli(&["wait", "shop", "--until", "finished", "--timeout", "10s"])?;
    }
    let files: Vec<String> =
        lab.machines().iter().map(|one| format!("{}/logs/*/*.zst", one.data().display())).collect();
    let shell = |line: String| -> Result<String> {
        let output = Command::new("sh").args(["-c", &line]).env("LC_ALL", "C").output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    };
    let files = files.join(" ");
    let [plain, stored] = ["zstdcat", "cat"].map(|program| shell(format!("{program} {files} | wc -c")));
    let (plain, stored): (f64, f64) = (plain?.trim().parse()?, stored?.trim().parse()?);
    results.add("archived output", "MB", vec![plain / 1e6], Target::None);
    results.add("its size on disk", "MB", vec![stored / 1e6], Target::None);
    for (what, flags, pattern) in SEARCHES {
        let (mut times, mut ratios) = (Vec::new(), Vec::new());
        for _ in 0..samples {
            let begun = Instant::now();
            let expected = shell(format!("zstdcat {files} | grep -E {} '{pattern}'", flags.join(" ")))?;
            let (reference, begun) = (begun.elapsed(), Instant::now());
            let found = machine.done(&[&["logs", "shop", "--grep", pattern], flags].concat())?.stdout;
            times.push(begun.elapsed().as_secs_f64());
            ratios.push(begun.elapsed().div_duration_f64(reference));
            // The search also covers each task's newest output, which is not archived yet.
            let (found, expected) = (found.lines().count(), expected.lines().count());
            ensure!(found >= expected, "logs --grep found {found} of {expected} lines");
        }
        results.add(format!("logs --grep for {what}"), "s", times, Target::None);
        results.add("that time over the time of zstdcat | grep", "×", ratios, Target::AtMost(1.5));
    }
    Ok(())
}

//! Measures the time from a push to a Git server until its rollout starts, and until the first task is replaced. It
//! also compares a push that is built with buildah alone.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rialto_chaos::netns::{GitServer, Lab, Machine, run_within, until};
use rialto_operations::sources::{SourceRow, SourceState};
use rialto_protocol::api::{Rollouts, Tasks};

use crate::results::{Results, Target};

const PEERS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
const BUILT_APP: &str =
    "services: {web: {build: ., stop_grace_period: 0s, x-rialto: {routes: [{host: shop.test, port: 80}]}}}";
const DOCKERFILE: &str = r#"FROM scratch AS tools
COPY busybox /bin/
RUN ["/bin/busybox", "--install", "-s", "/bin"]
FROM tools AS make
COPY page /
RUN cp /page /index.html
FROM tools
COPY --from=make /index.html /www/
CMD ["httpd", "-f", "-h", "/www"]
"#;

/// The webhook arrives at a peer that does not poll.
pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::new(PEERS + 1)?;
    lab.set_flags(&["--api", "0.0.0.0:7401"]);
    lab.found_with(PEERS)?;
    let (first, server) = (lab.machine(0), GitServer::start(&lab, lab.machine(PEERS))?);
    let commit = |version: usize| {
        let service = format!("{{image: host, command: sleep 9{version}000, stop_grace_period: 0s}}");
        server.commit("Change the command", &[("compose.yaml", &format!("services:\n  web: {service}\n"))])
    };
    for (name, value) in [("login", GitServer::LOGIN), ("hook", GitServer::WEBHOOK_SECRET)] {
        let file = lab.folder().join(name);
        std::fs::write(&file, value)?;
        first.done(&["secret", "set", name, &file.to_string_lossy()])?;
    }
    commit(0)?;
    server.push()?;
    let flags = ["--secret", "login", "--webhook-secret", "hook", "--interval", "1h"];
    let row: SourceRow = first.json(&[&["source", "add", "shop", "--repo", &server.url()], &flags[..]].concat())?;
    let other = lab.machines()[..PEERS].iter().find(|machine| Some(machine.name()) != row.machine.as_deref());
    server.notify(&format!("http://{}:7401/v1/hooks/default/shop", other.context("one peer polls")?.address()))?;

    let newest = || {
        let tasks = first.api::<Tasks>("/v1/tasks?app=shop").map_err(|error| error.to_string())?.tasks;
        tasks.into_iter().filter_map(|row| row.accepted_at).max().ok_or_else(|| "no task".to_string())
    };
    let revision = || first.api::<Rollouts>("/v1/apps/shop/rollout").ok()?.rollouts.pop().map(|row| row.to);
    let (mut started, mut replaced) = (Vec::new(), Vec::new());
    for sample in 1..=samples {
        let (before, old) = (newest().ok(), revision());
        commit(sample)?;
        let began = Instant::now();
        server.push()?;
        until("a rollout", TIMEOUT, || revision().filter(|to| Some(to) != old.as_ref()).ok_or_else(String::new))?;
        started.push(began.elapsed().as_secs_f64() * 1000.0);
        until("a new task", TIMEOUT, || if newest().ok() > before { Ok(()) } else { Err("none yet".to_string()) })?;
        replaced.push(began.elapsed().as_secs_f64() * 1000.0);
        wait_until_synced(first)?;
    }
    results.add("git push begins → rollout starts, by webhook", "ms", started, Target::NearlyAllAtMost(3000.0));
    results.add("git push begins → old task stopped, and new one placed", "ms", replaced, Target::None);
    measure_builds(results, &lab, &server, samples)
}

/// Both builders have a warm cache, because the first round does not count.
fn measure_builds(results: &mut Results, lab: &Lab, server: &GitServer, samples: usize) -> Result<()> {
    let first = lab.machine(0);
    let work = server.repository().with_file_name("work");
    std::fs::copy("/bin/busybox", work.join("busybox"))?;
    let mut buildah = lab.machine(PEERS).inside("unshare");
    buildah.args(["--mount", "buildah", "--storage-driver=overlay", "--root"]).arg(lab.folder().join("store"));
    buildah.arg("--runroot").arg(lab.folder().join("run")).args(["build", "--layers", "--isolation=chroot"]).arg(&work);
    let mut curl = lab.machine(PEERS).inside("curl");
    curl.args(["-ks", "--noproxy", "*", "--connect-to", &format!("::{}:", first.address()), "https://shop.test/"]);
    let mut alone = Vec::new();
    let mut more = Vec::new();
    for sample in 0..=samples {
        let page = sample.to_string();
        server
            .commit("Change the page", &[("compose.yaml", BUILT_APP), ("Dockerfile", DOCKERFILE), ("page", &page)])?;
        let began = Instant::now();
        run_within(&mut buildah, TIMEOUT)?.ok()?;
        let built = began.elapsed().as_secs_f64() * 1000.0;
        let began = Instant::now();
        server.push()?;
        until("the new page", TIMEOUT, || {
            // A busy client would slow the build down.
            std::thread::sleep(Duration::from_millis(100));
            let body = run_within(&mut curl, TIMEOUT).map_err(|error| error.to_string())?.stdout;
            if body == page { Ok(()) } else { Err(body) }
        })?;
        alone.push(built);
        more.push(began.elapsed().as_secs_f64() * 1000.0 - built);
        wait_until_synced(first)?;
    }
    results.add("buildah alone, after a change of one line", "ms", alone.split_off(1), Target::None);
    let target = Target::NearlyAllAtMost(5000.0);
    results.add("git push begins → built version answers, beyond buildah alone", "ms", more.split_off(1), target);
    Ok(())
}

fn wait_until_synced(at: &Machine) -> Result<()> {
    until("the end of the rollout", TIMEOUT, || match at.api::<SourceRow>("/v1/sources/shop") {
        Ok(row) if row.state == SourceState::Synced => Ok(()),
        other => Err(format!("{other:?}")),
    })?;
    Ok(())
}

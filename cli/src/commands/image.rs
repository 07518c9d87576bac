//! `rialto image`: lists, inspects and removes images. `import` and `pull` add them, and `save` exports one.

pub(super) mod import;
mod pull;
mod save;

use rialto_client::Client;
use rialto_protocol::api::{FreedRow, ImageDetail, ImageRow, ObjectKind};
use rialto_protocol::model::health::HealthTest;
use rialto_protocol::model::images::short;

use super::in_use::Removal;
use crate::args::{Format, Image};
use crate::exit::{Exit, Failure};
use crate::listing::{self, Listing};
use crate::output::{Output, report, report_unanswered};
use crate::{human, table};

pub async fn image(client: &Client, out: Output, image: Image) -> Result<(), Failure> {
    match image {
        Image::Ls { all_namespaces } => list(client, out, all_namespaces).await,
        Image::Import { path, name } => {
            let image = import::import(client, &path, name).await?;
            let (size, digest) = (human::bytes(image.bytes), short(&image.digest));
            report(format!("imported {}: {size}, {digest}; {}", image.name, stored_on(&image)));
            out.data(&image, String::new)
        }
        Image::Pull { name } => {
            let image = pull::pull(client, &name, matches!(out.format, Format::Json)).await?;
            report(format!("pulled {}: {}, {}", image.name, human::bytes(image.bytes), short(&image.digest)));
            out.data(&image, String::new)
        }
        Image::Save { name, file } => save::save(client, &name, &file).await,
        Image::Inspect { name } => {
            let detail = client.image(&name).await?.data;
            out.data(&detail, || inspected(&detail))
        }
        Image::Rm { names, force, yes } => {
            for name in &names {
                let removal = Removal::of(ObjectKind::Image, name);
                match force {
                    true => removal.confirm(client, yes).await?,
                    // The peer refuses to remove an image that is in use, and names its users.
                    false => removal.warn_if_unused(client).await?,
                }
            }
            let (mut all, mut failed) = (Vec::new(), None);
            for name in names {
                match client.remove_image(&name, force).await {
                    Ok(answer) => all.extend(answer.data.machines),
                    // Continue with the remaining images.
                    Err(error) => failed = failed.or(Some(error)),
                }
            }
            freed(out, &all)?;
            failed.map_or(Ok(()), |error| Err(error.into()))
        }
        Image::Gc { unused } => {
            let collected = client.collect_images_gathered(unused).await?.data;
            report_unanswered(&collected.unanswered);
            freed(out, &collected.found.machines)
        }
    }
}

/// Describes the copies of an imported image.
pub(super) fn stored_on(image: &ImageRow) -> String {
    format!("stored on {}", human::count(image.machines.len() as u64, "peer"))
}

/// Prints the space freed on each machine. Fails if any machine reported an error.
fn freed(out: Output, machines: &[FreedRow]) -> Result<(), Failure> {
    for row in machines.iter().filter(|row| row.error.is_none()) {
        let images = if row.images.is_empty() { String::new() } else { format!("removed {}, ", row.images.join(", ")) };
        report(format!("{}: {images}freed {}", row.machine, human::bytes(row.bytes)));
    }
    out.data(machines, String::new)?;
    let failed: Vec<String> =
        machines.iter().filter_map(|row| Some(format!("{}: {}", row.machine, row.error.as_ref()?))).collect();
    if failed.is_empty() { Ok(()) } else { Err(Failure::new(Exit::Failed, failed.join("; "))) }
}

async fn list(client: &Client, out: Output, all_namespaces: bool) -> Result<(), Failure> {
    let cells = |image: &ImageRow| {
        let machines = image.machines.join(", ");
        vec![image.name.clone(), short(&image.digest), human::bytes(image.bytes), machines]
    };
    let mut listing = Listing::default();
    for (namespace, answer) in listing::query(client, all_namespaces, Client::images).await? {
        listing.add(namespace.as_deref(), answer.data.images, cells);
    }
    let if_empty = "no images yet; add one with `rialto image pull NAME` or `rialto image import DIR`";
    listing.print(out, &["NAME", "DIGEST", "SIZE", "MACHINES"], &[], if_empty)
}

/// Formats the image's configuration, omitting empty fields.
fn inspected(detail: &ImageDetail) -> String {
    let ImageDetail { image, says } = detail;
    let labels: Vec<String> = says.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let health = says.health.as_ref().and_then(|health| health.test.as_ref());
    let pairs = [
        ("name", image.name.clone()),
        ("digest", image.digest.clone()),
        ("size", human::bytes(image.bytes)),
        ("machines", image.machines.join(", ")),
        ("entrypoint", says.entrypoint.join(" ")),
        ("command", says.command.join(" ")),
        ("environment", says.environment.join(" ")),
        ("working dir", says.working_dir.clone()),
        ("user", says.user.clone()),
        ("ports", says.exposed_ports.join(", ")),
        ("volumes", says.volumes.join(", ")),
        ("stop signal", says.stop_signal.clone().unwrap_or_default()),
        ("health check", health.map(check).unwrap_or_default()),
        ("labels", labels.join(", ")),
    ];
    table::pairs(&pairs.into_iter().filter(|(_, value)| !value.is_empty()).collect::<Vec<_>>())
}

fn check(test: &HealthTest) -> String {
    match test {
        HealthTest::Nothing => "none".into(),
        HealthTest::Command(words) => words.join(" "),
        HealthTest::Shell(line) => line.clone(),
        HealthTest::Http { port, path } => format!("http://:{port}{path}"),
        HealthTest::Https { port, path } => format!("https://:{port}{path}"),
        HealthTest::Tcp { port } => format!("tcp://:{port}"),
    }
}

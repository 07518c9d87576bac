//! `rialto image save`: writes an image to a file or to stdout.

use std::io::{self, IsTerminal, Write};
use std::path::Path;

use rialto_client::Client;

use crate::commands::backup::Target;
use crate::exit::{Exit, Failure};
use crate::human;
use crate::output::report;

/// Downloads an image's archive. After a failure, an existing file is as it was.
pub async fn save(client: &Client, name: &str, file: &Path) -> Result<(), Failure> {
    let to_stdout = file == Path::new("-");
    if to_stdout && io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write an image to a terminal; specify a file or redirect stdout"));
    }
    let shown = if to_stdout { "stdout".into() } else { file.display().to_string() };
    let unwritable =
        |error: io::Error| Failure::new(Exit::Failed, format!("cannot write the image to {shown}: {error}"));
    let mut download = client.save_image(name).await?;
    let mut target = if to_stdout { Target::stdout() } else { Target::open(file) }.map_err(unwritable)?;
    let mut bytes = 0;
    while let Some(part) = download.next().await? {
        target.file.write_all(&part).map_err(unwritable)?;
        bytes += part.len() as u64;
    }
    target.commit().map_err(unwritable)?;
    report(format!("saved {name} to {shown}: {}", human::bytes(bytes)));
    Ok(())
}

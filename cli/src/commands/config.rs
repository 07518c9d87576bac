//! `rialto config`: prints an app's Compose files as one.

use super::deploy::file;
use crate::args::Config;
use crate::exit::Failure;
use crate::output::Output;

pub fn config(out: Output, config: &Config) -> Result<(), Failure> {
    let (loaded, merged) = file::read_with(&config.files, None, rialto_compose::load_and_merge)?;
    loaded.patch.report();
    file::warn(&loaded.warnings);

    let merged = merged.named(&loaded.app);
    out.data(&merged, || merged.yaml())
}

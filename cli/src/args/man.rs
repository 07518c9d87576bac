//! Generates the manual pages from the clap definitions, one for each command.

use std::fs;
use std::io;
use std::path::Path;

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

use super::help::{CHILD_EXIT, CHILD_EXIT_CODES, EXIT_CODES, VARIABLES};

/// Writes `rialto.1`, `rialto-run.1` and the other pages into `dir`, which is created if necessary.
pub fn write_man_pages(dir: &Path) -> io::Result<()> {
    let mut root = super::grammar();
    root.build();
    fs::create_dir_all(dir)?;
    write_page(dir, &root, root_sections())?;
    write_subcommands(dir, &root)
}

fn write_subcommands(dir: &Path, parent: &Command) -> io::Result<()> {
    for command in parent.get_subcommands().filter(|one| !one.is_hide_set()) {
        write_page(dir, command, subcommand_sections(command))?;
        write_subcommands(dir, command)?;
    }
    Ok(())
}

fn write_page(dir: &Path, command: &Command, last_sections: Roff) -> io::Result<()> {
    let title = command.get_display_name().unwrap_or(command.get_name()).to_uppercase();
    let version = concat!("Rialto ", env!("CARGO_PKG_VERSION"));
    // The date stays empty, so that the pages are reproducible.
    let man = Man::new(command.clone()).title(title).date("\"\"").source(version).manual("Rialto Manual");
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }
    last_sections.to_writer(&mut page)?;
    fs::write(dir.join(man.get_filename()), page)
}

fn root_sections() -> Roff {
    let list = |roff: &mut Roff, rows: &[(&str, &str)]| {
        for (name, text) in rows {
            roff.control("TP", []).text([bold(*name)]).text([roman(*text)]);
        }
    };
    let mut roff = Roff::new();
    list(roff.control("SH", ["ENVIRONMENT"]), VARIABLES);
    list(roff.control("SH", ["EXIT STATUS"]), EXIT_CODES);
    list(roff.control("PP", []).text([roman(CHILD_EXIT)]), CHILD_EXIT_CODES);
    roff.control("SH", ["SEE ALSO"]).text([bold("rialtod"), roman("(8)")]);
    roff
}

/// Returns the text that follows a command's options in its help: a block of examples, then paragraphs of notes.
fn subcommand_sections(command: &Command) -> Roff {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let (examples, notes) = help.split_once("\n\n").unwrap_or((&help, ""));
    let mut roff = Roff::new();
    if !notes.is_empty() {
        roff.control("SH", ["NOTES"]).text([roman(notes)]);
    }
    roff.control("SH", ["EXAMPLES"]).control("nf", []);
    for line in examples.lines().skip(1) {
        roff.text([roman(line.trim_start())]);
    }
    roff.control("fi", []).control("SH", ["SEE ALSO"]).text([bold("rialto"), roman("(1)")]);
    roff
}

//! The manual page and the completion scripts of `rialtod`, which the package contains.

use std::io::{self, Write};

use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

use super::{EXAMPLES, command};

const FILES: &[(&str, &str)] = &[
    ("/etc/rialto/rialtod.toml", "The configuration file. The installed copy describes every setting."),
    ("/etc/default/rialtod", "Optional variables for the systemd unit, such as RIALTO_JOIN."),
    ("/etc/rialto/membership", "Makes the service wait for its data directory. Delete it to start as a new machine."),
    ("/var/lib/rialto", "The data directory."),
    ("/run/rialto/rialto.sock", "The socket of the HTTP API."),
];

/// Writes the manual page if `kind` is `man`, and otherwise the completion script for the shell of that name.
pub fn generate(kind: &str, out: &mut dyn Write) -> io::Result<()> {
    if kind == "man" {
        return man_page(out);
    }
    let shell: Shell = kind.parse().map_err(|_| io::Error::other("expected man, bash, zsh or fish"))?;
    // The generator panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command(), "rialtod", &mut script);
    out.write_all(&script)
}

fn man_page(out: &mut dyn Write) -> io::Result<()> {
    let version = concat!("Rialto ", env!("CARGO_PKG_VERSION"));
    // The date stays empty, so that the page is reproducible.
    let man = Man::new(command()).title("RIALTOD").section("8").date("\"\"");
    let man = man.source(version).manual("Rialto Manual");
    man.render_title(out)?;
    man.render_name_section(out)?;
    man.render_synopsis_section(out)?;
    man.render_description_section(out)?;
    man.render_options_section(out)?;

    let (variables, examples) = EXAMPLES.split_once("\n\nExamples:\n").unwrap_or(("", EXAMPLES));
    let mut roff = Roff::new();
    roff.control("SH", ["ENVIRONMENT"]).text([roman(variables)]);
    roff.control("SH", ["FILES"]);
    for (path, text) in FILES {
        roff.control("TP", []).text([bold(*path)]).text([roman(*text)]);
    }
    roff.control("SH", ["EXAMPLES"]).control("nf", []).text([roman(examples)]).control("fi", []);
    roff.control("SH", ["SEE ALSO"]).text([bold("rialto"), roman("(1)")]);
    roff.to_writer(out)
}

//! Lists the files in `ui/`, so that the daemon embeds the dashboard without a build step of its own. Also
//! selects the order of the functions in a release build.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    order_functions();
    println!("cargo::rerun-if-changed=ui");
    let mut files = Vec::new();
    collect(Path::new("ui"), &mut files)?;
    files.sort();
    let row = |file: &PathBuf| {
        let path = format!("/{}", file.display());
        let name = &path["/ui/".len()..];
        format!("({name:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {path:?}))),\n")
    };
    let rows: String = files.iter().map(row).collect();
    let out = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    fs::write(Path::new(&out).join("ui_files.rs"), format!("&[\n{rows}]\n"))
}

/// Links the functions that a running peer calls next to each other, so that it maps fewer pages of the program.
///
/// The list comes from x86-64. Not every linker reads the script, so it is left out if the user has chosen one.
fn order_functions() {
    let variable = |name: &str| env::var(name).unwrap_or_default();
    let has_default_linker =
        variable("RUSTC_LINKER").is_empty() && !variable("CARGO_ENCODED_RUSTFLAGS").contains("link");
    if variable("PROFILE") == "release" && variable("TARGET") == "x86_64-unknown-linux-gnu" && has_default_linker {
        println!("cargo::rerun-if-changed=hot-functions.ld");
        println!("cargo::rustc-link-arg-bins=-T{}/hot-functions.ld", variable("CARGO_MANIFEST_DIR"));
    }
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|kind| ["html", "js", "css", "svg"].iter().any(|known| kind == *known)) {
            files.push(path);
        }
    }
    Ok(())
}

//! Lists the files in `node/ui`, so that the daemon embeds the dashboard without a build step of its own.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const KINDS: [&str; 5] = ["html", "js", "mjs", "css", "svg"];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=../ui");
    let mut files = Vec::new();
    collect(Path::new("../ui"), &mut files)?;
    files.sort();
    let row = |file: &PathBuf| {
        let path = format!("/{}", file.display());
        let name = &path["/../ui/".len()..];
        format!("({name:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {path:?}))),\n")
    };
    let rows: String = files.iter().map(row).collect();
    let out = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    fs::write(Path::new(&out).join("ui_files.rs"), format!("&[\n{rows}]\n"))
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|kind| KINDS.iter().any(|known| kind == *known)) {
            files.push(path);
        }
    }
    Ok(())
}

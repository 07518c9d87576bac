//! Embeds the files of `node/ui` in the daemon, so that the dashboard needs no build step of its own.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const KINDS: [&str; 5] = ["html", "js", "mjs", "css", "svg"];

fn main() -> io::Result<()> {
    let out = env::var_os("OUT_DIR").map(PathBuf::from).ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    let source = Path::new("../ui").canonicalize()?;

    // A development build reads edited files from the checkout, so an edit need not compile this crate again.
    if env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo::rerun-if-changed=build.rs");
        println!("cargo::rustc-env=RIALTO_UI_CHECKOUT={}", source.display());
    } else {
        println!("cargo::rerun-if-changed=../ui");
    }

    let mut files = Vec::new();
    collect(&source, &mut files)?;
    files.sort();

    // Cargo watches every file that the crate includes, so the crate includes copies.
    let mut rows = String::new();
    for (index, file) in files.iter().enumerate() {
        let name = file.strip_prefix(&source).map_err(io::Error::other)?;
        fs::write(out.join(format!("ui-{index}")), fs::read(file)?)?;
        rows += &format!("({name:?}, include_bytes!(\"ui-{index}\")),\n");
    }
    fs::write(out.join("ui_files.rs"), format!("&[\n{rows}]\n"))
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

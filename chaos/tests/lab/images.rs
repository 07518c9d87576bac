//! Builds images of real programs from Debian packages with `examples/images/build.sh`, and caches them for all tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use rialto_chaos::netns::{Lab, example, run_within};

/// The largest image has 600 MB.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(300);

/// Imports the images, each at a different machine. Reports a skip and returns false if the packages cannot be
/// downloaded.
pub fn import(lab: &Lab, names: &[&str]) -> bool {
    let Some(images) = build(names) else { return false };
    for (at, image) in images.iter().enumerate() {
        let mut import = lab.machine(at % 3).cli_command(&["image", "import", &image.to_string_lossy()]);
        run_within(&mut import, IMPORT_TIMEOUT).unwrap().ok().unwrap();
    }
    true
}

/// Returns the image archives, and builds those that are missing or older than their sources.
pub fn build(names: &[&str]) -> Option<Vec<PathBuf>> {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("images");
    let script = example("images/build.sh");
    let since = |name: &str| match name {
        "postgres" => changed(&example("images/postgres-start")),
        "zookeeper" => changed(&example("images/zookeeper-start")),
        "spark-rialto" => changed(&example("../sdk/spark")),
        "dask" => changed(&example("../sdk/python")),
        _ => changed(&example(&format!("images/recipes/{name}"))),
    };
    let archive = |name: &&str| folder.join(format!("{name}.tar"));
    let made = |name: &&str| changed(&archive(name)) > changed(&script).max(since(name));
    let missing: Vec<&str> = names.iter().copied().filter(|name| !made(name)).collect();
    if !missing.is_empty() {
        let built = Command::new(script).arg(&folder).args(&missing).output().unwrap();
        let printed = String::from_utf8_lossy(&built.stderr);
        if built.status.code() == Some(3) {
            rialto_test_support::skip(format!("cannot download the packages for {missing:?}: {printed}"));
            return None;
        }
        assert!(built.status.success(), "{printed}");
    }
    Some(names.iter().map(archive).collect())
}

/// The time of the last change to a file, or to any file in a directory.
fn changed(path: &Path) -> Option<SystemTime> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().filter_map(|entry| changed(&entry.path())).max(),
        Err(_) => fs::metadata(path).and_then(|file| file.modified()).ok(),
    }
}

//! Runs the commands of an example's README on a lab machine, so that the page cannot drift from what is tested.

use std::fs;
use std::path::Path;
use std::time::Duration;

use rialto_chaos::netns::{Binaries, Lab, Output, example, run_within};

use crate::{at_most, images};

/// Where the pages keep their image archives.
const IMAGES: &str = "/var/tmp/images";
const BUILD: &str = "examples/images/build.sh";
/// A block may import and unpack several large images.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(900);

/// The README of one example.
pub struct Readme {
    text: String,
}

impl Readme {
    /// Reads `examples/NAME/README.md`, and brings the images that it builds into the tests' cache. Reports a skip if
    /// their packages cannot be downloaded.
    pub fn open(name: &str) -> Option<Self> {
        let text = fs::read_to_string(example(name).join("README.md")).unwrap();
        for arguments in text.lines().filter_map(|line| line.strip_prefix(BUILD)) {
            let names: Vec<&str> = arguments.split_whitespace().skip(1).take_while(|word| *word != "#").collect();
            images::build(&names)?;
        }
        Some(Self { text })
    }

    /// The first `sh` block under the heading that starts with `heading`, without the lines that build images.
    pub fn block(&self, heading: &str) -> String {
        let mut current = "";
        // Prose and code alternate, so a comment in a block is not taken for a heading.
        let mut parts = self.text.split("\n```");
        while let (Some(prose), Some(code)) = (parts.next(), parts.next()) {
            current = prose.lines().rfind(|line| line.starts_with('#')).unwrap_or(current);
            let Some(script) = code.strip_prefix("sh\n") else { continue };
            if current.trim_start_matches(['#', ' ']).starts_with(heading) {
                let lines: Vec<&str> = script.lines().filter(|line| !line.starts_with(BUILD)).collect();
                return lines.join("\n").replace(IMAGES, concat!(env!("CARGO_TARGET_TMPDIR"), "/images"));
            }
        }
        panic!("the README has no sh block under the heading {heading:?}");
    }

    /// Runs that block in the [`shell`] of machine `at`, and returns its standard output. Panics if a command fails.
    pub fn run(&self, lab: &Lab, at: usize, heading: &str) -> String {
        let output = shell(lab, at, &self.block(heading));
        assert_eq!(output.code, 0, "README, {heading:?}:\n{}\n{}", output.stdout, output.stderr);
        println!("README, {heading:?}: {:.1?}", output.took);
        output.stdout
    }
}

/// Runs a script in the project's root on machine `at`, until a command fails. `HOME` is the lab's directory. As in a
/// reader's terminal, what a successful script exports stays set for the lab's later scripts.
pub fn shell(lab: &Lab, at: usize, script: &str) -> Output {
    let machine = lab.machine(at);
    let cli = Binaries::find().unwrap().rialto;
    let tools = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools/bin");
    let path = format!("{}:{}:{}", cli.parent().unwrap().display(), tools.display(), std::env::var("PATH").unwrap());
    let script = format!(
        "[[ ! -e ~/exports ]] || source ~/exports
        export RIALTO_SOCKET=$1
        trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR\n{script}
        export -p >~/exports"
    );
    let mut bash = machine.inside("env");
    bash.arg("--chdir").arg(example("..")).args(["bash", "-euo", "pipefail", "-c", &script, "bash"]);
    // `timeout` also ends the script's children.
    let mut command = at_most(BLOCK_TIMEOUT, bash.arg(machine.socket()));
    command.env_clear().env("PATH", path).env("HOME", lab.folder());
    run_within(&mut command, BLOCK_TIMEOUT + crate::TIMEOUT).unwrap()
}

//! Types the commands of a page into a shell on a lab machine, as a reader would.
//!
//! The reader replaces the page's addresses and paths with the lab's, and its IDs with those from earlier output.
//! A lab machine has neither systemd nor a package manager. The lab therefore does the work of three commands itself,
//! if they are spelled exactly as in [`Reader::stand_in`]. `chaos/package` tests those commands.

use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, until};

use super::output::compare;
use super::outside::{OUTSIDE, Outside};
use super::page::{Block, Page};
use crate::readme::shell;
use crate::{mirroring_cluster_of, tool};

/// The timeout of every wait. restic and the creation of a mirror are slow on a busy host.
pub const PATIENCE: Duration = Duration::from_secs(240);
/// The pause before a block is repeated, which leaves the CPU to the peers.
const REPEAT_PAUSE: Duration = Duration::from_millis(400);

/// The tutorial's machines, and a terminal on one of them.
pub struct Reader {
    // The servers must end before the lab.
    pub outside: Outside,
    pub lab: Lab,
    /// The index of the machine with the terminal.
    at: usize,
    /// The IDs that the pages have shown, each with the real one.
    ids: Vec<(String, String)>,
}

impl Reader {
    /// Three servers, of which `m1` has Rialto installed. Reports a skip if this host cannot provide them.
    pub fn start() -> Option<Self> {
        let sshd = tool("sshd")?;
        rialto_test_support::require_program("restic").then_some(())?;
        let lab = mirroring_cluster_of(1, OUTSIDE + 1)?;
        let mut reader = Self { outside: Outside::start(&lab, &sshd), lab, at: 0, ids: Vec::new() };
        reader.log_in(0);
        Some(reader)
    }

    /// Moves the terminal to the home directory of a machine. All machines share that directory.
    pub fn log_in(&mut self, at: usize) {
        self.at = at;
        shell(&self.lab, at, "cd").ok().unwrap();
    }

    /// Runs the next section of a page, and returns the output of its last block.
    pub fn follow(&mut self, page: &mut Page, heading: &str) -> String {
        println!("## {heading}");
        let mut last = String::new();
        for block in page.take(heading) {
            let began = Instant::now();
            let patience = if block.is_repeated { PATIENCE } else { Duration::ZERO };
            let attempt = || self.attempt(&block).inspect_err(|_| sleep(REPEAT_PAUSE));
            last = until(&block.script, patience, attempt).unwrap_or_else(|error| panic!("{error}")).0;
            println!("$ {}\n{last}({:.1?})", block.script, began.elapsed());
        }
        last
    }

    /// Runs commands that are on no page, and returns their output.
    pub fn run(&self, script: &str) -> String {
        self.type_in(script).unwrap_or_else(|error| panic!("{script}\n{error}"))
    }

    /// Repeats commands that are on no page until they succeed, and returns their output.
    pub fn wait(&self, script: &str) -> String {
        let attempt = || self.type_in(script).inspect_err(|_| sleep(REPEAT_PAUSE));
        until(script, PATIENCE, attempt).unwrap_or_else(|error| panic!("{error}")).0
    }

    /// Cuts the power of these machines, and puts empty servers with the same names in their place.
    pub fn destroy(&mut self, machines: &[usize]) {
        for at in machines {
            self.lab.die(*at).unwrap();
        }
        for at in machines {
            let _ = fs::remove_dir_all(self.old_disk(*at));
            fs::rename(self.lab.machine(*at).data(), self.old_disk(*at)).unwrap();
        }
    }

    /// The data directory of the last machine that was destroyed at this index.
    fn old_disk(&self, at: usize) -> PathBuf {
        self.lab.machine(at).data().with_file_name("old-disk")
    }

    /// The stand-in for `/etc/default/rialtod` on the terminal's machine.
    fn environment_file(&self) -> PathBuf {
        self.lab.machine(self.at).data().with_file_name("environment")
    }

    fn attempt(&mut self, block: &Block) -> Result<String, String> {
        let mut output = String::new();
        let mut pending = String::new();
        for line in block.script.lines() {
            if line.starts_with("systemctl ") || line.starts_with("rialto machine add ") {
                output += &self.type_in(&std::mem::take(&mut pending))?;
                self.stand_in(line);
            } else {
                pending += &format!("{line}\n");
            }
        }
        output += &self.type_in(&pending)?;
        let ids = compare(&block.output, &output).map_err(|line| format!("no line like {line:?} in:\n{output}"))?;
        self.ids.retain(|(known, _)| ids.iter().all(|(shown, _)| shown != known));
        self.ids.extend(ids);
        Ok(output)
    }

    /// Runs a script, and returns its output with the page's addresses and paths.
    fn type_in(&self, script: &str) -> Result<String, String> {
        if script.is_empty() {
            return Ok(String::new());
        }
        let places = self.places();
        let script =
            places.iter().chain(&self.ids).fold(script.to_owned(), |text, (shown, real)| text.replace(shown, real));
        // `shell` restores the variable `PWD`, but not the directory.
        let ended = shell(&self.lab, self.at, &format!("exec 2>&1; cd \"$PWD\"\n{script}"));
        let output = places.iter().fold(ended.stdout, |text, (shown, real)| text.replace(real, shown));
        match ended.code {
            0 => Ok(output),
            code => Err(format!("exit code {code}:\n{output}{}", ended.stderr)),
        }
    }

    /// Each address or path of the pages, with that of the lab.
    fn places(&self) -> Vec<(String, String)> {
        let [a, b, c, _] = self.lab.machine(0).address().octets();
        let places = [
            ("https://alerts.example.com", self.outside.receiver.url(self.lab.machine(OUTSIDE))),
            ("10.64.0.", format!("{a}.{b}.{c}.")),
            ("/mnt/old/var/lib/rialto", self.old_disk(self.at).display().to_string()),
            ("/var/lib/rialto", self.lab.machine(self.at).data().display().to_string()),
            ("/etc/default/rialtod", self.environment_file().display().to_string()),
        ];
        places.into_iter().map(|(shown, real)| (shown.into(), real)).collect()
    }

    fn stand_in(&mut self, line: &str) {
        match line {
            "systemctl stop rialtod" => assert_eq!(self.lab.machine_mut(self.at).stop(PATIENCE).unwrap(), 0),
            "systemctl start rialtod" => self.start_service(),
            "rialto machine add root@m2 --package /root" => self.add_machine(1),
            "rialto machine add root@m3 --package /root" => self.add_machine(2),
            _ => panic!("the lab has no stand-in for `{line}`"),
        }
    }

    /// Starts the peer with the variables of its environment file, as its unit does.
    fn start_service(&mut self) {
        let settings = fs::read_to_string(self.environment_file()).unwrap();
        let variables: Vec<(&str, &str)> = settings.lines().map(|line| line.split_once('=').unwrap()).collect();
        self.lab.machine_mut(self.at).spawn_with_variables(&[], &variables).unwrap();
        self.wait_for_peer(self.at);
    }

    fn add_machine(&mut self, new: usize) {
        if self.old_disk(new).exists() {
            self.lab.boot(new).unwrap();
        }
        let token = self.lab.machine(self.at).invite(&[]).unwrap();
        self.lab.machine_mut(new).spawn(&["--join", &token]).unwrap();
        self.wait_for_peer(new);
    }

    fn wait_for_peer(&mut self, at: usize) {
        let machine = self.lab.machine_mut(at);
        let ready = || match (machine.ready(), machine.exit_code()) {
            (Err(error), Some(_)) => panic!("{error}"),
            (ready, _) => ready.map_err(|error| error.to_string()),
        };
        until("the peer", PATIENCE, ready).unwrap();
    }
}

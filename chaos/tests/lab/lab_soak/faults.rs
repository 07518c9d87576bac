//! The faults of the long run, and the operator's actions that end them.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rialto_chaos::netns::{Hardware, Lab, run};
use rialto_sim::rng::SimRng;

use super::{PEERS, SPARE};

/// The exit code of a peer whose data directory needs an operator.
const NEEDS_OPERATOR: i32 = 3;
/// The file that fills a disk.
const FILLER: &str = "filler";
/// Users' data and logs are not verified, and the other three are not state.
const NOT_STATE: [&str; 5] = ["volumes", "logs", "etc", "lock", "rialto-reserve"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    KillPeer,
    PowerOff,
    Pause,
    Partition,
    FullDisk,
    FlipBit,
    Clone,
}

const KINDS: [Kind; 7] =
    [Kind::KillPeer, Kind::PowerOff, Kind::Pause, Kind::Partition, Kind::FullDisk, Kind::FlipBit, Kind::Clone];

#[derive(Debug)]
pub struct Fault {
    pub kind: Kind,
    pub machine: usize,
    flipped: Option<Bit>,
    /// Whether the machine is powered off while a bit is flipped. Otherwise only its peer is killed.
    is_off: bool,
}

/// One bit of a file.
#[derive(Debug)]
struct Bit {
    file: PathBuf,
    offset: u64,
    mask: u8,
}

impl Bit {
    fn flip(&self) {
        let (file, mut byte) = (File::options().read(true).write(true).open(&self.file).unwrap(), [0]);
        file.read_exact_at(&mut byte, self.offset).unwrap();
        file.write_all_at(&[byte[0] ^ self.mask], self.offset).unwrap();
    }

    /// Picks a bit of a byte that is in use. Half of the picks are in the two databases.
    fn draw(rng: &mut SimRng, data: &Path) -> Self {
        let mut files = state_files(data);
        if rng.chance(0.5) {
            files.retain(|file| file.extension().is_some_and(|extension| extension == "redb"));
        }
        let file = rng.pick(&files).unwrap().clone();
        let bytes = fs::read(&file).unwrap();
        let mut offsets = (0..10_000).map(|_| rng.below(bytes.len() as u64));
        let offset = offsets.find(|offset| bytes[*offset as usize] != 0).unwrap_or(0);
        Self { file, offset, mask: 1 << rng.below(8) }
    }
}

/// The non-empty state files below a directory.
fn state_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap().flatten() {
        let (name, Ok(found)) = (entry.file_name().to_string_lossy().into_owned(), entry.metadata()) else { continue };
        if NOT_STATE.contains(&name.as_str()) {
            continue;
        }
        if found.is_dir() {
            files.extend(state_files(&entry.path()));
        } else if found.is_file() && found.len() > 0 {
            files.push(entry.path());
        }
    }
    files.sort();
    files
}

/// Puts a machine's data directory on a small file system of its own. The lab unmounts it when it is dropped.
pub fn give_own_disk(lab: &mut Lab, machine: usize) {
    let data = lab.machine(machine).data();
    // A machine sees only the mounts that existed when it booted.
    lab.die(machine).unwrap();
    fs::create_dir_all(&data).unwrap();
    run("mount", &["-t", "tmpfs", "-o", "size=1g,mode=700", "soak", &data.to_string_lossy()]).unwrap();
    lab.boot(machine).unwrap();
}

impl Fault {
    /// Draws a fault of a kind that is not among `others`.
    pub fn draw(rng: &mut SimRng, machine: usize, others: &[Fault]) -> Self {
        let kinds: Vec<Kind> =
            KINDS.into_iter().filter(|kind| others.iter().all(|other| other.kind != *kind)).collect();
        Self { kind: *rng.pick(&kinds).unwrap(), machine, flipped: None, is_off: rng.chance(0.5) }
    }

    /// Whether a machine's peer takes requests during this fault.
    pub fn serves(&self, machine: usize) -> bool {
        machine != self.machine || matches!(self.kind, Kind::Partition | Kind::FullDisk | Kind::Clone)
    }

    pub fn inject(&mut self, lab: &mut Lab, rng: &mut SimRng) {
        let (at, data) = (self.machine, lab.machine(self.machine).data());
        match self.kind {
            Kind::KillPeer => lab.machine_mut(at).kill_peer(),
            Kind::PowerOff => lab.die(at).unwrap(),
            Kind::Pause => lab.machine(at).pause(),
            Kind::Partition => {
                let minority = [at, rng.below(PEERS as u64) as usize];
                for other in (0..=SPARE).filter(|other| !minority.contains(other)) {
                    minority.iter().for_each(|one| lab.cut(*one, other).unwrap());
                }
            }
            Kind::FullDisk => {
                let mut filler = File::create(data.join(FILLER)).unwrap();
                while filler.write_all(&[0; 1 << 16]).is_ok() {}
            }
            Kind::FlipBit => {
                match self.is_off {
                    true => lab.die(at).unwrap(),
                    false => lab.machine_mut(at).kill_peer(),
                }
                let bit = Bit::draw(rng, &data);
                println!("         {bit:?}");
                bit.flip();
                self.flipped = Some(bit);
            }
            Kind::Clone => {
                lab.clone_machine(at, SPARE, Hardware::Changed).unwrap();
                lab.machine_mut(SPARE).spawn(&[]).unwrap();
            }
        }
    }

    pub fn end(&self, lab: &mut Lab) {
        let at = self.machine;
        match self.kind {
            Kind::KillPeer => _ = lab.machine_mut(at).start(&[]).unwrap(),
            Kind::PowerOff => lab.revive(at).unwrap(),
            Kind::Pause => lab.machine(at).resume(),
            Kind::Partition => lab.heal().unwrap(),
            Kind::FullDisk => fs::remove_file(lab.machine(at).data().join(FILLER)).unwrap(),
            Kind::FlipBit => self.start_after_flip(lab),
            Kind::Clone => {
                // The other fault of this round may keep the copies apart.
                lab.heal().unwrap();
                let code = lab.machine_mut(SPARE).wait_for_exit(Duration::from_secs(60));
                assert_eq!(code.unwrap(), NEEDS_OPERATOR, "the clone must give up the identity");
                lab.die(SPARE).unwrap();
            }
        }
    }

    /// Starts the peer. It may refuse if it names the file, and the operator then restores that file.
    fn start_after_flip(&self, lab: &mut Lab) {
        let (at, bit) = (self.machine, self.flipped.as_ref().unwrap());
        // A repair needs other peers.
        lab.heal().unwrap();
        if self.is_off {
            lab.boot(at).unwrap();
        }
        let Err(error) = lab.machine_mut(at).start(&[]) else { return };
        let (name, message) = (bit.file.file_name().unwrap().to_string_lossy(), lab.machine(at).last_words(3));
        assert!(message.contains(&*name) && error.to_string().contains("exited"), "{error}");
        println!("         refused: {}", lab.machine(at).last_words(1));
        bit.flip();
        lab.machine_mut(at).start(&[]).unwrap();
    }
}

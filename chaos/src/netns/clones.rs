//! Clones a machine, as a hypervisor does, and rejoins the copy that loses the identity.

use std::time::Duration;

use super::{Lab, LabError, Machine, Result, run, until};

/// How often a copy is attempted. It fails if the running peer deletes a file meanwhile.
const COPY_TRIES: usize = 5;

/// The hardware identity of a clone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hardware {
    /// The clone has its own MAC address.
    Changed,
    /// The clone's peer finds the original's MAC address, although its traffic uses another one.
    Same,
}

impl Lab {
    /// Powers machine `to` off, replaces its data directory with a copy of that of `from`, and boots it without starting
    /// its peer. It keeps its name and address. A running `from` is suspended during the copy, as for a snapshot.
    pub fn clone_machine(&mut self, from: usize, to: usize, hardware: Hardware) -> Result<()> {
        self.die(to)?;
        let (source, target) = (self.machine(from).data(), self.machine(to).data());
        let copy = || {
            run("rm", &["-rf", &target.to_string_lossy()])?;
            run("cp", &["-ax", &source.to_string_lossy(), &target.to_string_lossy()])
        };
        self.machine(from).pause();
        let copied = (1..COPY_TRIES).fold(copy(), |copied, _| copied.or_else(|_| copy()));
        self.machine(from).resume();
        copied?;
        self.boot(to)?;
        if let (Hardware::Same, Some(netns)) = (hardware, &self.machine(to).netns) {
            // Two ports of the bridge cannot share an address, so a second, idle card gets it.
            let mac = self.machine(from).mac();
            run("ip", &["-n", netns, "link", "add", "eth1", "address", &mac, "type", "veth", "peer", "name", "veth1"])?;
        }
        Ok(())
    }
}

impl Machine {
    /// The MAC address of the machine's card. It stays the same across boots.
    pub(super) fn mac(&self) -> String {
        let [a, b, c, d] = self.serial.to_be_bytes();
        format!("02:00:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
    }

    /// Gives the machine another network card at its next boot.
    pub fn replace_card(&mut self) {
        self.serial = self.serial.wrapping_add(1 << 24);
    }

    /// Waits until the peer exits by itself, and returns its exit code.
    pub fn wait_for_exit(&mut self, limit: Duration) -> Result<i32> {
        until("the peer to exit", limit, || self.exit_code().ok_or_else(|| self.last_words(3))).map(|(code, _)| code)
    }

    /// Follows the instructions of a retired peer: moves the data directory away and joins as a new machine.
    pub fn rejoin(&mut self, token: &str) -> Result<()> {
        self.kill_peer();
        let retired = self.folder.join("retired-data");
        run("rm", &["-rf", &retired.to_string_lossy()])?;
        std::fs::rename(self.data(), retired).map_err(LabError::io("moving the data directory away"))?;
        self.start(&["--join", token]).map(drop)
    }
}

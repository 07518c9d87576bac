//! The packet network that both detectors use: delay and loss.

use rialto_sim::SimRng;

/// The minimum packet delay in µs. An exponential delay with the same mean is added.
const DELAY_US: u64 = 100;

/// A network that drops each packet independently.
pub struct Network {
    /// The fraction of all packets that is lost.
    pub loss: f64,
    /// For each machine, the additional fraction of inbound packets that is lost.
    deaf: Vec<f64>,
    pub rng: SimRng,
}

impl Network {
    pub fn new(machines: usize, seed: u64, purpose: &str) -> Self {
        Self { loss: 0.0, deaf: vec![0.0; machines], rng: SimRng::new(seed, purpose) }
    }

    /// Makes a machine lose this fraction of its inbound packets. Its outbound packets are not affected.
    pub fn deafen(&mut self, machine: usize, share: f64) {
        self.deaf[machine] = share;
    }

    /// Draws whether a packet to this machine is lost.
    pub fn loses(&mut self, to: usize) -> bool {
        let arrives = (1.0 - self.loss) * (1.0 - self.deaf[to]);
        arrives < 1.0 && !self.rng.chance(arrives)
    }

    /// Draws the delay of a delivered packet, in µs.
    pub fn delay_us(&mut self) -> u64 {
        DELAY_US + self.rng.exponential(DELAY_US)
    }
}

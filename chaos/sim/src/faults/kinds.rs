//! The kinds of fault that a seed enables. This is swarm testing (Groce et al., 2012): a run with all faults at once
//! never shows the effect of one fault that repeats.

use crate::network::NetworkConditions;
use crate::rng::SimRng;

pub(super) struct Kinds {
    pub split: bool,
    pub one_way: bool,
    pub bridged: bool,
    pub kills: bool,
    pub power: bool,
    pub torn: bool,
    pub full: bool,
    pub pauses: bool,
    pub leaves: bool,
    pub jumps: bool,
    pub holes: bool,
    pub gusts: bool,
    pub deaths: bool,
    pub late: bool,
    pub departures: bool,
    pub put_back: bool,
    pub lost_disks: bool,
    pub hostile: bool,
    pub later: bool,
    pub solitude: bool,
    pub clocks: bool,
    pub drift: bool,
    pub short_hold: bool,
    pub failing: bool,
    pub loss: bool,
    pub duplicate: bool,
    pub reorder: bool,
    pub slow: bool,
}

impl Kinds {
    pub fn draw(rng: &mut SimRng) -> Self {
        let mut on = |probability: f64| rng.chance(probability);
        Self {
            split: on(0.4),
            one_way: on(0.25),
            bridged: on(0.25),
            kills: on(0.35),
            power: on(0.35),
            torn: on(0.2),
            full: on(0.2),
            pauses: on(0.3),
            leaves: on(0.3),
            jumps: on(0.2),
            holes: on(0.2),
            gusts: on(0.25),
            deaths: on(0.3),
            late: on(0.3),
            departures: on(0.2),
            put_back: on(0.2),
            lost_disks: on(0.2),
            hostile: on(0.15),
            later: on(0.25),
            solitude: on(0.15),
            clocks: on(0.4),
            drift: on(0.3),
            short_hold: on(0.3),
            failing: on(0.2),
            loss: on(0.4),
            duplicate: on(0.3),
            reorder: on(0.3),
            slow: on(0.4),
        }
    }

    /// Draws the baseline network conditions of a run. Loss is at most 20%, and usually much lower.
    pub fn weather(&self, rng: &mut SimRng) -> NetworkConditions {
        let mut weather = NetworkConditions::FAIR;
        if self.loss {
            let unit = rng.unit();
            weather.loss = 0.002 + 0.198 * unit * unit * unit;
        }
        if self.duplicate {
            weather.duplicate = 0.05 * rng.unit();
        }
        if self.reorder {
            weather.reorder = 0.3 * rng.unit();
        }
        if self.slow {
            weather.delay_us = rng.between(100, 20_000);
            weather.jitter_us = rng.between(100, 20_000);
            weather.spike = 0.01 * rng.unit();
            weather.spike_ms = rng.between(50, 3_000);
        }
        weather
    }

    /// Draws the conditions of a short burst of delay, loss, duplication and reordering.
    pub fn gust(&self, rng: &mut SimRng) -> NetworkConditions {
        NetworkConditions {
            delay_us: rng.between(100, 50_000),
            jitter_us: rng.between(100, 50_000),
            spike: 0.1 * rng.unit(),
            spike_ms: rng.between(100, 5_000),
            loss: 0.2 * rng.unit(),
            duplicate: 0.2 * rng.unit(),
            reorder: 0.5 * rng.unit(),
        }
    }
}

//! Chooses the path of the tunnel to each machine.

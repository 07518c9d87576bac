//! The verification and installation of a package on this machine.

# Open MPI 4.1 and mpi4py, from Debian. socat connects mpirun to the other tasks.
# shellcheck shell=bash disable=SC2034,SC2154

install "$root" openmpi-bin python3-mpi4py socat
chroot "$root" useradd --create-home mpi
config=(--config.user mpi --config.workingdir /home/mpi --config.env PATH=/usr/local/bin:/usr/bin:/bin)

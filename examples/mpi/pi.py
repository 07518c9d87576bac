"""Computes pi as the integral of 4 / (1 + x^2) from 0 to 1. Each rank sums its share of the steps."""

from mpi4py import MPI

STEPS = 1_000_000

world = MPI.COMM_WORLD
part = sum(4 / (1 + ((step + 0.5) / STEPS) ** 2) for step in range(world.rank, STEPS, world.size)) / STEPS
parts = world.gather(part)
if world.rank == 0:
    print(f"{len(parts)} ranks found that pi is {sum(parts):.8f}")

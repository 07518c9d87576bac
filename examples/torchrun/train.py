"""Trains a small network to tell whether a point lies inside a circle. Each process draws its own batches."""

import os

import torch
from torch import distributed, nn

STEPS = 300


def batch(size: int) -> tuple[torch.Tensor, torch.Tensor]:
    points = torch.rand(size, 2) * 2 - 1
    return points, (points.norm(dim=1) < 0.8).long()


def main() -> None:
    # torchrun has set the rank, the size and the address of the first process.
    distributed.init_process_group("gloo")
    rank, size = distributed.get_rank(), distributed.get_world_size()
    print(f"rank {rank} of {size} runs on {os.environ.get('RIALTO_MACHINE')}", flush=True)

    torch.manual_seed(rank)
    network = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2))
    # The wrapper averages the gradients of all processes in each backward pass.
    model = nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    for step in range(1, STEPS + 1):
        points, labels = batch(128)
        loss = nn.functional.cross_entropy(model(points), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if rank == 0 and step % 50 == 0:
            print(f"step {step}: loss {loss.item():.3f}", flush=True)

    with torch.no_grad():
        points, labels = batch(10_000)
        accuracy = (network(points).argmax(dim=1) == labels).float().mean().item()
        checksum = sum(weights.sum().item() for weights in network.parameters())
    print(f"rank {rank} finished with accuracy {accuracy:.3f} and checksum {checksum:.4f}", flush=True)
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()

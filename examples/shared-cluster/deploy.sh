#!/usr/bin/env bash
# Creates a tenant with a quota and a token, and starts its program. Run it as a cluster administrator.
# Usage: PEERS=https://HOST:PORT,... DRIVER_MACHINE=NAME deploy.sh spark|dask IMAGE.tar
set -euo pipefail

tenant=${1:?name the tenant: spark or dask}
image=${2:?name the archive of its image}
export PEERS=${PEERS:?list the TLS addresses of the peers} DRIVER_MACHINE=${DRIVER_MACHINE:?name the machine for the driver}

# The limit has room for the driver and three workers. `network=machines` lets the driver reach the peers.
rialto namespace create "$tenant" --guaranteed cpus=0.5 --limit cpus=1 --allow network=machines
TOKEN=$(rialto --namespace "$tenant" token create --user "$tenant" --role deployer)
ROOT=$(rialto context root)
export TOKEN ROOT
rialto --namespace "$tenant" image import "$image"
rialto --namespace "$tenant" deploy --detach -f "$(dirname "$0")/$tenant.yaml"

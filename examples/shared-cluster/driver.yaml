# What the drivers of both tenants have in common.
services:
  driver:
    restart: "no"
    environment:
      # A driver uses the first peer that responds. Its workload identity would tie it to the peer of its own machine.
      RIALTO_API: ${PEERS}
      RIALTO_CA_CERT: /root.pem
    secrets: [token]
    # The workers join this network too.
    networks: [compute]
    deploy:
      placement: {constraints: ["node.hostname == ${DRIVER_MACHINE}"]}
      resources:
        reservations: {cpus: "0.25"}

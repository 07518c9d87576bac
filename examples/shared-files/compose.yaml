# An NFS server on a mirrored volume, and two clients that write one file from different machines. See README.md.
name: files
services:
  server:
    image: ganesha
    command: [sh, -ec, "install -d -o 1000 -g 1000 /data/export; exec ganesha.nfsd -F -L STDERR"]
    # Ganesha opens files by their handles.
    cap_add: [DAC_READ_SEARCH]
    # Clients reclaim their locks only from a server with the same name.
    hostname: nfs
    # NFS trusts the user IDs that a client sends. Machines do the mounting, so no other task needs this network.
    networks: [nfs]
    volumes: ["data:/data"]
    configs: [{source: ganesha, target: /etc/ganesha/ganesha.conf}]
    healthcheck: {test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/2049"], interval: 2s, start_period: 1m}
  counter:
    image: host
    command: [sh, /count.sh]
    user: "1000:1000"
    environment: {MACHINE: "{{.Node.Hostname}}"}
    volumes: ["shared:/shared:nocopy"]
    configs: [count.sh]
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
networks:
  nfs: {internal: true}
configs:
  ganesha: {file: ganesha.conf}
  count.sh: {file: count.sh}
volumes:
  data: {x-rialto: {copies: 2, size: 1g}}
  shared:
    driver_opts: {type: nfs, o: "addr=server.files.rialto.internal,nfsvers=4.2", device: ":/shared"}

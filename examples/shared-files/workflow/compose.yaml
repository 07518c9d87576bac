# Templates for `rialto run --service`: Snakemake, and the jobs that it starts. See ../README.md.
name: primes
x-template: &template
  image: snakemake
  working_dir: /shared
  environment: {MACHINE: "{{.Node.Hostname}}"}
  configs: [Snakefile]
  deploy: {replicas: 0}
services:
  snakemake:
    <<: *template
    command:
      - snakemake
      - --snakefile=/Snakefile
      - --directory=/shared/primes
      - --jobs=4
      - --executor=cluster-sync
      # A machine can remember for a minute that a file was missing.
      - --latency-wait=90
      # Snakemake appends the path of the job's script, which is among the shared files.
      - --cluster-sync-submit-cmd=rialto run -T --rm --service primes.job --cpus {threads} -- sh
    volumes: ["shared:/shared:nocopy", "${CLI_PATH:-/usr/bin/rialto}:/usr/bin/rialto:ro"]
    x-rialto: {api: deployer}
  job:
    <<: *template
    volumes: ["shared:/shared:nocopy"]
configs:
  Snakefile: {file: Snakefile}
volumes:
  shared:
    driver_opts: {type: nfs, o: "addr=server.files.rialto.internal,nfsvers=4.2", device: ":/shared"}

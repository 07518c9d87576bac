# The program of the tenant `dask`. deploy.sh deploys it.
name: cubes
services:
  driver:
    extends: {file: driver.yaml, service: driver}
    image: dask
    command: [python3, /cubes.py]
    configs:
      - {source: root, target: /root.pem}
      - {source: program, target: /cubes.py}
networks:
  compute: {external: true}
secrets:
  token: {environment: TOKEN}
configs:
  root: {environment: ROOT}
  program: {file: cubes.py}

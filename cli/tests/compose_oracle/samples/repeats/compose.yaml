x-defaults: &defaults
  image: web
  environment: &environment {A: base, B: base}
x-more: &more
  image: other
  user: "5"
services:
  merged:
    <<: [*defaults, *more]
    environment:
      <<: *environment
      B: own
  lists:
    image: web
    environment: [A=1, B=1, A=2, B=1, "WITH SPACE=1"]
    labels: [a=1, a=2]
    sysctls: [net.core.somaxconn=1, net.core.somaxconn=2]
    cap_add: [KILL, KILL]
    expose: [80, "80"]
    ports: ["80:80", "80:80", "80:80/tcp"]
    tmpfs: ["/run:size=1m", "/run:size=2m,exec,uid=5"]
    devices: ["/dev/zero:/dev/x", "/dev/null:/dev/x"]
    secrets: [token, token]
    volumes:
      - data:/data
      - other:/data/
      - /srv:/srv:ro,cached,rslave
      - /opt:/opt:ro,rw
      - {type: volume, source: data, target: /part, volume: {subpath: a/b}}
      - films:/films:ro
      - host:/host
volumes:
  data:
  other:
  films:
    driver_opts: {type: nfs, o: "addr=192.0.2.1,nfsvers=4", device: ":/films"}
  host:
    driver_opts: {type: none, o: bind, device: /srv/host}
secrets:
  token: {environment: HOME}

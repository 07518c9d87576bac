# Two services with HTTPS on every machine, a redirect and a password. See README.md.
name: site
services:
  home:
    image: web
    environment: {PORT: 8080}
    deploy: {replicas: 2}
    x-rialto:
      routes:
        - ${DOMAIN:-site.localhost}
        - {host: "www.${DOMAIN:-site.localhost}", redirect: "https://${DOMAIN:-site.localhost}"}
  admin:
    image: web
    environment: {PORT: 8080}
    x-rialto:
      routes:
        - {host: "admin.${DOMAIN:-site.localhost}", basic_auth: users}
secrets:
  users: {environment: USERS}

# Adds HTTPS to compose.yaml:
#   rialto deploy -f examples/web/compose.yaml -f examples/web/route.yaml
services:
  web:
    x-rialto:
      routes: [shop.localhost]

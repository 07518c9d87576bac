# nginx, a Flask app, PostgreSQL and Redis, written as for Docker Compose, with a route. See README.md.
name: guestbook

services:
  proxy:
    image: nginx
    restart: unless-stopped
    ports:
      - "127.0.0.1:8080:80"
    volumes:
      - ./conf/nginx.conf:/etc/nginx/nginx.conf:ro
      - ./public:/srv/public:ro
    networks: [front]
    depends_on:
      app: {condition: service_healthy}
    deploy: {replicas: 3}
    x-rialto: {routes: [guestbook.localhost]}

  app:
    build: ./app
    restart: unless-stopped
    environment:
      DATABASE_URL: postgresql://postgres:${DB_PASSWORD:?set DB_PASSWORD}@db/postgres
      REDIS_URL: redis://cache
    networks: [front, back]
    depends_on:
      db: {condition: service_healthy}
      cache: {condition: service_healthy}
    deploy: {replicas: 2}

  db:
    image: postgres
    restart: unless-stopped
    # The entry point takes over the data directory and then drops its privileges.
    user: root
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD:?set DB_PASSWORD}
    volumes:
      - ./data/postgres:/var/lib/postgresql/data
    networks: [back]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 2s, retries: 60}

  cache:
    image: redis
    restart: unless-stopped
    user: root
    command: redis-server /etc/redis/redis.conf
    volumes:
      - ./conf/redis.conf:/etc/redis/redis.conf:ro
      - ./data/redis:/data
    networks: [back]
    healthcheck: {test: [CMD, redis-cli, ping], interval: 2s, retries: 30}

networks:
  front:
  back:
    internal: true

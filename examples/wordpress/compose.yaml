name: blog
services:
  web:
    image: wordpress
    ports: ["8080:80"]
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: blog
      WORDPRESS_DB_USER: blog
      WORDPRESS_DB_PASSWORD: ${DB_PASSWORD:-example}
    volumes: ["content:/var/lib/wordpress/wp-content"]
    depends_on: {db: {condition: service_healthy}}
    healthcheck:
      test: [CMD, php, -r, "exit(file_get_contents('http://localhost/wp-admin/install.php') ? 0 : 1);"]
      start_period: 1m
    mem_reservation: 256m
  db:
    image: mariadb
    environment:
      MARIADB_DATABASE: blog
      MARIADB_USER: blog
      MARIADB_PASSWORD: ${DB_PASSWORD:-example}
    volumes: ["db:/var/lib/mysql"]
    healthcheck: {test: [CMD, mariadb-admin, ping], start_period: 2m}
    mem_reservation: 256m
volumes:
  content:
  db:

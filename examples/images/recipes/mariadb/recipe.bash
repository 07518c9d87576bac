# MariaDB 10.11, from Debian.
# shellcheck shell=bash disable=SC2034,SC2154

install "$root" mariadb-server
rm -rf "$root/var/lib/mysql"
chroot "$root" install -d -o mysql -g mysql /var/lib/mysql /run/mysqld
cp "$recipe/mariadb-start" "$root/usr/local/bin/"
config=(--config.cmd mariadb-start --config.user mysql --config.exposedports 3306/tcp --config.volume /var/lib/mysql
  --config.env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin)

# WordPress 6.1 with Apache and PHP, from Debian.
# shellcheck shell=bash disable=SC2034,SC2154

install "$root" apache2 libapache2-mod-php wordpress wordpress-theme-twentytwentythree
cp --remove-destination "$recipe/wp-config.php" "$root/usr/share/wordpress/"
cp "$recipe/site.conf" "$root/etc/apache2/sites-available/000-default.conf"
ln -sf /dev/stderr "$root/var/log/apache2/error.log"
chroot "$root" chown -R www-data:www-data /var/lib/wordpress/wp-content
config=(--config.cmd sh --config.cmd -c --config.exposedports 80/tcp --config.env PATH=/usr/sbin:/usr/bin:/bin
  --config.cmd '. /etc/apache2/envvars && mkdir -p /run/apache2 /run/lock/apache2 && exec apache2 -DFOREGROUND')

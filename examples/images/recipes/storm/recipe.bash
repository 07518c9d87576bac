# Storm from Maven Central, with the user and paths of the public image storm.
# shellcheck shell=bash disable=SC2154,SC2034

home=$root/opt/storm
maven_jars "$home/lib"
# The supervisor starts workers with the jars in lib-worker and the logging configuration log4j2/worker.xml.
ln -s lib "$home/lib-worker"
mkdir -p "$home"/{bin,log4j2} "$work/storm-classes"
cp "$recipe/storm" "$home/bin/"
cp "$recipe"/{cluster,worker}.xml "$home/log4j2/"

javac --release 17 -proc:none -cp "$home/lib/*" -d "$work/storm-classes" "$recipe"/*.java
jar --create --file "$home/wordcount.jar" -C "$work/storm-classes" .

chroot "$root" useradd --uid 1000 storm
chroot "$root" install -d -o storm -g storm /conf /data /logs

config=(--config.user storm --config.workingdir /opt/storm --config.env STORM_CONF_DIR=/conf
  --config.env PATH=/opt/storm/bin:/usr/local/bin:/usr/bin:/bin)

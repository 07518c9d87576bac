# Hadoop from Maven Central, with the user, paths and variables of the public image apache/hadoop.
# shellcheck shell=bash disable=SC2154,SC2034

home=$root/opt/hadoop
# YARN's default class path includes this directory.
jars=$home/share/hadoop/common/lib
install "$root" curl
maven_jars "$jars"
mkdir -p "$home"/{bin,etc/hadoop} "$home/share/hadoop/hdfs" "$work/hadoop-classes"
(cd "$home/share/hadoop/hdfs" && jar --extract --file "$jars"/hadoop-hdfs-*-tests.jar webapps)
rm "$jars"/hadoop-hdfs-*-tests.jar

javac --release 17 -proc:none -cp "$jars/*" -d "$work/hadoop-classes" "$recipe/WordCount.java"
jar --create --file "$home/wordcount.jar" --main-class WordCount -C "$work/hadoop-classes" .

cp "$recipe/hadoop-start" "$recipe/hadoop" "$home/bin/"
for program in hdfs yarn; do ln -s hadoop "$home/bin/$program"; done
cp "$recipe/log4j.properties" "$home/etc/hadoop/"
chroot "$root" useradd --uid 1000 --home-dir /opt/hadoop hadoop
chroot "$root" install -d -o hadoop -g hadoop /data /opt/hadoop/etc/hadoop /var/log/hadoop

config=(--config.entrypoint hadoop-start --config.user hadoop --config.workingdir /opt/hadoop
  --config.env PATH=/opt/hadoop/bin:/usr/local/bin:/usr/bin:/bin --config.env JAVA_HOME=/usr
  --config.env HADOOP_HOME=/opt/hadoop --config.env HADOOP_COMMON_HOME=/opt/hadoop
  --config.env HADOOP_CONF_DIR=/opt/hadoop/etc/hadoop --config.env HADOOP_LOG_DIR=/var/log/hadoop)

# Apache Spark: a master, two workers, and a word count that starts when both workers are healthy.
# The input is a license text in the image, which each worker reads locally. See README.md for the commands.
name: spark
x-spark: &spark
  image: spark
  stop_grace_period: 2s
services:
  master:
    <<: *spark
    # Bind to the task's own address, because the name `master` resolves to the service's virtual address.
    command: [sh, -c, 'export SPARK_LOCAL_IP=$$RIALTO_ADDRESS; exec spark-class org.apache.spark.deploy.master.Master --host $$RIALTO_ADDRESS --port 7077']
    environment: {SPARK_DAEMON_MEMORY: 256m}
    x-rialto: {health: "tcp://:7077"}
    healthcheck: {interval: 1s, retries: 5, start_period: 2m}
    deploy: {resources: {limits: {memory: 768m}}}
  worker:
    <<: *spark
    command: [sh, -c, 'export SPARK_LOCAL_IP=$$RIALTO_ADDRESS; exec spark-class org.apache.spark.deploy.worker.Worker --host $$RIALTO_ADDRESS --port 7078 --cores 1 --memory 512m --work-dir /tmp/work spark://master:7077']
    environment: {SPARK_DAEMON_MEMORY: 256m}
    depends_on:
      master: {condition: service_healthy}
    x-rialto: {health: "tcp://:7078"}
    healthcheck: {interval: 1s, retries: 5, start_period: 2m}
    deploy:
      replicas: 2
      placement: {max_replicas_per_node: 1}
      resources: {limits: {memory: 1536m}}
  count:
    <<: *spark
    command: [sh, -c, 'export SPARK_LOCAL_IP=$$RIALTO_ADDRESS; exec spark-submit --master spark://master:7077 --conf spark.executor.memory=512m --conf spark.driver.memory=512m --conf spark.driver.host=$$RIALTO_ADDRESS /count.py /usr/share/common-licenses/GPL-3']
    restart: on-failure
    configs: [{source: count, target: /count.py}]
    depends_on:
      worker: {condition: service_healthy}
    x-rialto: {retries: 1, deadline: 5m}
    deploy: {resources: {limits: {memory: 1536m}}}
configs:
  count: {file: count.py}

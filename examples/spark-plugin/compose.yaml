# Apache Spark without a master or workers: the driver starts its executors as Rialto tasks. See README.md.
name: words
services:
  driver:
    image: spark-rialto
    command:
      - sh
      - -c
      - exec spark-submit --properties-file /spark.conf --conf "spark.driver.host=$$RIALTO_ADDRESS" /count.py /usr/share/common-licenses/GPL-3
    restart: "no"
    configs:
      - {source: count, target: /count.py}
      - {source: settings, target: /spark.conf}
    # The driver calls the API with its own identity, so it needs no address and no token.
    x-rialto: {api: deployer}
    deploy: {resources: {limits: {memory: 1536m}}}
configs:
  count: {file: count.py}
  settings:
    content: |
      spark.master                                     local-cluster-rialto://
      spark.rialto.executor.image                      ${EXECUTOR_IMAGE:-spark-rialto}
      spark.driver.memory                              512m
      spark.executor.memory                            512m
      spark.executor.cores                             1
      spark.dynamicAllocation.enabled                  true
      spark.dynamicAllocation.maxExecutors             2
      spark.dynamicAllocation.executorIdleTimeout      10s
      spark.dynamicAllocation.shuffleTracking.timeout  10s
      # These options shorten the start of a JVM, which dominates a small job.
      spark.driver.extraJavaOptions                    -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
      spark.executor.extraJavaOptions                  -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
      spark.ui.enabled                                 false

# The program of the tenant `spark`. deploy.sh deploys it.
name: squares
services:
  driver:
    extends: {file: driver.yaml, service: driver}
    image: spark-rialto
    command: [sh, -c, 'exec spark-submit --properties-file /spark.conf --conf "spark.driver.host=$$RIALTO_ADDRESS" /squares.py']
    configs:
      - {source: root, target: /root.pem}
      - {source: program, target: /squares.py}
      - {source: settings, target: /spark.conf}
networks:
  compute: {external: true}
secrets:
  token: {environment: TOKEN}
configs:
  root: {environment: ROOT}
  program: {file: squares.py}
  settings:
    content: |
      spark.master                                 local-cluster-rialto://
      spark.rialto.tokenFile                       /run/secrets/token
      spark.rialto.executor.image                  spark-rialto
      spark.rialto.executor.cpusPerCore            0.25
      spark.rialto.executor.template               {"networks": ["compute"]}
      spark.driver.memory                          512m
      spark.executor.memory                        512m
      spark.dynamicAllocation.enabled              true
      spark.dynamicAllocation.maxExecutors         8
      spark.dynamicAllocation.executorIdleTimeout  10s
      # These options shorten the start of a JVM, which dominates a small job.
      spark.driver.extraJavaOptions                -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
      spark.executor.extraJavaOptions              -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
      spark.ui.enabled                             false

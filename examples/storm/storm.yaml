storm.zookeeper.servers: [zk-1, zk-2, zk-3]
nimbus.seeds: [nimbus]
storm.local.dir: /data
storm.log.dir: /logs
# Each supervisor runs at most one worker.
supervisor.slots.ports: [6700]
worker.childopts: -Xmx256m
# Nimbus does not replace a worker this soon after its start. The default is 120 s.
nimbus.task.launch.secs: 60

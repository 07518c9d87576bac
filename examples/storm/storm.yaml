storm.zookeeper.servers: [zk-1, zk-2, zk-3]
nimbus.seeds: [nimbus]
storm.local.dir: /data
storm.log.dir: /logs
# Each supervisor runs at most one worker.
supervisor.slots.ports: [6700]
worker.childopts: -Xmx256m

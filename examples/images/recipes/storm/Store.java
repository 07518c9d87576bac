// The topology's input queue and results, in ZooKeeper. That keeps the example small, and suits only short texts.

import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.stream.Collectors;
import org.apache.storm.Config;
import org.apache.storm.shade.org.apache.curator.framework.CuratorFramework;
import org.apache.storm.shade.org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.storm.shade.org.apache.curator.retry.RetryNTimes;
import org.apache.storm.shade.org.apache.zookeeper.CreateMode;
import org.apache.storm.shade.org.apache.zookeeper.KeeperException;
import org.apache.storm.utils.ObjectReader;

final class Store implements AutoCloseable {
    private static final int RETRIES = 30;
    private static final int RETRY_PAUSE_MS = 1000;

    private final CuratorFramework client;

    Store(Map<String, Object> config) {
        String servers = ObjectReader.getStrings(config.get(Config.STORM_ZOOKEEPER_SERVERS)).stream()
            .map(host -> host + ":" + config.get(Config.STORM_ZOOKEEPER_PORT))
            .collect(Collectors.joining(","));
        client = CuratorFrameworkFactory.builder().connectString(servers).ensembleTracker(false).namespace("wordcount")
            .sessionTimeoutMs(ObjectReader.getInt(config.get(Config.STORM_ZOOKEEPER_SESSION_TIMEOUT)))
            .retryPolicy(new RetryNTimes(RETRIES, RETRY_PAUSE_MS)).build();
        client.start();
    }

    /** Adds a line to the queue. A retry after a lost response does not add it twice. */
    void enqueue(String line) throws Exception {
        client.create().creatingParentsIfNeeded().withProtection().withMode(CreateMode.PERSISTENT_SEQUENTIAL)
            .forPath("/queue/line", line.getBytes(StandardCharsets.UTF_8));
    }

    /** The ids of the lines that are not fully counted. */
    List<String> queued() throws Exception {
        return children("/queue");
    }

    String line(String id) throws Exception {
        return new String(client.getData().forPath("/queue/" + id), StandardCharsets.UTF_8);
    }

    void dequeue(String id) throws Exception {
        client.delete().quietly().forPath("/queue/" + id);
    }

    /** Records one occurrence of a word. Storm replays lines after a failure, so repeating this has no effect. */
    void record(String word, String occurrence) throws Exception {
        client.create().orSetData().creatingParentsIfNeeded().forPath("/words/" + word + "/" + occurrence, new byte[0]);
    }

    Map<String, Integer> counts() throws Exception {
        Map<String, Integer> counts = new TreeMap<>();
        for (String word : children("/words")) {
            counts.put(word, client.checkExists().forPath("/words/" + word).getNumChildren());
        }
        return counts;
    }

    private List<String> children(String path) throws Exception {
        try {
            return client.getChildren().forPath(path);
        } catch (KeeperException.NoNodeException missing) {
            return List.of();
        }
    }

    @Override
    public void close() {
        client.close();
    }
}

// The client of the topology. `submit` starts it. `add FILE` queues a text, waits until it is counted, and prints the
// totals of all texts so far.

import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.storm.Config;
import org.apache.storm.StormSubmitter;
import org.apache.storm.utils.Utils;

public final class WordCount {
    private static final int POLL_INTERVAL_MS = 200;

    public static void main(String[] arguments) throws Exception {
        if (arguments.length == 1 && arguments[0].equals("submit")) {
            submit();
        } else if (arguments.length == 2 && arguments[0].equals("add")) {
            add(Path.of(arguments[1]));
        } else {
            System.err.println("usage: storm jar wordcount.jar WordCount submit | add FILE");
            System.exit(2);
        }
    }

    private static void submit() throws Exception {
        Config config = new Config();
        config.setNumWorkers(2);
        // By default, idle executors poll every millisecond.
        config.put(Config.TOPOLOGY_SPOUT_WAIT_PROGRESSIVE_LEVEL3_SLEEP_MILLIS, POLL_INTERVAL_MS);
        config.put(Config.TOPOLOGY_BOLT_WAIT_PROGRESSIVE_LEVEL2_COUNT, 0);
        config.put(Config.TOPOLOGY_BOLT_WAIT_PROGRESSIVE_LEVEL3_SLEEP_MILLIS, 20);
        StormSubmitter.submitTopology("wordcount", config, Topology.build());
    }

    private static void add(Path file) throws Exception {
        try (Store store = new Store(Utils.readStormConfig())) {
            for (String line : Files.readAllLines(file)) {
                store.enqueue(line);
            }
            while (!store.queued().isEmpty()) {
                Thread.sleep(POLL_INTERVAL_MS);
            }
            store.counts().forEach((word, count) -> System.out.println(word + "\t" + count));
        }
    }
}

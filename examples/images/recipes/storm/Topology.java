// A topology that takes lines from the queue, splits them into words, and records each word.

import java.util.HashSet;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import org.apache.storm.generated.StormTopology;
import org.apache.storm.spout.SpoutOutputCollector;
import org.apache.storm.task.TopologyContext;
import org.apache.storm.topology.BasicOutputCollector;
import org.apache.storm.topology.OutputFieldsDeclarer;
import org.apache.storm.topology.TopologyBuilder;
import org.apache.storm.topology.base.BaseBasicBolt;
import org.apache.storm.topology.base.BaseRichSpout;
import org.apache.storm.tuple.Fields;
import org.apache.storm.tuple.Tuple;
import org.apache.storm.tuple.Values;

final class Topology {
    static StormTopology build() {
        TopologyBuilder builder = new TopologyBuilder();
        builder.setSpout("lines", new Lines());
        builder.setBolt("split", new Split(), 2).shuffleGrouping("lines");
        builder.setBolt("count", new Count(), 2).fieldsGrouping("split", new Fields("word"));
        return builder.createTopology();
    }

    private interface Action {
        void run() throws Exception;
    }

    /** An unchecked exception ends the worker, and its supervisor starts a new one. */
    private static void orExit(Action action) {
        try {
            action.run();
        } catch (Exception error) {
            throw new IllegalStateException("cannot use ZooKeeper", error);
        }
    }

    /** Emits each queued line until Storm reports that all its words are recorded. */
    static final class Lines extends BaseRichSpout {
        private static final int PENDING_MAX = 20;

        private final Set<String> pending = new HashSet<>();
        private transient Store store;
        private transient SpoutOutputCollector collector;

        @Override
        public void open(Map<String, Object> config, TopologyContext context, SpoutOutputCollector collector) {
            this.store = new Store(config);
            this.collector = collector;
        }

        @Override
        public void nextTuple() {
            orExit(() -> {
                for (String id : store.queued()) {
                    if (pending.size() < PENDING_MAX && pending.add(id)) {
                        collector.emit(new Values(id, store.line(id)), id);
                    }
                }
            });
        }

        @Override
        public void ack(Object id) {
            orExit(() -> store.dequeue((String) id));
            pending.remove(id);
        }

        @Override
        public void fail(Object id) {
            pending.remove(id);
        }

        @Override
        public void declareOutputFields(OutputFieldsDeclarer declarer) {
            declarer.declare(new Fields("id", "line"));
        }
    }

    /** Emits each run of letters in lower case, with an id for this occurrence. */
    static final class Split extends BaseBasicBolt {
        @Override
        public void execute(Tuple tuple, BasicOutputCollector collector) {
            String[] words = tuple.getStringByField("line").toLowerCase(Locale.ROOT).split("[^a-z]+");
            for (int position = 0; position < words.length; position++) {
                if (!words[position].isEmpty()) {
                    collector.emit(new Values(words[position], tuple.getStringByField("id") + "-" + position));
                }
            }
        }

        @Override
        public void declareOutputFields(OutputFieldsDeclarer declarer) {
            declarer.declare(new Fields("word", "occurrence"));
        }
    }

    static final class Count extends BaseBasicBolt {
        private transient Store store;

        @Override
        public void prepare(Map<String, Object> config, TopologyContext context) {
            store = new Store(config);
        }

        @Override
        public void execute(Tuple tuple, BasicOutputCollector collector) {
            orExit(() -> store.record(tuple.getStringByField("word"), tuple.getStringByField("occurrence")));
        }

        @Override
        public void declareOutputFields(OutputFieldsDeclarer declarer) {}
    }
}

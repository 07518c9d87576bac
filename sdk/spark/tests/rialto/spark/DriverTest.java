package rialto.spark;

import static org.junit.Assert.assertEquals;
import static org.junit.Assert.assertTrue;
import static rialto.spark.FakePeer.json;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import org.apache.spark.SparkConf;
import org.apache.spark.SparkContext;
import org.junit.Test;

/** Runs a real Spark driver, which must find the plugin by its master URL. */
public final class DriverTest {
    @Test
    public void aDriverOpensAFrameworkRequestsItsExecutorsAndClosesIt() throws IOException, InterruptedException {
        try (var peer = new FakePeer()) {
            var context = new SparkContext(new SparkConf(false)
                    .setMaster("local-cluster-rialto://" + peer.address())
                    .setAppName("Word Count")
                    .setExecutorEnv("MODE", "test")
                    .set("spark.ui.enabled", "false")
                    .set("spark.executor.instances", "3")
                    .set("spark.executor.cores", "2")
                    .set("spark.executor.memory", "1g")
                    .set("spark.executor.extraJavaOptions", "-Dtitle='a b'")
                    .set("spark.rialto.namespace", "team")
                    .set("spark.rialto.priority", "4")
                    .set("spark.rialto.executor.image", "spark")
                    .set("spark.rialto.executor.cpusPerCore", "0.25")
                    .set("spark.rialto.executor.template", "{\"reservations\": {\"disk\": 5}}"));
            String path = "/v1/frameworks/" + context.applicationId();
            FakePeer.Request group;
            try {
                group = peer.next("PUT groups");
            } finally {
                context.stop();
            }
            assertTrue(path, path.matches("/v1/frameworks/spark-word-count-[0-9a-f]{8}"));
            assertEquals(json("{'failover_seconds': 300, 'priority': 4}"), peer.next("PUT framework").body());
            assertEquals(path + "/groups/executor", group.path());
            assertEquals(3, group.body().get("want").asInt());
            assertEquals(Set.of("epoch=7", "namespace=team"), peer.next("DELETE framework").query());

            JsonNode template = group.body().get("template");
            // The heap of 1,024 MiB, and the least overhead of 384 MiB.
            long memory = 1408L << 20;
            assertEquals(
                    json("{'memory_bytes': " + memory + ", 'cpu_millis': 500, 'disk': 5}"),
                    template.get("reservations"));
            assertEquals(memory, template.at("/limits/memory_bytes").asLong());
            assertEquals("test", template.at("/environment/MODE").asText());
            List<String> command = new ArrayList<>();
            template.get("command").forEach(word -> command.add(word.asText()));
            assertTrue("" + command, command.containsAll(List.of("-Xmx1024m", "-Dtitle=a b")));
        }
    }
}

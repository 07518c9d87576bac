package rialto.spark;

import static org.junit.Assert.assertEquals;
import static org.junit.Assert.assertTrue;
import static rialto.spark.ApiClient.JSON;
import static rialto.spark.FakePeer.json;
import static rialto.spark.FakePeer.next;

import java.io.IOException;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.spark.SparkConf;
import org.junit.After;
import org.junit.Before;
import org.junit.Test;

public final class ExecutorPoolTest implements ExecutorPool.Listener {
    private final BlockingQueue<String> reports = new LinkedBlockingQueue<>();
    private FakePeer peer;
    private FakePeer spare;
    private ExecutorPool pool;

    @Override
    public void preempted(String executor) {
        reports.add("preempted " + executor);
    }

    @Override
    public void ended(String executor, Exit exit) {
        reports.add("ended " + executor);
    }

    @Override
    public void failed(String message) {
        reports.add("failed: " + message);
    }

    /** Opens a pool that wants two executors and gives up after two failures. It does not read events yet. */
    @Before
    public void open() throws IOException, InterruptedException {
        peer = new FakePeer();
        spare = new FakePeer();
        String master = "rialto://" + peer.address() + "," + spare.address();
        var connection = Connection.of(master, new SparkConf(false), Map.of("RIALTO_API_TOKEN", "secret"));
        pool = new ExecutorPool(new Framework(connection, "job", JSON.createObjectNode()), this, 2);
        assertEquals("Bearer secret", peer.next("PUT framework").authorization());
        resize(0, 2);
        assertEquals(json("{'template': {'first': 0}, 'want': 2, 'remove': [], 'epoch': 7}"), nextGroup().body());
    }

    @After
    public void close() {
        pool.close();
        peer.close();
        spare.close();
    }

    private void resize(int profile, int want) {
        pool.resize(profile, want, firstId -> JSON.createObjectNode().put("first", firstId));
    }

    private FakePeer.Request nextGroup() throws InterruptedException {
        return peer.next("PUT groups");
    }

    private static String event(int worker, String fields) {
        return "{'group': 'executor', 'id': 'executor-%d', 'cursor': 'c%1$d', %s}".formatted(worker, fields);
    }

    @Test
    public void eachProfileHasItsOwnGroupAndRangeOfIds() throws InterruptedException {
        resize(3, 1);
        assertEquals(10_000_000, nextGroup().body().at("/template/first").asInt());
        pool.kill("10000004");
        FakePeer.Request kill = nextGroup();
        assertEquals("/v1/frameworks/job/groups/profile3", kill.path());
        assertEquals(json("['profile3-4']"), kill.body().get("remove"));
    }

    @Test
    public void aPreemptedExecutorIsReportedReplacedAndAcknowledged() throws InterruptedException {
        pool.start();
        peer.emit(event(0, "'cause': 'machine_lost', 'finished': true, 'duplicate': true"));
        peer.emit(event(1, "'cause': 'preempted'"));
        peer.emit(event(1, "'cause': 'preempted', 'finished': true"));
        assertEquals("preempted 1", next(reports));
        assertEquals("ended 1", next(reports));
        assertEquals(2, nextGroup().body().get("want").asInt());
        assertEquals(json("{'epoch': 7, 'cursor': 'c1'}"), peer.next("POST ack").body());
    }

    @Test
    public void theApplicationFailsIfNoExecutorCanStart() throws InterruptedException {
        pool.start();
        pool.registered("0");
        for (int worker = 0; worker < 3; worker++) {
            peer.emit(event(worker, "'cause': 'exited', 'exit_code': 1, 'finished': true"));
            // The first executor had registered, so its failure does not count.
            assertEquals("ended " + worker, next(reports));
        }
        String report = next(reports);
        assertTrue(report, report.startsWith("failed: too many executors failed"));
    }

    @Test
    public void eventsResumeAtTheNextPeer() throws InterruptedException {
        pool.start();
        peer.emit(event(1, "'cause': 'preempted'"));
        assertEquals("preempted 1", next(reports));
        peer.close();
        assertEquals(Set.of("follow=true", "after=c1", "epoch=7"), spare.next("GET events").query());
        spare.assertNoFurther("GET framework");
    }

    @Test
    public void theTasksAreListedAgainIfTheCursorIsTooOld() throws InterruptedException {
        peer.refuse("GET events", "{'code': 'conflict', 'message': 'too old', 'where': 'after'}");
        pool.start();
        peer.next("GET framework");
        peer.next("GET framework");
        peer.emit(event(1, "'cause': 'preempted'"));
        assertEquals("preempted 1", next(reports));
    }

    @Test
    public void onlyATransientErrorIsRetried() throws InterruptedException {
        peer.refuse("PUT groups", "{'code': 'busy', 'message': 'later'}");
        spare.refuse("PUT groups", "{'code': 'denied', 'message': 'no role', 'hint': 'ask'}");
        resize(0, 5);
        assertEquals("failed: no role; ask", next(reports));
        assertEquals(nextGroup().body(), spare.next("PUT groups").body());
        spare.assertNoFurther("PUT groups");
    }
}

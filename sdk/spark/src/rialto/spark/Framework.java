package rialto.spark;

import static rialto.spark.ApiClient.JSON;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.io.InterruptedIOException;
import java.time.Duration;
import java.util.Map;
import java.util.function.Consumer;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** An open Rialto framework. Its methods repeat their requests through failures of peers. */
final class Framework {
    private static final Logger LOG = LoggerFactory.getLogger(Framework.class);
    private static final Duration OPEN_TIMEOUT = Duration.ofSeconds(30);
    /** A framework that could not be closed in this time expires by itself. */
    private static final Duration CLOSE_TIMEOUT = Duration.ofSeconds(10);
    /** A peer may not have learnt of the framework yet. After this many such responses, it counts as closed. */
    private static final int UNKNOWN_MAX = 10;
    /** A stream that fails after this time starts a new series of retries. */
    private static final Duration SERIES_GAP = Duration.ofSeconds(20);
    private static final Duration NO_TIMEOUT = Duration.ofDays(36_500);
    private static final long RETRY_MILLIS_MIN = 100;
    private static final long RETRY_MILLIS_MAX = 2_000;

    private final ApiClient api;
    private final String path;
    private final long epoch;
    /** The position of the last event. Only the thread in {@link #follow} uses it. */
    private String cursor;

    Framework(Connection connection, String name, ObjectNode settings) throws IOException {
        api = new ApiClient(connection);
        path = "/v1/frameworks/" + name;
        try {
            epoch = retry(OPEN_TIMEOUT, 0, () -> api.call("PUT", path, Map.of(), settings)).path("epoch").asLong();
        } catch (IOException error) {
            api.close();
            throw error;
        }
    }

    /** Sets a group's template, size and workers to end. */
    void putGroup(String group, ObjectNode request) throws IOException {
        call("PUT", "/groups/" + group, request.put("epoch", epoch));
    }

    /** Lets the cluster forget the tasks that had finished at this cursor. */
    void acknowledge(String cursor) throws IOException {
        call("POST", "/ack", JSON.createObjectNode().put("epoch", epoch).put("cursor", cursor));
    }

    /** Delivers every event at least once. It returns only by throwing, when the framework cannot continue. */
    void follow(Consumer<JsonNode> events) throws IOException {
        retry(NO_TIMEOUT, UNKNOWN_MAX, () -> {
            if (cursor == null) {
                JsonNode state = api.call("GET", path, Map.of(), null);
                state.path("tasks").forEach(events);
                cursor = state.path("cursor").asText();
            }
            try {
                var query = Map.of("follow", "true", "after", cursor, "epoch", Long.toString(epoch));
                api.follow(path + "/events", query, event -> {
                    events.accept(event);
                    cursor = event.path("cursor").asText();
                });
            } catch (ApiException error) {
                if (!error.where.equals("after")) {
                    throw error;
                }
                cursor = null;
            }
            throw new IOException("the event cursor is too old; listing the tasks again");
        });
    }

    /** Ends all tasks, and aborts the requests of other threads. */
    void close() throws IOException {
        try (api) {
            var query = Map.of("epoch", Long.toString(epoch));
            retry(CLOSE_TIMEOUT, 0, () -> api.call("DELETE", path, query, null));
        } catch (ApiException error) {
            if (!ApiException.isNotFound(error)) {
                throw error;
            }
        }
    }

    private void call(String method, String below, JsonNode body) throws IOException {
        retry(NO_TIMEOUT, UNKNOWN_MAX, () -> api.call(method, path + below, Map.of(), body));
    }

    /** Repeats a request after transient errors for {@code timeout}, and after 404 up to {@code unknownMax} times. */
    private static JsonNode retry(Duration timeout, int unknownMax, Request request) throws IOException {
        long began = System.nanoTime();
        int unknown = 0;
        for (long delay = RETRY_MILLIS_MIN; ; delay = Math.min(2 * delay, RETRY_MILLIS_MAX)) {
            long attempted = System.nanoTime();
            try {
                return request.send();
            } catch (IOException error) {
                if (System.nanoTime() - attempted > SERIES_GAP.toNanos()) {
                    unknown = 0;
                    delay = RETRY_MILLIS_MIN;
                }
                boolean mayRepeat = ApiException.isNotFound(error)
                        ? unknown++ < unknownMax
                        : ApiException.isTransient(error) && System.nanoTime() - began < timeout.toNanos();
                if (!mayRepeat || Thread.currentThread().isInterrupted()) {
                    throw error;
                }
                LOG.warn("Repeating a request to Rialto: {}", error.getMessage());
            }
            try {
                Thread.sleep(delay);
            } catch (InterruptedException interrupted) {
                Thread.currentThread().interrupt();
                throw new InterruptedIOException("the request to Rialto was interrupted");
            }
        }
    }

    private interface Request {
        JsonNode send() throws IOException;
    }
}

package rialto.spark;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.Assert.assertEquals;
import static org.junit.Assert.assertNotNull;
import static rialto.spark.ApiClient.JSON;

import com.fasterxml.jackson.databind.JsonNode;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** The framework routes of a peer. It records each request under its kind, such as "PUT groups" or "GET events". */
final class FakePeer implements AutoCloseable {
    static final int EPOCH = 7;

    record Request(String path, Set<String> query, String authorization, JsonNode body) {}

    private final HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
    private final ExecutorService threads = Executors.newCachedThreadPool();
    private final Map<String, BlockingQueue<Request>> requests = new ConcurrentHashMap<>();
    private final Map<String, Queue<JsonNode>> errors = new ConcurrentHashMap<>();
    private final BlockingQueue<JsonNode> events = new LinkedBlockingQueue<>();

    FakePeer() throws IOException {
        server.setExecutor(threads);
        server.createContext("/v1/frameworks/", this::respond);
        server.start();
    }

    /** Parses JSON that is written with single quotes. */
    static JsonNode json(String text) {
        try {
            return JSON.readTree(text.replace('\'', '"'));
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** Waits for the next item. The limit only ends a test that hangs. */
    static <T> T next(BlockingQueue<T> queue) throws InterruptedException {
        T item = queue.poll(5, TimeUnit.MINUTES);
        assertNotNull("nothing arrived", item);
        return item;
    }

    String address() {
        return "http://127.0.0.1:" + server.getAddress().getPort();
    }

    Request next(String kind) throws InterruptedException {
        return next(requestsOf(kind));
    }

    void assertNoFurther(String kind) {
        assertEquals(null, requestsOf(kind).peek());
    }

    /** Fails the next request of a kind. */
    void refuse(String kind, String error) {
        errors.computeIfAbsent(kind, any -> new LinkedBlockingQueue<>()).add(json(error));
    }

    void emit(String event) {
        events.add(json(event));
    }

    private BlockingQueue<Request> requestsOf(String kind) {
        return requests.computeIfAbsent(kind, any -> new LinkedBlockingQueue<>());
    }

    private void respond(HttpExchange exchange) throws IOException {
        String path = exchange.getRequestURI().getPath();
        String query = exchange.getRequestURI().getQuery();
        String[] segments = path.split("/");
        String kind = exchange.getRequestMethod() + " " + (segments.length > 4 ? segments[4] : "framework");
        JsonNode error = errors.getOrDefault(kind, new LinkedBlockingQueue<>()).poll();
        requestsOf(kind).add(new Request(
                path,
                query == null ? Set.of() : Set.of(query.split("&")),
                exchange.getRequestHeaders().getFirst("Authorization"),
                JSON.readTree(exchange.getRequestBody().readAllBytes())));
        exchange.getResponseHeaders().set("Content-Type", "application/json");
        exchange.sendResponseHeaders(error == null ? 200 : 400, 0);
        try (var body = exchange.getResponseBody()) {
            while (error == null && kind.equals("GET events")) {
                body.write((events.take() + "\n").getBytes(UTF_8));
                body.flush();
            }
            JsonNode state = json("{'epoch': " + EPOCH + ", 'cursor': 'listed', 'tasks': []}");
            body.write((error == null ? state : error).toString().getBytes(UTF_8));
        } catch (InterruptedException closed) {
            Thread.currentThread().interrupt();
        }
    }

    @Override
    public void close() {
        server.stop(0);
        threads.shutdownNow();
    }
}

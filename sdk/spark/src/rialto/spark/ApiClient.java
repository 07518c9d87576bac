package rialto.spark;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.Closeable;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.URI;
import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import org.apache.http.HttpEntity;
import org.apache.http.HttpHost;
import org.apache.http.client.config.RequestConfig;
import org.apache.http.client.methods.CloseableHttpResponse;
import org.apache.http.client.methods.RequestBuilder;
import org.apache.http.client.utils.URIBuilder;
import org.apache.http.config.RegistryBuilder;
import org.apache.http.conn.socket.ConnectionSocketFactory;
import org.apache.http.conn.socket.PlainConnectionSocketFactory;
import org.apache.http.conn.ssl.SSLConnectionSocketFactory;
import org.apache.http.entity.ContentType;
import org.apache.http.entity.StringEntity;
import org.apache.http.impl.client.CloseableHttpClient;
import org.apache.http.impl.client.HttpClients;
import org.apache.http.impl.conn.PoolingHttpClientConnectionManager;
import org.apache.http.protocol.BasicHttpContext;
import org.apache.http.protocol.HttpContext;
import org.apache.http.util.EntityUtils;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Sends requests to one peer. After a failure, the next request goes to the next peer. */
final class ApiClient implements Closeable {
    static final ObjectMapper JSON = new ObjectMapper();

    private static final Logger LOG = LoggerFactory.getLogger(ApiClient.class);
    private static final int CONNECT_TIMEOUT_MILLIS = 3_000;
    /** An event stream sends heartbeats more often than this. */
    private static final int READ_TIMEOUT_MILLIS = 15_000;
    private static final String SOCKET_PATH = "rialto.socket";

    private final Connection connection;
    private final CloseableHttpClient http;
    /** The index of the peer in use. */
    private final AtomicInteger current = new AtomicInteger();

    ApiClient(Connection connection) {
        this.connection = connection;
        var sockets = RegistryBuilder.<ConnectionSocketFactory>create()
                .register("http", PlainConnectionSocketFactory.getSocketFactory())
                .register("https", new SSLConnectionSocketFactory(connection.tls))
                .register(Connection.UNIX, new UnixSockets());
        var pool = new PoolingHttpClientConnectionManager(sockets.build());
        // The event stream, a change of a group, and the request that closes the framework.
        pool.setDefaultMaxPerRoute(3);
        var timeouts = RequestConfig.custom()
                .setConnectTimeout(CONNECT_TIMEOUT_MILLIS)
                .setConnectionRequestTimeout(READ_TIMEOUT_MILLIS)
                .setSocketTimeout(READ_TIMEOUT_MILLIS);
        http = HttpClients.custom()
                .setConnectionManager(pool)
                .setDefaultRequestConfig(timeouts.build())
                .disableAutomaticRetries()
                .disableRedirectHandling()
                .disableContentCompression()
                .build();
    }

    /** Sends one request and returns its JSON response. {@code body} may be null. */
    JsonNode call(String method, String path, Map<String, String> query, JsonNode body) throws IOException {
        return send(method, path, query, body, entity -> JSON.readTree(EntityUtils.toByteArray(entity)));
    }

    /** Passes each line of a stream to {@code lines}. It returns only by throwing, also when the stream ends. */
    void follow(String path, Map<String, String> query, Consumer<JsonNode> lines) throws IOException {
        send("GET", path, query, null, entity -> {
            // Closing the reader would wait for the end of the stream. Closing the response does not.
            var reader = new BufferedReader(new InputStreamReader(entity.getContent(), UTF_8));
            for (String line; (line = reader.readLine()) != null; ) {
                JsonNode value = JSON.readTree(line);
                if (value.has("failed")) {
                    throw new ApiException(value.get("failed"));
                } else if (value.isObject()) {
                    lines.accept(value);
                }
            }
            throw new IOException("the stream has ended");
        });
    }

    private JsonNode send(String method, String path, Map<String, String> query, JsonNode body, Reader reader)
            throws IOException {
        int index = current.get();
        URI peer = connection.peers.get(index);
        try (CloseableHttpResponse response = execute(peer, request(method, path, query, body))) {
            int status = response.getStatusLine().getStatusCode();
            if (status == 200) {
                return reader.read(response.getEntity());
            }
            var type = ContentType.getLenient(response.getEntity());
            if (type == null || !type.getMimeType().equals("application/json")) {
                throw new IOException("unexpected response with status " + status);
            }
            throw new ApiException(JSON.readTree(EntityUtils.toByteArray(response.getEntity())));
        } catch (IOException error) {
            int next = (index + 1) % connection.peers.size();
            // A peer that does not know the framework may be behind the others.
            boolean isPeersFault = ApiException.isTransient(error) || ApiException.isNotFound(error);
            boolean isClosing = Thread.currentThread().isInterrupted();
            if (isPeersFault && !isClosing && next != index && current.compareAndSet(index, next)) {
                LOG.info("Changing from peer {} to {}: {}", peer, connection.peers.get(next), error.getMessage());
            }
            throw error instanceof ApiException ? error : new IOException(peer + ": " + error.getMessage(), error);
        }
    }

    private RequestBuilder request(String method, String path, Map<String, String> query, JsonNode body) {
        URIBuilder target = new URIBuilder().setPath(path);
        query.forEach(target::addParameter);
        if (!connection.namespace.isEmpty()) {
            target.addParameter("namespace", connection.namespace);
        }
        RequestBuilder request = RequestBuilder.create(method).setUri(target.toString());
        if (!connection.token.isEmpty()) {
            request.addHeader("Authorization", "Bearer " + connection.token);
        }
        if (body != null) {
            request.setEntity(new StringEntity(body.toString(), ContentType.APPLICATION_JSON));
        }
        return request;
    }

    private CloseableHttpResponse execute(URI peer, RequestBuilder request) throws IOException {
        var context = new BasicHttpContext();
        HttpHost host;
        if (peer.getScheme().equals(Connection.UNIX)) {
            context.setAttribute(SOCKET_PATH, peer.getPath());
            // The port only keeps the pooled connections of different sockets apart.
            int port = 1 + connection.peers.indexOf(peer);
            host = new HttpHost(InetAddress.getLoopbackAddress(), "localhost", port, Connection.UNIX);
        } else {
            host = new HttpHost(peer.getHost(), peer.getPort(), peer.getScheme());
        }
        try {
            return http.execute(host, request.build(), context);
        } catch (IllegalStateException closed) {
            throw new IOException("the client is closed", closed);
        }
    }

    /** Also aborts the requests in progress. */
    @Override
    public void close() throws IOException {
        http.close();
    }

    private interface Reader {
        JsonNode read(HttpEntity entity) throws IOException;
    }

    private static final class UnixSockets implements ConnectionSocketFactory {
        @Override
        public Socket createSocket(HttpContext context) throws IOException {
            return new UnixSocket();
        }

        @Override
        public Socket connectSocket(
                int timeout, Socket socket, HttpHost host, InetSocketAddress remote, InetSocketAddress local,
                HttpContext context) throws IOException {
            ((UnixSocket) socket).connect((String) context.getAttribute(SOCKET_PATH));
            return socket;
        }
    }
}

package rialto.spark;

import java.io.IOException;
import java.io.InputStream;
import java.net.URI;
import java.net.URISyntaxException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import javax.net.ssl.SSLContext;
import org.apache.http.ssl.SSLContexts;
import org.apache.spark.SparkConf;

/** Where the peers are, and how the driver authenticates. An absent value is the empty string. */
final class Connection {
    /** spark-submit and resource profiles accept only masters with a known prefix, hence the longer form. */
    static final Pattern MASTER = Pattern.compile("(?:local-cluster-)?rialto://(.*)");
    /** The scheme of an address that is the path of a Unix socket. */
    static final String UNIX = "unix";

    private static final String LOCAL_SOCKET = "/run/rialto/rialto.sock";

    final List<URI> peers;
    final String namespace;
    final String token;
    final SSLContext tls;

    private Connection(List<URI> peers, String namespace, String token, SSLContext tls) {
        this.peers = peers;
        this.namespace = namespace;
        this.token = token;
        this.tls = tls;
    }

    /** Reads the settings. The variables of the CLI supply the defaults. */
    static Connection of(String master, SparkConf conf, Map<String, String> variables) {
        String addresses = MASTER.matcher(master).replaceFirst("$1");
        for (String variable : List.of("RIALTO_API", "RIALTO_SOCKET")) {
            addresses = addresses.isBlank() ? variables.getOrDefault(variable, "") : addresses;
        }
        addresses = addresses.isBlank() ? LOCAL_SOCKET : addresses;
        List<URI> peers = Arrays.stream(addresses.split(",", -1)).map(String::strip).map(Connection::address).toList();
        String namespace = conf.get("spark.rialto.namespace", variables.getOrDefault("RIALTO_NAMESPACE", ""));
        // No setting holds the token itself, because Spark sends all settings to the executors.
        String tokenFile = conf.get("spark.rialto.tokenFile", "");
        String token = tokenFile.isEmpty() ? variables.getOrDefault("RIALTO_API_TOKEN", "") : read(tokenFile);
        String roots = conf.get("spark.rialto.caCertFile", variables.getOrDefault("RIALTO_CA_CERT", ""));
        return new Connection(peers, namespace, token.strip(), trust(roots));
    }

    private static URI address(String text) {
        if (text.startsWith("/")) {
            return URI.create(UNIX + ":" + Path.of(text).toUri().getRawPath());
        }
        String invalid = "invalid address of a Rialto peer: '" + text + "'; use HOST:PORT, http://HOST:PORT or /PATH";
        try {
            URI address = new URI(text.contains("://") ? text : "https://" + text);
            if (address.getHost() == null || !List.of("http", "https").contains(address.getScheme())) {
                throw new IllegalArgumentException(invalid);
            }
            return address;
        } catch (URISyntaxException error) {
            throw new IllegalArgumentException(invalid, error);
        }
    }

    private static String read(String file) {
        try {
            return Files.readString(Path.of(file));
        } catch (IOException error) {
            throw new IllegalArgumentException("cannot read the token in " + file + ": " + error, error);
        }
    }

    /** Trusts the certificates in a PEM file, or the JVM's if there is none. */
    private static SSLContext trust(String file) {
        if (file.isEmpty()) {
            return SSLContexts.createSystemDefault();
        }
        try (InputStream pem = Files.newInputStream(Path.of(file))) {
            KeyStore roots = KeyStore.getInstance(KeyStore.getDefaultType());
            roots.load(null, null);
            for (Certificate root : CertificateFactory.getInstance("X.509").generateCertificates(pem)) {
                roots.setCertificateEntry("root" + roots.size(), root);
            }
            return SSLContexts.custom().loadTrustMaterial(roots, null).build();
        } catch (IOException | GeneralSecurityException error) {
            throw new IllegalArgumentException("cannot read the certificates in " + file + ": " + error, error);
        }
    }
}

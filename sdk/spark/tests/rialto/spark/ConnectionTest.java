package rialto.spark;

import static org.junit.Assert.assertEquals;
import static org.junit.Assert.assertThrows;
import static org.junit.Assert.assertTrue;

import java.io.IOException;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import org.apache.spark.SparkConf;
import org.junit.Test;

public final class ConnectionTest {
    private static List<String> peers(String master, Map<String, String> variables) {
        return Connection.of(master, new SparkConf(false), variables).peers.stream().map(URI::toString).toList();
    }

    @Test
    public void anAddressWithoutASchemeUsesTls() {
        assertEquals(
                List.of("https://a:7443", "http://b:7401", "unix:/run/a%20b"),
                peers("local-cluster-rialto://a:7443, http://b:7401,/run/a b", Map.of()));
    }

    @Test
    public void theVariablesSupplyAMissingAddress() {
        var both = Map.of("RIALTO_API", "http://api:1", "RIALTO_SOCKET", "/socket");
        assertEquals(List.of("https://a:1"), peers("rialto://a:1", both));
        assertEquals(List.of("http://api:1"), peers("rialto://", both));
        assertEquals(List.of("unix:/socket"), peers("rialto://", Map.of("RIALTO_SOCKET", "/socket")));
        assertEquals(List.of("unix:/run/rialto/rialto.sock"), peers("rialto://", Map.of()));
    }

    @Test
    public void anInvalidAddressIsRejected() {
        for (String master : List.of("rialto://ftp://a:1", "rialto://a:1,", "rialto://a b")) {
            var error = assertThrows(master, IllegalArgumentException.class, () -> peers(master, Map.of()));
            assertTrue(error.getMessage(), error.getMessage().startsWith("invalid address"));
        }
    }

    @Test
    public void settingsOverrideVariables() throws IOException {
        Path token = Files.writeString(Files.createTempFile("token", ""), "from-file\n");
        var conf = new SparkConf(false).set("spark.rialto.namespace", "a").set("spark.rialto.tokenFile", "" + token);
        var connection = Connection.of("rialto://", conf, Map.of("RIALTO_NAMESPACE", "b", "RIALTO_API_TOKEN", "other"));
        assertEquals(List.of("a", "from-file"), List.of(connection.namespace, connection.token));
    }
}

package rialto.spark;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.util.Set;

/** An error that a peer has reported. */
final class ApiException extends IOException {
    private static final long serialVersionUID = 1;
    private static final Set<String> TRANSIENT = Set.of("busy", "timed_out", "unreachable", "internal");

    final String code;
    /** The field or machine that caused the error. */
    final String where;

    ApiException(JsonNode body) {
        super(body.path("message").asText() + (body.hasNonNull("hint") ? "; " + body.get("hint").asText() : ""));
        code = body.path("code").asText();
        where = body.path("where").asText();
    }

    /** Whether the request that failed with this error may succeed later, or at another peer. */
    static boolean isTransient(IOException error) {
        return !(error instanceof ApiException refusal) || TRANSIENT.contains(refusal.code);
    }

    static boolean isNotFound(IOException error) {
        return error instanceof ApiException refusal && refusal.code.equals("not_found");
    }
}

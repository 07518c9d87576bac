package rialto.spark;

import com.fasterxml.jackson.databind.JsonNode;

/** How an executor ended. Spark counts the failures of its tasks only if the application caused the end. */
record Exit(int code, boolean isCausedByApp, String message) {
    /** Reads the final event of a task. */
    static Exit of(JsonNode event) {
        int code = event.path("exit_code").asInt(-1);
        String cause = event.path("cause").asText();
        String outcome = switch (cause) {
            case "exited" -> "exited with code " + code;
            case "failed" -> "could not start";
            case "out_of_memory" -> "ran out of memory; raise spark.executor.memoryOverhead";
            case "killed" -> "was stopped";
            case "preempted" -> "was preempted";
            case "machine_lost" -> "was lost with its machine";
            default -> "ended with the cause " + cause;
        };
        String machine = event.hasNonNull("machine") ? " on " + event.get("machine").asText() : "";
        String reason = event.hasNonNull("reason") ? " (" + event.get("reason").asText() + ")" : "";
        boolean isCausedByApp =
                cause.equals("failed") || cause.equals("out_of_memory") || (cause.equals("exited") && code != 0);
        return new Exit(code, isCausedByApp, "task " + event.path("task").asText() + machine + " " + outcome + reason);
    }
}

package rialto.spark;

import static org.junit.Assert.assertEquals;
import static rialto.spark.FakePeer.json;

import java.util.Map;
import org.junit.Test;

public final class ExitTest {
    @Test
    public void onlyTheApplicationsOwnFaultsCountAgainstItsTasks() {
        Map.of(
                "'exited', 'exit_code': 0", false,
                "'exited', 'exit_code': 1", true,
                "'failed'", true,
                "'out_of_memory', 'exit_code': 137", true,
                "'killed', 'exit_code': 137", false,
                "'preempted', 'exit_code': 143", false,
                "'machine_lost'", false,
                "'a_later_cause'", false)
                .forEach((cause, counts) ->
                        assertEquals(cause, counts, Exit.of(json("{'cause': " + cause + "}")).isCausedByApp()));
    }

    @Test
    public void theMessageNamesTheTaskItsMachineAndTheReason() {
        assertEquals(
                new Exit(-1, true, "task t on m1 could not start (no image)"),
                Exit.of(json("{'task': 't', 'machine': 'm1', 'cause': 'failed', 'reason': 'no image'}")));
    }
}

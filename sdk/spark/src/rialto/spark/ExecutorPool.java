package rialto.spark;

import static rialto.spark.ApiClient.JSON;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.TimeUnit;
import java.util.function.IntFunction;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Keeps one group of workers per resource profile at the size that Spark wants. Its methods only record the wish, so
 * Spark never waits for a peer. One thread sends the requests, and another reads the events.
 */
final class ExecutorPool {
    /** What the pool reports. The pool holds no lock during these calls. */
    interface Listener {
        void preempted(String executor);

        void ended(String executor, Exit exit);

        /** The application cannot continue. */
        void failed(String message);
    }

    private static final Logger LOG = LoggerFactory.getLogger(ExecutorPool.class);
    /** Spark needs numbers as executor IDs. Each group has a range of this size, which its workers' numbers index. */
    private static final int IDS_PER_GROUP = 10_000_000;
    private static final int REPLACE_SECONDS_MAX = 30;
    private static final int SLOW_SECONDS = 10;
    private static final int RESEND_SECONDS = 30;

    private final Framework framework;
    private final Listener listener;
    private final int failuresMax;
    private final ThreadFactory threads = work -> {
        Thread thread = new Thread(work, "rialto-executors");
        thread.setDaemon(true);
        return thread;
    };
    private final ScheduledThreadPoolExecutor sender = new ScheduledThreadPoolExecutor(1, threads);
    private final Thread reader = threads.newThread(() -> guard(this::readEvents));

    private final List<Group> groups = new ArrayList<>();
    /** The live executors that have registered with the driver. */
    private final Set<String> registered = new HashSet<>();
    /** The number of executors that have failed before registering, since the last one registered. */
    private int failures;
    /** The cursor to acknowledge next, or null. */
    private String handled;
    private volatile boolean isClosed;

    private static final class Group {
        final int profile;
        final String name;
        final int firstId;
        final ObjectNode template;
        final Set<String> toRemove = new HashSet<>();
        int want;
        boolean isOutdated;

        Group(int profile, int firstId, ObjectNode template) {
            this.profile = profile;
            this.name = profile == 0 ? "executor" : "profile" + profile;
            this.firstId = firstId;
            this.template = template;
        }
    }

    ExecutorPool(Framework framework, Listener listener, int failuresMax) {
        this.framework = framework;
        this.listener = listener;
        this.failuresMax = failuresMax;
    }

    void start() {
        reader.start();
    }

    /**
     * Sets the number of executors of a profile. A lower number cancels only those that are not placed yet.
     * {@code template} gets the number to which a worker adds its own to form its executor ID.
     */
    synchronized void resize(int profile, int want, IntFunction<ObjectNode> template) {
        Group group = groups.stream().filter(one -> one.profile == profile).findAny().orElse(null);
        if (group == null) {
            int firstId = groups.size() * IDS_PER_GROUP;
            group = new Group(profile, firstId, template.apply(firstId));
            groups.add(group);
        } else if (group.want == want) {
            return;
        }
        group.want = want;
        update(group, 0);
    }

    /** Ends an executor. Another one starts unless Spark has lowered the number. */
    synchronized void kill(String executor) {
        int id = Integer.parseInt(executor);
        Group group = groups.get(id / IDS_PER_GROUP);
        group.toRemove.add(group.name + "-" + (id - group.firstId));
        update(group, 0);
    }

    synchronized void registered(String executor) {
        registered.add(executor);
        failures = 0;
    }

    /** Ends all executors. */
    void close() {
        isClosed = true;
        sender.shutdownNow();
        reader.interrupt();
        try {
            framework.close();
        } catch (IOException error) {
            LOG.warn("Cannot close the Rialto framework, which will expire instead: {}", error.getMessage());
        }
    }

    /** Runs {@code work} after a delay, unless the pool is closed by then. */
    private void schedule(Work work, long seconds) {
        try {
            sender.schedule(() -> guard(work), seconds, TimeUnit.SECONDS);
        } catch (RejectedExecutionException closed) {
            LOG.debug("The pool is closed", closed);
        }
    }

    private synchronized void update(Group group, long seconds) {
        group.isOutdated = true;
        schedule(() -> send(group), seconds);
    }

    private void send(Group group) throws IOException {
        ObjectNode request = JSON.createObjectNode().set("template", group.template);
        synchronized (this) {
            if (!group.isOutdated) {
                return;
            }
            group.toRemove.forEach(request.put("want", group.want).putArray("remove")::add);
            group.toRemove.clear();
            group.isOutdated = false;
        }
        long began = System.nanoTime();
        framework.putGroup(group.name, request);
        if (System.nanoTime() - began > TimeUnit.SECONDS.toNanos(SLOW_SECONDS)) {
            // An attempt that timed out may still take effect, and undo a later change of the size.
            schedule(() -> update(group, 0), RESEND_SECONDS);
        }
    }

    private void acknowledge() throws IOException {
        String cursor;
        synchronized (this) {
            cursor = handled;
            handled = null;
        }
        try {
            framework.acknowledge(cursor);
        } catch (ApiException error) {
            // A later acknowledgement covers these tasks, and the event stream reports a framework that has ended.
            LOG.warn("Cannot acknowledge the events of executors: {}", error.getMessage());
        }
    }

    private void readEvents() throws IOException {
        framework.follow(event -> {
            Optional<Group> group = groupOf(event);
            if (isClosed || group.isEmpty() || event.path("duplicate").asBoolean()) {
                return;
            }
            String worker = event.path("id").asText();
            int number = Integer.parseInt(worker.substring(worker.lastIndexOf('-') + 1));
            String executor = Integer.toString(group.get().firstId + number);
            if (event.path("finished").asBoolean()) {
                Exit exit = Exit.of(event);
                listener.ended(executor, exit);
                if (!replace(group.get(), executor, exit, event.path("cursor").asText())) {
                    listener.failed("too many executors failed before they registered; the last " + exit.message());
                }
            } else if (event.path("cause").asText().equals("preempted")) {
                listener.preempted(executor);
            }
        });
    }

    private synchronized Optional<Group> groupOf(JsonNode event) {
        return groups.stream().filter(group -> group.name.equals(event.path("group").asText())).findAny();
    }

    /** Restores a group's size, because Rialto replaces no worker. Returns false if no executor seems able to start. */
    private synchronized boolean replace(Group group, String executor, Exit exit, String cursor) {
        boolean hasFailedToStart = !registered.remove(executor) && exit.isCausedByApp();
        failures += hasFailedToStart ? 1 : 0;
        if (failures >= failuresMax && registered.isEmpty()) {
            return false;
        }
        update(group, hasFailedToStart ? Math.min(failures, REPLACE_SECONDS_MAX) : 0);
        if (handled == null) {
            schedule(this::acknowledge, 1);
        }
        handled = cursor;
        return true;
    }

    /** Reports an error that no retry can cure. */
    private void guard(Work work) {
        try {
            work.run();
        } catch (IOException | RuntimeException error) {
            if (!isClosed) {
                listener.failed(error instanceof IOException ? error.getMessage() : error.toString());
            }
        }
    }

    private interface Work {
        void run() throws IOException;
    }
}

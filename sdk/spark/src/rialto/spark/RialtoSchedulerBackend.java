package rialto.spark;

import static rialto.spark.ApiClient.JSON;
import static scala.jdk.javaapi.CollectionConverters.asJava;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Locale;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.spark.SparkContext;
import org.apache.spark.resource.ResourceProfile;
import org.apache.spark.rpc.RpcAddress;
import org.apache.spark.scheduler.ExecutorDecommissionInfo;
import org.apache.spark.scheduler.ExecutorExited;
import org.apache.spark.scheduler.ExecutorProcessLost;
import org.apache.spark.scheduler.SparkListener;
import org.apache.spark.scheduler.SparkListenerExecutorAdded;
import org.apache.spark.scheduler.TaskSchedulerImpl;
import org.apache.spark.scheduler.cluster.CoarseGrainedSchedulerBackend;
import org.apache.spark.scheduler.cluster.SchedulerBackendUtils$;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import scala.Option;
import scala.collection.immutable.Map;
import scala.collection.immutable.Map$;
import scala.collection.immutable.Seq;
import scala.concurrent.Future;
import scala.concurrent.Future$;

/** Connects Spark's scheduler to an {@link ExecutorPool}. */
final class RialtoSchedulerBackend extends CoarseGrainedSchedulerBackend implements ExecutorPool.Listener {
    private static final Logger LOG = LoggerFactory.getLogger(RialtoSchedulerBackend.class);
    private static final int DEFAULT_EXECUTORS = 2;
    private static final int APP_NAME_LENGTH_MAX = 24;

    private final TaskSchedulerImpl scheduler;
    private final SparkContext context;
    private final Connection connection;
    private final ExecutorTemplate template;
    private final String name;
    private final int initialExecutors;
    private final AtomicBoolean hasEnded = new AtomicBoolean();
    private volatile ExecutorPool pool;

    RialtoSchedulerBackend(TaskSchedulerImpl scheduler, SparkContext context, Connection connection) {
        super(scheduler, context.env().rpcEnv());
        this.scheduler = scheduler;
        this.context = context;
        this.connection = connection;
        template = new ExecutorTemplate(context);
        name = frameworkName(context.appName());
        initialExecutors = SchedulerBackendUtils$.MODULE$.getInitialTargetExecutorNumber(conf(), DEFAULT_EXECUTORS);
    }

    /** Returns a new DNS label. A driver cannot adopt the executors of another, so it never takes over a framework. */
    private static String frameworkName(String appName) {
        String label = appName.toLowerCase(Locale.ROOT);
        label = label.substring(0, Math.min(label.length(), APP_NAME_LENGTH_MAX));
        return ("spark-" + label + "-" + UUID.randomUUID().toString().substring(0, 8)).replaceAll("[^a-z0-9]+", "-");
    }

    @Override
    public String applicationId() {
        return name;
    }

    @Override
    public void start() {
        super.start();
        ObjectNode settings = JSON.createObjectNode();
        settings.put("failover_seconds", conf().getTimeAsSeconds("spark.rialto.failoverTimeout", "5m"));
        if (conf().contains("spark.rialto.priority")) {
            settings.put("priority", conf().getInt("spark.rialto.priority", 0));
        }
        int failuresMax = conf().getInt("spark.executor.maxNumFailures", Math.max(3, 2 * initialExecutors));
        try {
            pool = new ExecutorPool(new Framework(connection, name, settings), this, failuresMax);
        } catch (IOException error) {
            throw new UncheckedIOException("cannot open a Rialto framework: " + error.getMessage(), error);
        }
        LOG.info("Opened the Rialto framework {}", name);
        context.addSparkListener(new SparkListener() {
            @Override
            public void onExecutorAdded(SparkListenerExecutorAdded added) {
                pool.registered(added.executorId());
            }
        });
        pool.start();
        Object profile = context.resourceProfileManager().defaultResourceProfile().id();
        requestTotalExecutors(new Map.Map1<>(profile, initialExecutors), Map$.MODULE$.empty(), Map$.MODULE$.empty());
    }

    @Override
    public void stop() {
        hasEnded.set(true);
        try {
            super.stop();
        } finally {
            if (pool != null) {
                pool.close();
            }
        }
    }

    @Override
    public boolean sufficientResourcesRegistered() {
        return totalRegisteredExecutors().get() >= initialExecutors * minRegisteredRatio();
    }

    @Override
    public Future<Object> doRequestTotalExecutors(Map<ResourceProfile, Object> totals) {
        asJava(totals).forEach((profile, total) ->
                pool.resize(profile.id(), (Integer) total, firstId -> template.build(profile, name, firstId)));
        return Future$.MODULE$.successful(true);
    }

    @Override
    public Future<Object> doKillExecutors(Seq<String> executors) {
        asJava(executors).forEach(pool::kill);
        return Future$.MODULE$.successful(true);
    }

    @Override
    public void preempted(String executor) {
        if (conf().getBoolean("spark.decommission.enabled", false)) {
            decommissionExecutor(executor, new ExecutorDecommissionInfo("preempted", Option.empty()), false, false);
        }
    }

    @Override
    public void ended(String executor, Exit exit) {
        if (hasEnded.get()) {
            return;
        }
        if (exit.isCausedByApp()) {
            LOG.warn("Executor {} has ended: {}", executor, exit.message());
        } else {
            LOG.info("Executor {} has ended: {}", executor, exit.message());
        }
        removeExecutor(executor, new ExecutorExited(exit.code(), exit.isCausedByApp(), exit.message()));
    }

    @Override
    public void failed(String message) {
        if (hasEnded.getAndSet(true)) {
            return;
        }
        LOG.error("Stopping the application: {}", message);
        try {
            scheduler.error(message);
        } catch (Exception noJob) {
            // The scheduler throws if it has no job to abort.
            LOG.debug("No job was running", noJob);
        }
        context.stopInNewThread();
    }

    @Override
    public DriverEndpoint createDriverEndpoint() {
        return new Endpoint();
    }

    /** Delays the loss of a disconnected executor until Rialto reports the cause. */
    private final class Endpoint extends DriverEndpoint {
        private static final long CAUSE_TIMEOUT_SECONDS = 30;

        @Override
        public void onDisconnected(RpcAddress address) {
            Option<String> known = addressToExecutorId().get(address);
            if (hasEnded.get() || known.isEmpty() || !disableExecutor(known.get())) {
                super.onDisconnected(address);
                return;
            }
            String executor = known.get();
            CompletableFuture.delayedExecutor(CAUSE_TIMEOUT_SECONDS, TimeUnit.SECONDS).execute(() -> {
                if (!hasEnded.get() && getExecutorIds().contains(executor)) {
                    removeExecutor(executor, new ExecutorProcessLost("it has disconnected", Option.empty(), false));
                    pool.kill(executor);
                }
            });
        }
    }
}

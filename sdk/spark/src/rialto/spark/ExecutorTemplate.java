package rialto.spark;

import static rialto.spark.ApiClient.JSON;
import static scala.jdk.javaapi.CollectionConverters.asJava;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import org.apache.spark.SparkConf;
import org.apache.spark.SparkContext;
import org.apache.spark.resource.ResourceProfile;
import org.apache.spark.resource.ResourceProfile$;
import org.apache.spark.util.Utils;

/** Builds the specification of the executors of a resource profile. */
final class ExecutorTemplate {
    /** Only the task knows its number and its address. All settings arrive as arguments, so they stay text. */
    private static final String SCRIPT = """
            id=$(($1 + ${RIALTO_TASK_ID##*-})) home=${SPARK_HOME:-/opt/spark}
            path=${2:+$2:}${SPARK_CONF_DIR:-$home/conf}:$home/jars/*
            shift 2
            cd "$(mktemp -d)" || exit
            exec "${JAVA_HOME:+$JAVA_HOME/bin/}java" -cp "$path" "$@" --executor-id "$id" --hostname "$RIALTO_ADDRESS"
            """;

    private final SparkContext context;
    private final SparkConf conf;
    private final ObjectNode overrides;
    private final String image;

    /** Fails if a setting is invalid. */
    ExecutorTemplate(SparkContext context) {
        this.context = context;
        conf = context.conf();
        image = conf.get("spark.rialto.executor.image", "");
        if (image.isEmpty()) {
            throw new IllegalArgumentException("set spark.rialto.executor.image to an image that contains Spark");
        }
        try {
            overrides = JSON.readValue(conf.get("spark.rialto.executor.template", "{}"), ObjectNode.class);
        } catch (JsonProcessingException error) {
            throw new IllegalArgumentException(
                    "spark.rialto.executor.template is not a JSON object: " + error.getOriginalMessage(), error);
        }
    }

    ObjectNode build(ResourceProfile profile, String applicationId, int firstId) {
        var resources = ResourceProfile$.MODULE$.getResourcesForClusterManager(
                profile.id(),
                profile.executorResources(),
                conf.getSizeAsMb("spark.executor.minMemoryOverhead", "384m"),
                conf.getDouble("spark.executor.memoryOverheadFactor", 0.1),
                conf,
                conf.contains("spark.executor.pyspark.memory") || profile.getPySparkMemory().isDefined(),
                scala.collection.immutable.Map$.MODULE$.empty());
        int cores = resources.cores().isDefined() ? (Integer) resources.cores().get() : 1;
        long memoryBytes = resources.totalMemMiB() << 20;

        ObjectNode template = JSON.createObjectNode().put("image", image);
        // Python workers leave orphans, which an init process must reap.
        template.putObject("container").put("init", true).putArray("entrypoint");
        template.putObject("limits").put("memory_bytes", memoryBytes);
        ObjectNode reservations = template.putObject("reservations").put("memory_bytes", memoryBytes);
        double cpus = cores * conf.getDouble("spark.rialto.executor.cpusPerCore", 1);
        reservations.put("cpu_millis", Math.round(1000 * cpus));
        asJava(resources.customResources()).forEach((name, request) -> reservations.put(name, request.amount()));
        asJava(context.executorEnvs()).forEach(template.putObject("environment")::put);

        ArrayNode command = template.putArray("command").add("sh").add("-c").add(SCRIPT).add("executor");
        command.add(Integer.toString(firstId)).add(conf.get("spark.executor.extraClassPath", ""));
        command.add("-Xmx" + resources.executorMemoryMiB() + "m");
        String options = Utils.substituteAppId(conf.get("spark.executor.defaultJavaOptions", "") + " "
                + conf.get("spark.executor.extraJavaOptions", ""), applicationId);
        asJava(Utils.splitCommandString(options)).forEach(command::add);
        // The executor needs these before it can fetch the other settings from the driver.
        for (var setting : conf.getAll()) {
            if (SparkConf.isExecutorStartupConf(setting._1())) {
                command.add("-D" + setting._1() + "=" + setting._2());
            }
        }
        String driver = conf.get("spark.driver.host") + ":" + conf.get("spark.driver.port");
        command.add("org.apache.spark.executor.CoarseGrainedExecutorBackend")
                .add("--driver-url").add("spark://" + RialtoSchedulerBackend.ENDPOINT_NAME() + "@" + driver)
                .add("--app-id").add(applicationId)
                .add("--cores").add(Integer.toString(cores))
                .add("--resourceProfileId").add(Integer.toString(profile.id()));
        merge(template, overrides);
        return template;
    }

    /** Merges objects, and replaces all other values. */
    private static void merge(ObjectNode target, JsonNode changes) {
        changes.fieldNames().forEachRemaining(name -> {
            if (target.get(name) instanceof ObjectNode inner && changes.get(name).isObject()) {
                merge(inner, changes.get(name));
            } else {
                target.set(name, changes.get(name));
            }
        });
    }
}

package rialto.spark;

import org.apache.spark.SparkContext;
import org.apache.spark.scheduler.ExternalClusterManager;
import org.apache.spark.scheduler.SchedulerBackend;
import org.apache.spark.scheduler.TaskScheduler;
import org.apache.spark.scheduler.TaskSchedulerImpl;

/** The entry point, which Spark finds through {@code META-INF/services}. */
public final class RialtoClusterManager implements ExternalClusterManager {
    @Override
    public boolean canCreate(String master) {
        return Connection.MASTER.matcher(master).matches();
    }

    @Override
    public TaskScheduler createTaskScheduler(SparkContext context, String master) {
        return new TaskSchedulerImpl(context);
    }

    @Override
    public SchedulerBackend createSchedulerBackend(SparkContext context, String master, TaskScheduler scheduler) {
        Connection connection = Connection.of(master, context.conf(), System.getenv());
        return new RialtoSchedulerBackend((TaskSchedulerImpl) scheduler, context, connection);
    }

    @Override
    public void initialize(TaskScheduler scheduler, SchedulerBackend backend) {
        ((TaskSchedulerImpl) scheduler).initialize(backend);
    }
}

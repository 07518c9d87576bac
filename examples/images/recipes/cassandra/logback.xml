<!-- Sends the log to standard output. -->
<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender">
    <encoder><pattern>%date{HH:mm:ss} %level %logger{0}: %message%n</pattern></encoder>
  </appender>
  <root level="${log.level:-INFO}"><appender-ref ref="console"/></root>
</configuration>

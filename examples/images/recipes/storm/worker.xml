<?xml version="1.0" encoding="UTF-8"?>
<!-- A worker logs to /logs/workers-artifacts/TOPOLOGY/PORT/worker.log. -->
<Configuration>
  <Properties>
    <Property name="file">${sys:workers.artifacts}/${sys:storm.id}/${sys:worker.port}/worker.log</Property>
  </Properties>
  <Appenders>
    <RollingFile name="file" fileName="${file}" filePattern="${file}.%i">
      <PatternLayout pattern="%d{ISO8601} %p %c{1}: %m%n"/>
      <SizeBasedTriggeringPolicy size="10 MB"/>
    </RollingFile>
  </Appenders>
  <Loggers>
    <Root level="info">
      <AppenderRef ref="file"/>
    </Root>
  </Loggers>
</Configuration>

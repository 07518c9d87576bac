<?xml version="1.0" encoding="UTF-8"?>
<!-- Servers and commands log to the standard error. -->
<Configuration>
  <Appenders>
    <Console name="console" target="SYSTEM_ERR">
      <PatternLayout pattern="%d{ISO8601} %p %c{1}: %m%n"/>
    </Console>
  </Appenders>
  <Loggers>
    <Root level="${sys:log.level}">
      <AppenderRef ref="console"/>
    </Root>
  </Loggers>
</Configuration>

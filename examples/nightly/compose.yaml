# A scheduled job. The image `host` provides the machine's own programs, so there is nothing to import.
name: nightly
services:
  report:
    image: host
    command: [sh, -c, 'echo "the report of $$RIALTO_SCHEDULED_AT, run $$RIALTO_RUN_ID"']
    x-rialto:
      # Every five seconds. For 03:00 every night, use `0 3 * * *`.
      schedule:
        cron: "*/5 * * * * *"
        time_zone: Europe/Berlin
        overlap: forbid
        catch_up: last
      retries: 2
      deadline: 1m

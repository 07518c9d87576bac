# Three jobs in sequence: one task extracts, eight transform, and one loads.
# Each job starts when the previous one has succeeded. A finished job is not repeated when a machine fails.
name: pipeline
services:
  extract:
    image: host
    command: [sh, -c, 'echo "extracting"; sleep 1; seq 1 80 | wc -l']
    restart: on-failure
  transform:
    image: host
    # Each task selects its share of the input by RIALTO_TASK_INDEX, which ranges from 1 to 8.
    command: [sh, -c, 'seq 1 80 | awk -v n="$$RIALTO_TASK_INDEX" -v of="$$RIALTO_TASK_COUNT" "NR % of == n % of { s += \$$1 } END { print \"piece\", n, s }"']
    depends_on:
      extract: {condition: service_completed_successfully}
    x-rialto:
      count: 8
      parallelism: 4
      retries: 2
      deadline: 1m
  load:
    image: host
    command: [sh, -c, 'echo "all pieces are there"']
    restart: on-failure
    depends_on:
      transform: {condition: service_completed_successfully}

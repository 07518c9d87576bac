---
services:
  app:
    image: web
    user: "5"
    environment: [A=1, A=2, "PROJECT=${COMPOSE_PROJECT_NAME}"]
include:
  - {path: parts/compose.yaml, project_directory: .}
---
services:
  app:
    user: ""
    environment: [A=3]

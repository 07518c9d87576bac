services:
  app:
    image: "web:${TAG}"
    env_file: [quotes.env, windows.env]
    environment: [FROM_DOT_ENV, "OWN=${SPACED}"]

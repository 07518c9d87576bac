services:
  part: {image: web, env_file: part.env}

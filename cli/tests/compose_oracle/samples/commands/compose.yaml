services:
  escapes:
    image: web
    command: printf "a\tb\.c\"" 'd\te' f\ g "" ''
  operator:
    image: web
    command: migrate --all && serve
  redirection:
    image: web
    command: serve 2>/dev/null
  substitution:
    image: web
    command: echo $$(date -u) `id -u` "a;b"
  folded:
    image: web
    command: >
      sh -c "one &&
        two"
  continued:
    image: web
    command: |
      serve \
        --port 80
  cleared:
    image: web
    entrypoint: [""]
    command: ""

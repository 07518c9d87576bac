# Settings of the test lab_openapi.
# The generated code needs no formatting.
post_hooks: []
# The generator knows only JSON, text and bytes.
content_type_overrides:
  application/x-ndjson: text/plain
  application/cbor: application/octet-stream
  "*/*": application/octet-stream

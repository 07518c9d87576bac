FROM localhost/debian-python
WORKDIR /app
COPY guestbook.py .
RUN python3 -m compileall -q .
USER nobody
HEALTHCHECK --interval=2s --timeout=10s --retries=30 \
  CMD ["python3", "-c", "import socket; socket.create_connection(('127.0.0.1', 8000))"]
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "guestbook:app"]

FROM scratch
COPY busybox /bin/
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir /www && echo 'built and run in a task' >/www/index.html
CMD ["httpd", "-f", "-p", "8080", "-h", "/www"]

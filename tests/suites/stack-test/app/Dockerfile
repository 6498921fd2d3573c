FROM shop-base:1
ARG VERSION
ENV VERSION=$VERSION
COPY visit /www/cgi-bin/
COPY Dockerfile /www/index.html
CMD [ "$VERSION" != broken ] && exec httpd -f -p 9000 -h /www

# A Timeball node with the compiled core. Build it from the repository's root:
#
#     docker build --file configs/Dockerfile --tag timeball:local .
#
# docs/guides/deployment.md explains how to run it.

# Both stages need the same Python. The full image has the C compiler.
FROM python:3.15-bookworm AS build
WORKDIR /src
COPY pyproject.toml setup.py constraints.txt README.md LICENSE ./
COPY client client
COPY wheel wheel
COPY cluster cluster
COPY bench bench
# The two constraint variables pin the dependencies and the build tools.
ENV TIMEBALL_COMPILE=1 \
    PIP_CONSTRAINT=/src/constraints.txt \
    PIP_BUILD_CONSTRAINT=/src/constraints.txt
RUN python -m venv /opt/timeball \
    && /opt/timeball/bin/pip install --no-cache-dir ".[server,store]"

FROM python:3.15-slim-bookworm
COPY --from=build /opt/timeball /opt/timeball
# Group 0 can write the data directory, so the image also runs under any other user id.
RUN useradd --uid 10001 --gid 0 --no-create-home --shell /usr/sbin/nologin timeball \
    && install -d -o 10001 -g 0 -m 0770 /var/lib/timeball
ENV PATH=/opt/timeball/bin:$PATH \
    TIMEBALL_CONFIG=/etc/timeball/timeball.toml
USER 10001:0
VOLUME /var/lib/timeball
EXPOSE 7001 7101
ENTRYPOINT ["timeball"]
# Set TIMEBALL_NODE to the node's name. For one node without a configuration file, set
# TIMEBALL_DATA_DIR and TIMEBALL_ADMIN_KEY instead.
CMD ["server"]

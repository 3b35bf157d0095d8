# The image in which the test runs. It has the Docker daemon, but not the database.
FROM debian:13
RUN apt-get update && apt-get install -y --no-install-recommends docker.io docker-cli docker-compose iptables python3-pip
RUN pip install --break-system-packages 'testcontainers==4.*' pg8000

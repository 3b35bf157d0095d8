# mypy: allow-untyped-decorators

import os
import sys
import time
from pathlib import Path

import pytest

from lab.buckets import KEYS, NAME, S3Server
from lab.machine import own_hosts
from lab.settings import CLIENTS


@pytest.fixture(scope="session", autouse=True)
def engines(work: Path, minio: S3Server) -> None:
    """The engines' packages can be imported only from here on, so that collecting the tests needs none of them."""
    sys.path.append(str(CLIENTS / "engines/lib/python3.11/site-packages"))
    # Java looks up the name of its host.
    own_hosts(work)
    os.environ.update(KEYS, S3_ENDPOINT=minio.endpoint, S3_BUCKET=NAME, AWS_REGION=minio.region, SPARK_LOCAL_IP="127.0.0.1", TZ="UTC")
    time.tzset()
    # Spark uses Trino's Java too. For so few rows, the optimizing compiler costs more than it saves.
    os.environ.update(JAVA_HOME=str(CLIENTS / "trino/lib/jvm"), JAVA_TOOL_OPTIONS="-XX:TieredStopAtLevel=1")

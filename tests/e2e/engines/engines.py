"""Starts each engine, and defines the tables in it as a user would."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lab import manual
from lab.loopback import HOST, free_port
from lab.node import Node

from .history import TIMEOUT_S, page, wait_for

if TYPE_CHECKING:
    from chdb.session import Session
    from pyspark.sql import SparkSession

Query = Callable[[str], list[list[Any]]]
TRINO_TYPES = {"bool": "boolean", "int": "bigint", "timestamp": "timestamp(6)", "text": "varchar"}


def statements(script: str) -> list[str]:
    return [statement for statement in script.split(";") if statement.strip()]


def printed(node: Node, engine: str) -> str:
    return str(next(tool["sql"] for tool in page(node, "/data/tools")["tools"] if tool["name"] == engine))


@contextmanager
def clickhouse_session(node: Node) -> Iterator[Session]:
    from chdb.session import Session

    with Session() as session:
        session.query(printed(node, "ClickHouse"))
        yield session


@contextmanager
def spark_session(node: Node, folder: Path) -> Iterator[SparkSession]:
    settings = {
        "spark.master": "local-cluster[2,1,1024]",
        "spark.scheduler.minRegisteredResourcesRatio": 1,
        "spark.scheduler.maxRegisteredResourcesWaitingTime": f"{TIMEOUT_S}s",
        "spark.sql.shuffle.partitions": 2,
        "spark.sql.warehouse.dir": str(folder / "warehouse"),
        "spark.local.dir": str(folder),
        "spark.ui.enabled": False,
        "spark.ui.showConsoleProgress": False,
    }
    from pyspark.sql import SparkSession

    session = SparkSession.builder.config(map=settings).getOrCreate()
    # Java outlives the session. It exits when its standard input is closed.
    with session.sparkContext._gateway.proc, session:
        for statement in statements(printed(node, "Spark")):
            session.sql(statement)
        yield session


def trino_recipe(language: str) -> str:
    recipe: str = manual.printed("docs/how-to/query-data.md#trino", language)
    return recipe.replace("BUCKET", os.environ["S3_BUCKET"])


def trino_definitions(node: Node) -> Iterator[str]:
    """The documented statements, and then the same for each table that has files, with all of its columns."""
    schema, create, find_days = statements(trino_recipe("sql"))
    yield from (schema, create.replace("builds.actions", "builds.documented"), find_days.replace("actions", "documented"))
    for table in page(node, "/data/tables")["tables"]:
        if table["bytes"]:
            columns = "".join(f'"{column["name"]}" {TRINO_TYPES[column["kind"]]}, ' for column in table["columns"])
            yield re.sub(r"ts timestamp.*(?=dt date)", columns, create.replace("actions", table["name"]))
            yield find_days.replace("actions", table["name"])


@contextmanager
def trino_session(node: Node, folder: Path) -> Iterator[Query]:
    import trino.dbapi

    home, port, log = Path(os.environ["BBB_CLIENTS"], "trino/opt/trino-server"), free_port(), folder / "trino.log"
    for name in ("etc/catalog", "plugin"):
        (folder / name).mkdir(parents=True)
    (folder / "plugin/hive").symlink_to(home / "plugin/hive")
    catalog = trino_recipe("properties").replace("/var/lib/trino", str(folder)).replace("REGION", os.environ["AWS_REGION"])
    (folder / "etc/catalog/hive.properties").write_text(catalog.replace("ENDPOINT", os.environ["S3_ENDPOINT"]))
    (folder / "etc/config.properties").write_text(
        f"node.environment=test\nnode.internal-address={HOST}\nhttp-server.http.port={port}\ndiscovery.uri=http://{HOST}:{port}\n"
    )
    java = [f"{os.environ['JAVA_HOME']}/bin/java", "-Xmx2G", "-Djdk.attach.allowAttachSelf=true", "-Dconfig=etc/config.properties"]
    with log.open("w") as output:
        server = subprocess.Popen([*java, "-cp", f"{home}/lib/*", "io.trino.server.TrinoServer"], cwd=folder, stdout=output, stderr=output)

    def has_started() -> bool:
        assert server.poll() is None, f"Trino has exited; see {log}"
        return "SERVER STARTED" in log.read_text()

    def query(sql: str) -> list[list[Any]]:
        with closing(trino.dbapi.connect(HOST, port, user="test", catalog="hive", schema="builds", request_timeout=TIMEOUT_S)) as client:
            return list(client.cursor().execute(sql).fetchall())

    try:
        wait_for("Trino has started", has_started)
        for statement in trino_definitions(node):
            query(statement)
        yield query
    finally:
        server.kill()
        server.wait()

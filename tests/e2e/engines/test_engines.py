"""Each engine gets the numbers of the web UI from the Parquet files. One engine runs at a time."""

# mypy: allow-untyped-decorators

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, Any

import pytest

from lab.node import Node
from lab.settings import RUNS

from .engines import Query, clickhouse_session, spark_session, trino_session
from .history import ACTION_ROWS, LARGE_DAY, Bucket, node_with_history, page, wait_for

if TYPE_CHECKING:
    from chdb.session import Session
    from pyspark.sql import SparkSession

WORK = RUNS / "engines"
HITS = "count(CASE WHEN outcome = 'hit' THEN 1 END)"
EXECUTED = "count(CASE WHEN outcome = 'executed' THEN 1 END)"
QUERIES = {
    "mnemonics": f"SELECT mnemonic, count(*), {HITS}, {EXECUTED}, sum(exec_us) FROM actions GROUP BY 1 ORDER BY 1",
    "nulls": "SELECT count(*), count(exit_code) FROM actions",
    "join": "SELECT branch, count(*) FROM actions JOIN invocations USING (invocation) WHERE NOT truncated GROUP BY 1 ORDER BY 1",
}


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    from pyarrow.fs import S3FileSystem

    name, endpoint, region = os.environ["S3_BUCKET"], os.environ["S3_ENDPOINT"], os.environ["AWS_REGION"]
    key, secret = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    files = S3FileSystem(access_key=key, secret_key=secret, region=region, endpoint_override=endpoint)
    bucket = Bucket(files, name, [f"--bucket={name}", f"--endpoint={endpoint}", f"--region={region}"])
    with node_with_history(bucket, WORK / "on-s3") as node:
        yield node


@cache
def query_box(node: Node, sql: str) -> list[list[Any]]:
    answer: dict[str, Any] = {}

    def saw_all_rows() -> bool:
        answer.update(page(node, "/data", q=sql)["answer"])
        return not answer["notes"]

    # On a busy machine, it runs out of time and leaves rows out.
    wait_for("the query box sees all rows", saw_all_rows)
    assert answer["rows"] and not answer["truncated"], answer
    return list(answer["rows"])


def about_one_build(node: Node) -> str:
    """The build is the first of the large file, so it lies in one row group."""
    [[build]] = query_box(node, "SELECT invocation FROM actions GROUP BY 1 HAVING count(*) > 500 ORDER BY 1 LIMIT 1")
    return f"SELECT count(*), sum(exec_us) FROM actions WHERE invocation = '{build}'"


class Comparisons:
    @pytest.mark.parametrize("name", QUERIES)
    def test_sums_equal_the_query_box(self, name: str, node: Node, query: Query) -> None:
        assert query(QUERIES[name]) == query_box(node, QUERIES[name])

    def test_sums_equal_the_cache_page(self, node: Node, query: Query) -> None:
        shown = sorted([row["name"], row["hits"], row["run_us"]] for row in page(node, "/cache")["mnemonics"])
        assert query(f"SELECT mnemonic, {HITS}, sum(exec_us) FROM actions GROUP BY 1 ORDER BY 1") == shown

    def test_examples_equal_the_query_box(self, node: Node, query: Query) -> None:
        examples = [example["sql"] for example in page(node, "/data/tools")["examples"]]
        assert examples
        for sql in examples:
            assert query(sql) == query_box(node, sql), sql

    def test_a_filter_on_invocation_loses_no_rows(self, node: Node, query: Query) -> None:
        sql = about_one_build(node)
        assert query(sql) == query_box(node, sql)

    @pytest.mark.parametrize("condition", [f"dt = DATE '{LARGE_DAY:%F}'", f"ts >= TIMESTAMP '{LARGE_DAY:%F %T}'"], ids=["dt", "ts"])
    def test_a_filter_on_time_loses_no_rows(self, condition: str, node: Node, query: Query) -> None:
        select = "SELECT count(*), sum(exec_us) FROM actions WHERE"
        assert query(f"{select} {condition}") == query_box(node, f"{select} ts >= {LARGE_DAY.timestamp() * 1e6:.0f}")


class TestClickHouse(Comparisons):
    @pytest.fixture(scope="class")
    @classmethod
    def session(cls, node: Node) -> Iterator[Session]:
        with clickhouse_session(node) as session:
            yield session

    @pytest.fixture
    def query(self, session: Session) -> Query:
        return lambda sql: json.loads(session.query(sql, "JSONCompact").bytes())["data"]

    def test_filters_skip_data(self, node: Node, session: Session) -> None:
        def rows_read(sql: str, uses_statistics: bool = True) -> int:
            # These would also lower the count, without any statistics.
            others = "optimize_move_to_prewhere = 0, query_plan_optimize_prewhere = 0, use_query_condition_cache = 0"
            others += ", input_format_parquet_dictionary_filter_push_down = 0"
            result = session.query(f"{sql} SETTINGS {others}, input_format_parquet_filter_push_down = {uses_statistics}")
            print(f"{result.storage_rows_read()} rows read, {uses_statistics=}: {sql}")
            return int(result.storage_rows_read())

        select = "SELECT sum(exec_us) FROM actions WHERE"
        assert 0 < rows_read(f"{select} dt < '{LARGE_DAY:%F}'") < ACTION_ROWS / 2
        for sql in (f"{select} ts < '{LARGE_DAY:%F}'", about_one_build(node)):
            assert 0 < rows_read(sql) < ACTION_ROWS / 2, sql
            assert rows_read(sql, uses_statistics=False) == ACTION_ROWS, sql


class TestTrino(Comparisons):
    @pytest.fixture(scope="class")
    @classmethod
    def query(cls, node: Node) -> Iterator[Query]:
        with trino_session(node, WORK / "trino") as query:
            yield query

    def test_the_documented_columns_are_matched_by_name(self, node: Node, query: Query) -> None:
        assert query(QUERIES["mnemonics"].replace("actions", "documented")) == query_box(node, QUERIES["mnemonics"])


class TestSpark(Comparisons):
    @pytest.fixture(scope="class")
    @classmethod
    def node(cls) -> Iterator[Node]:
        """The bucket is a folder, because PySpark comes without hadoop-aws."""
        folder = WORK / "bucket"
        (folder / "insight/v1/journal").mkdir(parents=True)
        from pyarrow.fs import LocalFileSystem

        with node_with_history(Bucket(LocalFileSystem(), str(folder), [f"--bucket={folder}"]), WORK / "on-folder") as node:
            yield node

    @pytest.fixture(scope="class")
    @classmethod
    def session(cls, node: Node) -> Iterator[SparkSession]:
        with spark_session(node, WORK / "spark") as session:
            yield session

    @pytest.fixture
    def query(self, session: SparkSession) -> Query:
        return lambda sql: [list(row) for row in session.sql(sql).collect()]

    def test_two_executors_read_the_files(self, session: SparkSession, query: Query) -> None:
        def have_both_read() -> bool:
            query(QUERIES["nulls"])
            listed = session.sparkContext._jsc.sc().statusStore().executorList(True)
            executors = [listed.apply(index) for index in range(listed.size())]
            return len([it for it in executors if it.id() != "driver" and it.totalInputBytes() > 0]) == 2

        wait_for("two executors have read files", have_both_read)

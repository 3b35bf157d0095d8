"""ClickHouse, Spark and Trino read the Parquet files, and get the numbers of the web UI: docs/how-to/query-data.md."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.together, pytest.mark.tools("minio", "engines")]

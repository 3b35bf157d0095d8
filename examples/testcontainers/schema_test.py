#!/usr/bin/env python3
"""Tests schema.sql in a real PostgreSQL."""

import unittest
from pathlib import Path

from pg8000.native import Connection, DatabaseError
from testcontainers.core.config import testcontainers_config
from testcontainers.postgres import PostgresContainer

# The daemon ends with the test, so no container has to clean up.
testcontainers_config.ryuk_disabled = True


class SchemaTest(unittest.TestCase):
    def test_an_account_cannot_be_overdrawn(self) -> None:
        with PostgresContainer("postgres:17") as server:
            host, port = server.get_container_host_ip(), int(server.get_exposed_port(5432))
            database = Connection(server.username, host, port=port, password=server.password)
            database.run(Path("schema.sql").read_text())
            database.run("INSERT INTO accounts VALUES ('savings', 10)")
            with self.assertRaises(DatabaseError):
                database.run("UPDATE accounts SET balance = balance - 11")


if __name__ == "__main__":
    unittest.main()

//! SQL to copy: statements that make the Parquet files known to other tools, and example questions.

use bbb_facts::{ColumnType, Table};
use serde::Serialize;

/// A named piece of SQL.
#[derive(Serialize)]
pub(super) struct Query<T> {
    pub(super) name: &'static str,
    pub(super) sql: T,
}

/// Standard SQL, for the query box and for all other tools.
pub(super) const EXAMPLES: &[Query<&str>] = &[
    Query {
        name: "Slot time by kind",
        sql: "SELECT mnemonic, count(*) AS runs, round(sum(exec_us) / 1e6, 1) AS seconds\n\
              FROM actions WHERE outcome = 'executed'\n\
              GROUP BY mnemonic ORDER BY seconds DESC LIMIT 20",
    },
    Query {
        name: "Peak memory by target",
        sql: "SELECT target, round(max(max_rss_bytes) / 1048576.0) AS mib\n\
              FROM actions WHERE outcome = 'executed'\n\
              GROUP BY target ORDER BY mib DESC LIMIT 20",
    },
    Query {
        name: "Failed builds by branch",
        sql: "SELECT branch, count(DISTINCT invocation) AS failures\n\
              FROM invocations WHERE status = 'failed'\n\
              GROUP BY branch ORDER BY failures DESC LIMIT 20",
    },
];

/// For each tool, statements that define `tables`. `root` is an `s3://` address or a folder.
///
/// Files of different releases can have different columns, so each statement matches them by name.
pub(super) fn definitions(root: &str, tables: &[Table]) -> Vec<Query<String>> {
    let in_bucket = root.starts_with("s3://");
    let standard = root.replace('\'', "''");
    let backslashed = root.replace('\\', "\\\\").replace('\'', "\\'");
    let each = |define: &dyn Fn(Table, &str) -> String| {
        tables.iter().map(|table| define(*table, table.name())).collect::<Vec<_>>().join("\n")
    };
    let secret =
        if in_bucket { "CREATE SECRET (TYPE s3, PROVIDER credential_chain);\n" } else { "" };
    let duckdb = each(&|_, name| {
        format!(
            "CREATE VIEW {name} AS FROM read_parquet('{standard}/tables/{name}/*/*.parquet',\n  \
         hive_partitioning = true, union_by_name = true);"
        )
    });
    let source = if in_bucket { "s3" } else { "file" };
    let clickhouse = each(&|_, name| {
        format!(
            "CREATE VIEW {name} AS SELECT * FROM {source}('{backslashed}/tables/{name}/*/*.parquet', 'Parquet');"
        )
    });
    let hadoop = backslashed.replacen("s3://", "s3a://", 1);
    let spark = each(&|_, name| {
        format!(
            "CREATE TEMPORARY VIEW {name} USING parquet\n  \
         OPTIONS (path '{hadoop}/tables/{name}', mergeSchema 'true');"
        )
    });
    let mut tools = vec![
        Query { name: "DuckDB", sql: format!("{secret}{duckdb}") },
        Query {
            name: "ClickHouse",
            sql: format!("SET schema_inference_mode = 'union';\n{clickhouse}"),
        },
        Query { name: "Spark", sql: spark },
    ];
    if in_bucket {
        tools.push(Query { name: "Athena", sql: each(&|table, _| athena(&backslashed, table)) });
    }
    tools
}

pub(super) fn sql_type(kind: ColumnType) -> &'static str {
    match kind {
        ColumnType::Bool => "boolean",
        ColumnType::Int => "bigint",
        ColumnType::Timestamp => "timestamp",
        ColumnType::Text => "string",
    }
}

/// With partition projection, new days need no `MSCK REPAIR TABLE`.
fn athena(root: &str, table: Table) -> String {
    let name = table.name();
    let columns: Vec<_> =
        table.columns().iter().map(|it| format!("`{}` {}", it.name, sql_type(it.kind))).collect();
    format!(
        "CREATE EXTERNAL TABLE {name} ({})\n\
         PARTITIONED BY (dt string) STORED AS PARQUET LOCATION '{root}/tables/{name}/'\n\
         TBLPROPERTIES ('projection.enabled' = 'true', 'projection.dt.type' = 'date',\n  \
         'projection.dt.format' = 'yyyy-MM-dd', 'projection.dt.range' = 'NOW-400DAYS,NOW');\n",
        columns.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quote_in_the_prefix_stays_inside_the_literal() {
        let tools = definitions("s3://b/it's", &[Table::Actions]);
        let expected = ["'s3://b/it''s/", r"'s3://b/it\'s/", r"'s3a://b/it\'s/", r"'s3://b/it\'s/"];
        for (index, literal) in expected.into_iter().enumerate() {
            assert!(tools[index].sql.contains(literal), "{}", tools[index].sql);
        }
    }
}

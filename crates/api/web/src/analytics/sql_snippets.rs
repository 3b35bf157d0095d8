//! The SQL that `/data` offers for copying: example queries, and statements that define the
//! recorded tables over their Parquet files in DuckDB, ClickHouse, Spark and Athena.

use std::net::IpAddr;

use bbb_row_index::sql_literal;
use bbb_rows::{ColumnType, RowTable};
use serde::Serialize;

use crate::s3_server::S3Server;

/// A named piece of SQL.
#[derive(Serialize)]
pub(super) struct SqlSnippet<T> {
    pub(super) name: &'static str,
    pub(super) sql: T,
}

/// Standard SQL, for the query box and for all other tools. They leave out the calls of `run`, as
/// the pages do.
pub(super) const EXAMPLES: &[SqlSnippet<&str>] = &[
    SqlSnippet {
        name: "Slot time by kind",
        sql: "SELECT mnemonic, count(exit_code) AS runs, round(sum(exec_us) / 1e6, 1) AS seconds\n\
              FROM actions WHERE outcome = 'executed' AND tool != 'run'\n\
              GROUP BY mnemonic ORDER BY seconds DESC LIMIT 20",
    },
    SqlSnippet {
        name: "Peak memory by target",
        sql: "SELECT target, round(max(max_rss_bytes) / 1048576.0) AS mib\n\
              FROM actions WHERE outcome = 'executed' AND tool != 'run'\n\
              GROUP BY target ORDER BY mib DESC LIMIT 20",
    },
    SqlSnippet {
        name: "Failed builds by branch",
        sql: "SELECT branch, count(DISTINCT invocation) AS failures\n\
              FROM invocations WHERE status = 'failed' AND tool != 'run'\n\
              GROUP BY branch ORDER BY failures DESC LIMIT 20",
    },
];

/// For each tool, statements that define `tables`. `root` is a folder, a `gs://` or `az://`
/// address, or an `s3://` address on `server`.
///
/// Files of different releases can have different columns, so each statement matches them by name.
pub(super) fn definitions(
    root: &str,
    server: Option<&S3Server>,
    tables: &[RowTable],
) -> Vec<SqlSnippet<String>> {
    let endpoint = server.and_then(|server| Endpoint::of(server, root));
    let endpoint = endpoint.as_ref();
    let each = |define: &dyn Fn(RowTable) -> String| {
        tables.iter().copied().map(define).collect::<Vec<_>>().join("\n")
    };
    let secret = match (server, root.split_once("://")) {
        (Some(server), _) => duckdb_secret(server, endpoint),
        (None, Some(("gs", _))) => {
            "CREATE SECRET (TYPE gcs, KEY_ID 'HMAC_KEY', SECRET 'HMAC_SECRET');\n".into()
        }
        (None, Some(("az", _))) => {
            "CREATE SECRET (TYPE azure, PROVIDER credential_chain, ACCOUNT_NAME 'ACCOUNT');\n"
                .into()
        }
        _ => String::new(),
    };
    let union = "SET schema_inference_mode = 'union';\n".to_owned();
    let mut tools = vec![
        SqlSnippet { name: "DuckDB", sql: secret + &each(&|table| duckdb(root, table)) },
        SqlSnippet {
            name: "ClickHouse",
            sql: union + &each(&|table| clickhouse(root, endpoint, table)),
        },
        SqlSnippet {
            name: "Spark",
            sql: spark_packages(root).to_owned() + &each(&|table| spark(root, endpoint, table)),
        },
    ];
    // ClickHouse and Spark name Azure's objects in forms of their own, so only DuckDB is offered
    // for Azure.
    if root.starts_with("az://") {
        tools.truncate(1);
    }
    // Athena reads only from Amazon.
    if server.is_some() && endpoint.is_none_or(|it| it.address.contains(".amazonaws.com")) {
        tools.push(SqlSnippet {
            name: "Athena",
            sql: each(&|table| athena(&escape_with_backslash(root), table)),
        });
    }
    tools
}

/// An S3 server other than Amazon's default.
struct Endpoint<'a> {
    scheme: &'a str,
    /// Host, port and path, without the bucket.
    address: &'a str,
    is_path_style: bool,
}

impl<'a> Endpoint<'a> {
    fn of(server: &'a S3Server, root: &str) -> Option<Self> {
        let (scheme, address) =
            server.endpoint.as_deref()?.trim_end_matches('/').split_once("://")?;
        // Pages never show credentials.
        let address = address.rsplit('@').next()?;
        let uri: http::Uri = format!("{scheme}://{address}").parse().ok()?;
        // An IP address has no subdomains, so the bucket must go into the path.
        let is_path_style = !server.virtual_hosted_style
            || uri.host()?.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let subdomain = format!("{}.", bucket_and_prefix(root).0);
        let address =
            address.strip_prefix(&subdomain).filter(|_| !is_path_style).unwrap_or(address);
        Some(Self { scheme, address, is_path_style })
    }

    /// The HTTP form of an `s3://` address.
    fn url(&self, root: &str) -> String {
        let Self { scheme, address, is_path_style } = self;
        let (bucket, prefix) = bucket_and_prefix(root);
        if *is_path_style {
            format!("{scheme}://{address}/{bucket}/{prefix}")
        } else {
            format!("{scheme}://{bucket}.{address}/{prefix}")
        }
    }
}

fn bucket_and_prefix(root: &str) -> (&str, &str) {
    root.trim_start_matches("s3://").split_once('/').unwrap_or_default()
}

fn duckdb_secret(server: &S3Server, endpoint: Option<&Endpoint<'_>>) -> String {
    let endpoint_options = endpoint.map(|Endpoint { scheme, address, is_path_style }| {
        let style = if *is_path_style { "path" } else { "vhost" };
        format!(
            ",\n  ENDPOINT {}, URL_STYLE '{style}', USE_SSL {}",
            sql_literal(address),
            *scheme == "https"
        )
    });
    let region = sql_literal(&server.region);
    format!(
        "CREATE SECRET (TYPE s3, PROVIDER credential_chain, REGION {region}{});\n",
        endpoint_options.unwrap_or_default()
    )
}

fn duckdb(root: &str, table: RowTable) -> String {
    let name = table.name();
    format!(
        "CREATE VIEW {name} AS FROM read_parquet({},\n  \
         hive_partitioning = true, union_by_name = true);",
        sql_literal(&format!("{root}/tables/{name}/*/*.parquet"))
    )
}

fn clickhouse(root: &str, endpoint: Option<&Endpoint<'_>>, table: RowTable) -> String {
    let name = table.name();
    let (source, root) = match (root.split_once("://"), endpoint) {
        (_, Some(endpoint)) => ("s3", endpoint.url(root)),
        (Some(("s3", _)), None) => ("s3", root.to_owned()),
        (Some(("gs", path)), None) => ("gcs", format!("https://storage.googleapis.com/{path}")),
        _ => ("file", root.to_owned()),
    };
    let root = escape_with_backslash(&root);
    format!(
        "CREATE VIEW {name} AS SELECT * FROM {source}('{root}/tables/{name}/*/*.parquet', 'Parquet');"
    )
}

/// Spark comes without a client for object stores.
fn spark_packages(root: &str) -> &'static str {
    match root.split_once("://") {
        Some(("s3", _)) => {
            "-- Start Spark with --packages org.apache.hadoop:hadoop-aws:VERSION,\n\
            -- where VERSION is that of its own jars/hadoop-client-api-VERSION.jar.\n"
        }
        Some(_) => "-- Spark needs the Cloud Storage connector.\n",
        None => "",
    }
}

/// Without `pathGlobFilter`, Spark would also read a file that is still being written beside
/// `day.parquet`.
fn spark(root: &str, endpoint: Option<&Endpoint<'_>>, table: RowTable) -> String {
    let name = table.name();
    let root = escape_with_backslash(root).replacen("s3://", "s3a://", 1);
    let endpoint_options = endpoint.map(|Endpoint { scheme, address, is_path_style }| {
        let url = escape_with_backslash(&format!("{scheme}://{address}"));
        format!(",\n    'fs.s3a.endpoint' '{url}', 'fs.s3a.path.style.access' '{is_path_style}'")
    });
    format!(
        "CREATE TEMPORARY VIEW {name} USING parquet\n  \
         OPTIONS (path '{root}/tables/{name}', pathGlobFilter '*.parquet', mergeSchema 'true'{});",
        endpoint_options.unwrap_or_default()
    )
}

/// The content of a string literal in the dialects that escape with a backslash.
fn escape_with_backslash(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\'', "\\'")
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
fn athena(root: &str, table: RowTable) -> String {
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

    fn statements(
        root: &str,
        endpoint: Option<&str>,
        virtual_hosted_style: bool,
    ) -> Vec<SqlSnippet<String>> {
        let server = S3Server {
            endpoint: endpoint.map(String::from),
            region: "eu-1".into(),
            virtual_hosted_style,
        };
        definitions(root, Some(&server), &[RowTable::Actions])
    }

    #[test]
    fn each_tool_gets_the_endpoint_but_no_password() {
        let tools = statements("s3://b/p", Some("http://me:secret@10.0.0.1:9000/"), true);
        let expected = [
            "REGION 'eu-1',\n  ENDPOINT '10.0.0.1:9000', URL_STYLE 'path', USE_SSL false",
            "s3('http://10.0.0.1:9000/b/p/tables/actions/",
            "'fs.s3a.endpoint' 'http://10.0.0.1:9000', 'fs.s3a.path.style.access' 'true'",
        ];
        assert_eq!(tools.len(), expected.len());
        for (tool, part) in tools.iter().zip(expected) {
            assert!(tool.sql.contains(part) && !tool.sql.contains("secret@"), "{}", tool.sql);
        }
        // Index 1 is ClickHouse.
        for endpoint in ["https://s3.example", "https://b.s3.example"] {
            assert!(
                statements("s3://b/p", Some(endpoint), true)[1]
                    .sql
                    .contains("'https://b.s3.example/p/tables/")
            );
        }
    }

    #[test]
    fn a_quote_in_the_prefix_stays_inside_the_literal() {
        let tools = statements("s3://b/it's", None, false);
        let expected = ["'s3://b/it''s/", r"'s3://b/it\'s/", r"'s3a://b/it\'s/", r"'s3://b/it\'s/"];
        for (index, literal) in expected.into_iter().enumerate() {
            assert!(tools[index].sql.contains(literal), "{}", tools[index].sql);
        }
    }

    #[test]
    fn buckets_of_google_and_azure_are_not_taken_for_folders() {
        let of = |root| definitions(root, None, &[RowTable::Actions]).into_iter().map(|it| it.sql);
        let google = Vec::from_iter(of("gs://b/p"));
        assert!(google[0].contains("TYPE gcs") && google[2].contains("'gs://b/p/tables/actions'"));
        assert!(google[1].contains("gcs('https://storage.googleapis.com/b/p/tables/"));
        let azure = Vec::from_iter(of("az://b/p"));
        assert!(azure.len() == 1 && azure[0].contains("TYPE azure"), "{azure:?}");
    }
}

//! [`AnyRow`], a row of any table, and [`RowTable`], the list of tables. The recorder, the row
//! archive and the row index handle all tables through these two.

use serde::{Deserialize, Serialize};

use crate::action::{ActionRow, ConflictRow};
use crate::audit::AuditRow;
use crate::build::{InvocationRow, TargetRow, TestRow};
use crate::column::{Column, Row, Timestamp, Value};
use crate::discarded_run::DiscardedRunRow;
use crate::miss::MissRow;
use crate::node::{EvictionRow, NodeRow, PoolRow, TransferRow};
use crate::recheck::RecheckRow;
use crate::tool_cache::ToolCacheRow;

/// The row type of one table, for code that reads rows of a type that its caller chooses.
pub trait StoredRow: Sized + Send {
    /// The table that has rows of this type.
    const TABLE: RowTable;

    /// The row, if it is of this type.
    fn of(row: AnyRow) -> Option<Self>;
}

macro_rules! tables {
    ($($table:ident = $name:literal: $variant:ident($row:ident),)+) => {
        /// One of the tables.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum RowTable {
            $(#[doc = concat!("See [`", stringify!($row), "`].")] #[serde(rename = $name)] $table,)+
        }

        /// A row of any table. In JSON it is `{"TABLE": {COLUMNS}}`, without the empty columns.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[expect(clippy::large_enum_variant, reason = "most rows are of the largest kind")]
        pub enum AnyRow {
            $(#[doc = concat!("A row of `", $name, "`.")] #[serde(rename = $name)] $variant($row),)+
        }

        impl RowTable {
            /// All tables.
            pub const ALL: &'static [Self] = &[$(Self::$table),+];

            /// The table with this name.
            pub fn parse(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|table| table.name() == name)
            }

            /// See [`Row::NAME`].
            pub const fn name(self) -> &'static str {
                match self { $(Self::$table => $row::NAME,)+ }
            }

            /// See [`Row::DOC`].
            pub const fn doc(self) -> &'static str {
                match self { $(Self::$table => $row::DOC,)+ }
            }

            /// See [`Row::COLUMNS`].
            pub const fn columns(self) -> &'static [Column] {
                match self { $(Self::$table => $row::COLUMNS,)+ }
            }

            /// The index of the column with this name.
            pub fn column(self, name: &str) -> Option<usize> {
                self.columns().iter().position(|column| column.name == name)
            }

            /// A row whose columns are all empty.
            pub fn empty_row(self) -> AnyRow {
                match self { $(Self::$table => AnyRow::$variant($row::default()),)+ }
            }
        }

        impl AnyRow {
            /// The table of the row.
            pub fn table(&self) -> RowTable {
                match self { $(Self::$variant(_) => RowTable::$table,)+ }
            }

            /// The column `ts`.
            pub fn ts(&self) -> Timestamp {
                match self { $(Self::$variant(row) => row.ts,)+ }
            }

            /// See [`Row::get`].
            pub fn get(&self, column: usize) -> Value<'_> {
                match self { $(Self::$variant(row) => row.get(column),)+ }
            }

            /// See [`Row::set`].
            pub fn set(&mut self, column: usize, value: Value<'_>) {
                match self { $(Self::$variant(row) => row.set(column, value),)+ }
            }

            /// About how much memory the row takes.
            pub fn memory_bytes(&self) -> usize {
                size_of::<Self>() + match self { $(Self::$variant(row) => row.text_bytes(),)+ }
            }

            pub(crate) fn ts_and_node(&mut self) -> (&mut Timestamp, &mut String) {
                match self { $(Self::$variant(row) => (&mut row.ts, &mut row.node),)+ }
            }
        }

        $(impl From<$row> for AnyRow {
            fn from(row: $row) -> Self {
                Self::$variant(row)
            }
        })+

        $(impl StoredRow for $row {
            const TABLE: RowTable = RowTable::$table;

            fn of(row: AnyRow) -> Option<Self> {
                if let AnyRow::$variant(row) = row { Some(row) } else { None }
            }
        })+
    };
}

tables! {
    Invocations = "invocations": Invocation(InvocationRow),
    Targets = "targets": Target(TargetRow),
    Tests = "tests": Test(TestRow),
    Actions = "actions": Action(ActionRow),
    Conflicts = "conflicts": Conflict(ConflictRow),
    Transfers = "transfers": Transfer(TransferRow),
    Evictions = "evictions": Eviction(EvictionRow),
    Nodes = "nodes": Node(NodeRow),
    Pools = "pools": Pool(PoolRow),
    Misses = "misses": Miss(MissRow),
    Audit = "audit": Audit(AuditRow),
    Rechecks = "rechecks": Recheck(RecheckRow),
    ToolCaches = "tool_caches": ToolCache(ToolCacheRow),
    DiscardedRuns = "discarded_runs": DiscardedRun(DiscardedRunRow),
}

//! The macros that declare a table and an enumeration column. One declaration gives the Rust type,
//! its JSON form and its column metadata, so that storage, SQL and the manual cannot disagree.

/// Declares a row struct with the columns that all tables share, and implements `Row` for it.
macro_rules! table {
    ($(#[doc = $doc:literal])+ $row:ident = $name:literal { #[doc = $ts:literal] ts, $($columns:tt)+ }) => {
        $crate::declare::table! { @all $(#[doc = $doc])+ $row = $name {
            #[doc = $ts]
            ts: $crate::column::Timestamp,
            /// The REAPI instance name.
            instance: String,
            /// The node that recorded the row.
            node: String,
            $($columns)+
        } }
    };
    (@all $(#[doc = $doc:literal])+ $row:ident = $name:literal {
        $($(#[doc = $about:literal])+ $column:ident: $type:ty,)+
    }) => {
        $(#[doc = $doc])+
        #[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[serde(default)]
        pub struct $row {
            $(
                $(#[doc = $about])+
                #[serde(skip_serializing_if = "crate::column::is_empty")]
                pub $column: $type,
            )+
        }

        const _: () = {
            use $crate::column::{Cell, Column, Row, Value};

            type Getter = fn(&$row) -> Value<'_>;
            type Setter = fn(&mut $row, Value<'_>);
            const GETTERS: &[Getter] = &[$(|row| row.$column.to_value()),+];
            const SETTERS: &[Setter] =
                &[$(|row, value| row.$column = <$type as Cell>::from_value(value).unwrap_or_default()),+];

            impl Row for $row {
                const NAME: &'static str = $name;
                const DOC: &'static str = concat!($($doc),+).trim_ascii();
                const COLUMNS: &'static [Column] = &[$(Column {
                    name: stringify!($column),
                    kind: <$type as Cell>::TYPE,
                    nullable: <$type as Cell>::NULLABLE,
                    doc: concat!($($about),+).trim_ascii(),
                    words: <$type as Cell>::WORDS,
                }),+];

                fn get(&self, column: usize) -> Value<'_> {
                    GETTERS.get(column).map_or(Value::Null, |get| get(self))
                }

                fn set(&mut self, column: usize, value: Value<'_>) {
                    if let Some(set) = SETTERS.get(column) {
                        set(self, value);
                    }
                }

                fn text_bytes(&self) -> usize {
                    0 $(+ self.$column.text_bytes())+
                }
            }
        };
    };
}

/// Declares an enumeration that is stored as text, with the additional variant `Unknown`.
macro_rules! text_enum {
    ($(#[doc = $doc:literal])+ $name:ident { $($(#[doc = $about:literal])+ $variant:ident = $word:literal,)+ }) => {
        $(#[doc = $doc])+
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(serde::Serialize, serde::Deserialize)]
        pub enum $name {
            $(
                $(#[doc = $about])+
                #[serde(rename = $word)]
                $variant,
            )+
            /// Not known, not applicable, or a word of a later release. Stored as empty text.
            #[default]
            #[serde(rename = "", other)]
            Unknown,
        }

        impl $name {
            /// All variants but `Unknown`.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The stored word.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                    Self::Unknown => "",
                }
            }

            /// The meaning, as a sentence for users.
            pub const fn doc(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($about),+).trim_ascii(),)+
                    Self::Unknown => "Not known.",
                }
            }

            /// The variant for a stored word, or `Unknown`.
            pub fn parse(word: &str) -> Self {
                match word {
                    $($word => Self::$variant,)+
                    _ => Self::Unknown,
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        const _: () = {
            use $crate::column::{Cell, ColumnType, Value};

            impl Cell for $name {
                const TYPE: ColumnType = ColumnType::Text;
                const WORDS: &'static [(&'static str, &'static str)] = &[$(($word, Self::$variant.doc())),+];

                fn to_value(&self) -> Value<'_> {
                    Value::Text(self.as_str())
                }

                fn from_value(value: Value<'_>) -> Option<Self> {
                    if let Value::Text(word) = value { Some(Self::parse(word)) } else { None }
                }
            }
        };
    };
}

pub(crate) use {table, text_enum};

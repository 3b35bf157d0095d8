//! Parses the pax extended headers of a tar archive, which override an entry's path, link target,
//! size or mtime (POSIX.1-2017, pax, "pax Extended Header").

use super::{
    header::{Mtime, decimal},
    sparse::SparseMap,
};

/// The pax records that matter for unpacking. Others are ignored.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Records {
    pub(super) path: Option<Vec<u8>>,
    pub(super) target: Option<Vec<u8>>,
    pub(super) size_bytes: Option<u64>,
    pub(super) mtime: Option<Mtime>,
    pub(super) sparse: Option<SparseMap>,
}

impl Records {
    /// Whether a record changes an entry's path, link target or size.
    pub(super) const fn changes_layout(&self) -> bool {
        self.path.is_some()
            || self.target.is_some()
            || self.size_bytes.is_some()
            || self.sparse.is_some()
    }

    /// Parses records, overriding earlier values.
    ///
    /// # Errors
    /// If a record is malformed.
    pub(super) fn read(&mut self, mut bytes: &[u8]) -> Result<(), &'static str> {
        // Maps of several headers do not add up, so that the size of one header bounds the map.
        let mut sparse: Option<SparseMap> = None;
        while !bytes.is_empty() {
            let (key, value, rest) = record(bytes).ok_or("is a malformed pax record")?;
            bytes = rest;
            // An empty value clears the earlier one.
            let text = (!value.is_empty()).then(|| value.to_vec());
            match key {
                b"path" => self.path = text,
                b"linkpath" => self.target = text,
                b"size" if value.is_empty() => self.size_bytes = None,
                b"size" => self.size_bytes = Some(decimal(value).ok_or("has an invalid size")?),
                b"mtime" => self.mtime = time(value),
                _ => {
                    if let Some(key) = key.strip_prefix(b"GNU.sparse.") {
                        let added = sparse.get_or_insert_default().add_record(key, value);
                        added.ok_or("has an invalid record of a sparse file")?;
                    }
                }
            }
        }
        self.sparse = sparse.or(self.sparse.take());
        Ok(())
    }
}

/// Parses seconds with an optional sign and fraction. Returns `None` for an invalid time, so that
/// the mtime in the tar header applies.
fn time(value: &[u8]) -> Option<Mtime> {
    let text = str::from_utf8(value).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok()?;
    let mut digits = fraction.chars().chain(std::iter::repeat('0')).take(9);
    let nanos = digits.try_fold(0, |nanos, digit| Some(nanos * 10 + digit.to_digit(10)?))?;
    if whole.starts_with('-') && nanos > 0 {
        return Some(Mtime { seconds: seconds.checked_sub(1)?, nanos: 1_000_000_000 - nanos });
    }
    Some(Mtime { seconds, nanos })
}

/// Splits off one `LENGTH KEY=VALUE\n` record, where LENGTH covers the whole record. Returns (key,
/// value, rest).
fn record(bytes: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    // No valid length has more digits.
    let space = bytes.iter().take(20).position(|byte| *byte == b' ')?;
    let len = usize::try_from(decimal(&bytes[..space])?).ok()?;
    let (record, rest) = bytes.split_at_checked(len)?;
    let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = record.iter().position(|byte| *byte == b'=')?;
    let (key, value) = record.split_at(equals);
    // Reject NUL in names: tools written in C would see a different name.
    let value = value.get(1..).filter(|value| !value.contains(&0) || !is_name(key))?;
    Some((key, value, rest))
}

fn is_name(key: &[u8]) -> bool {
    matches!(key, b"path" | b"linkpath" | b"GNU.sparse.name")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<Records, &'static str> {
        let mut records = Records::default();
        records.read(bytes).map(|()| records)
    }

    #[test]
    fn records_are_read_or_refused() {
        let records = read(b"9 path=a\n19 comment=x=1\nz y\n11 size=12\n").unwrap();
        let path = Some(b"a".to_vec());
        assert_eq!(records, Records { path, size_bytes: Some(12), ..Records::default() });
        assert_eq!(read(b"9 path=a\n8 path=\n"), Ok(Records::default()));
        for bytes in [
            b"9 path=a".as_slice(),
            b"11 path=a\n",
            b"8 path=a\n",
            b"0 path=a\n",
            b"2 \n",
            b"3 \n\n",
            b"99999999999999999999999 path=a\n",
            b"+9 path=a\n",
            b" 9 path=a\n",
            b"11 size=-1\n",
            b"11 path=a\0\n",
            b"25 GNU.sparse.realsize=x\n",
            b"25 GNU.sparse.numbytes=1\n",
            b"22 GNU.sparse.name=a\0\n",
        ] {
            assert!(read(bytes).is_err(), "{:?}", str::from_utf8(bytes));
        }
    }
}

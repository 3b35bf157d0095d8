//! Parses the digests in the arguments of `why` and `replay`, in the forms that build tools print.

use bbb_digest::{Digest, Function};

/// Parses `[FUNCTION/]HASH/SIZE`, and Buck2's `HASH:SIZE`.
pub(crate) fn parse(text: &str) -> Result<Digest, String> {
    let text = text.trim().to_ascii_lowercase();
    let (function, hash, size) = match text.split(['/', ':']).collect::<Vec<_>>()[..] {
        [hash, size] => (Function::inferred_from_hex_len(hash.len()), hash, size),
        [function, hash, size] => (Function::from_name(function), hash, size),
        _ => return Err("use HASH/SIZE, or FUNCTION/HASH/SIZE as in blake3/HASH/SIZE".into()),
    };
    let function = function.ok_or("unknown digest function, or a hash of the wrong length")?;
    let size = size.parse().map_err(|_| "the size is not a number")?;
    Digest::parse(function, hash, size).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn reads_every_printed_digest(data: Vec<u8>, function in 0..Function::ALL.len(), other: String) {
            let digest = Digest::of(Function::ALL[function], &data);
            assert_eq!(parse(&digest.to_string()), Ok(digest));
            assert_eq!(parse(&format!(" {digest}\n").to_uppercase().replace('/', ":")), Ok(digest));
            assert!(parse(&other).is_err());
        }
    }
}

//! Reads a value that has no checksum, so that corruption in transit cannot change it.

/// The most reads of one value.
const MAX_READS: usize = 8;

/// No two reads in a row gave the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an object had other bytes on each read; check the network and any proxy")]
pub struct ReadsDiffer;

/// Reads until two reads in a row agree. `previous` counts as the read before the first, so polling
/// an unchanged value takes one read. So does a missing value, which has no bytes to corrupt.
///
/// # Errors
/// The first error of `read`, or [`ReadsDiffer`].
pub async fn read_confirmed<T, E, F>(
    mut previous: Option<T>,
    mut read: impl FnMut() -> F,
) -> Result<Option<T>, E>
where
    T: PartialEq,
    E: From<ReadsDiffer>,
    F: Future<Output = Result<Option<T>, E>>,
{
    for _ in 0..MAX_READS {
        let value = read().await?;
        if value.is_none() || value == previous {
            return Ok(value);
        }
        previous = value;
    }
    Err(ReadsDiffer.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_no_more_than_it_takes_to_see_a_value_twice() {
        for (previous, answers, expected, unread) in [
            (None, "aab", Ok(Some('a')), "b"),
            (None, "axaab", Ok(Some('a')), "b"),
            (Some('a'), "ab", Ok(Some('a')), "b"),
            (Some('a'), "bba", Ok(Some('b')), "a"),
            (Some('a'), "-a", Ok(None), "a"),
            (None, "abcdefghh", Err(ReadsDiffer), "h"),
        ] {
            let mut rest = answers.chars();
            let read = || std::future::ready(Ok(rest.next().filter(|it| *it != '-')));
            assert_eq!(read_confirmed(previous, read).await, expected, "{answers}");
            assert_eq!(rest.as_str(), unread, "{answers}");
        }
    }
}

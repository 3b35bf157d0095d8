//! The console output of a build as its page shows it, bounded by leaving out its middle.

/// Standard error and output as the terminal got them, with ANSI escapes.
///
/// The output is `head`, then `omitted_bytes` that only the store has, then `tail`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Log {
    /// The start of the output. It only grows, and is all there is of a log of a few megabytes.
    pub head: String,
    /// The length of the part left out.
    pub omitted_bytes: u64,
    /// The end of the output.
    pub tail: String,
}

impl Log {
    /// The length of the whole output.
    pub fn total_bytes(&self) -> u64 {
        (self.head.len() + self.tail.len()) as u64 + self.omitted_bytes
    }

    /// Appends `text`, and keeps at most `limit_bytes` in all.
    pub(crate) fn push(&mut self, mut text: &str, limit_bytes: usize) {
        let half = limit_bytes / 2;
        if self.tail.is_empty() && self.omitted_bytes == 0 {
            let fits = text.floor_char_boundary(half.saturating_sub(self.head.len()));
            self.head.push_str(&text[..fits]);
            text = &text[fits..];
        }
        self.tail.push_str(text);
        if self.tail.len() > half {
            // Dropping much at once keeps the total of moved bytes linear.
            let cut = self.tail.ceil_char_boundary(self.tail.len() - half / 2);
            self.tail = self.tail.split_off(cut);
            self.omitted_bytes += cut as u64;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn keeps_both_ends_within_the_limit(
            parts in prop::collection::vec("[aé€\n]{0,20}", 0..12),
            limit in 0..200_usize,
        ) {
            let mut log = Log::default();
            parts.iter().for_each(|part| log.push(part, limit));
            let whole = parts.concat();
            prop_assert!(whole.starts_with(&log.head) && whole.ends_with(&log.tail));
            prop_assert_eq!(log.total_bytes(), whole.len() as u64);
            prop_assert!(log.head.len() + log.tail.len() <= limit);
            prop_assert!(log.omitted_bytes == 0 || whole.len() + 4 > limit);
        }
    }
}

//! Assigns the colours of the timeline's bars. A colour is a number `N`, which `build.css` of
//! `bbb-web` defines as the class `.kind-N`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The colour of all mnemonics that have none of their own. The numbers below it each belong to one
/// mnemonic.
pub(super) const OTHER_MNEMONICS: u8 = 6;
pub(super) const FAILED: u8 = 7;
pub(super) const CRITICAL_PATH: u8 = 8;
pub(super) const NOT_STARTED: u8 = 9;
pub(super) const BAZEL: u8 = 10;
/// Added to the colour of a worker's bar that is on the critical path.
pub(super) const ON_PATH_BIT: u8 = 0x80;

/// A colour in the legend.
pub struct LegendEntry {
    /// The `N` of the CSS class `.kind-N`.
    pub colour: u8,
    /// A mnemonic, or a state such as `Failed`.
    pub name: String,
    /// Whether `name` is a mnemonic.
    pub is_mnemonic: bool,
}

/// The mnemonics that have a colour of their own. The position is the colour.
pub(super) struct Palette(Vec<String>);

impl Palette {
    /// Chooses among the mnemonics and lengths of bars: those with the largest share of the bars or
    /// of their time.
    pub(super) fn new<'a>(bars: impl Iterator<Item = (&'a str, u64)>) -> Self {
        let mut sums = BTreeMap::<_, [u128; 2]>::new();
        for (mnemonic, length_us) in bars.filter(|(mnemonic, _)| !mnemonic.is_empty()) {
            let [count, time] = sums.entry(mnemonic).or_default();
            *count += 1;
            *time += u128::from(length_us);
        }
        let [all_bars, all_time] = [0, 1].map(|at| sums.values().map(|sum| sum[at]).sum::<u128>());
        let mut ranked = Vec::from_iter(sums);
        // The larger of `count / all_bars` and `time / all_time`, both multiplied by
        // `all_bars * all_time`.
        ranked.sort_by_key(|(_, [count, time])| Reverse((count * all_time).max(time * all_bars)));
        Self(
            ranked
                .iter()
                .take(OTHER_MNEMONICS.into())
                .map(|(name, _)| (*name).to_owned())
                .collect(),
        )
    }

    pub(super) fn colour(&self, mnemonic: &str) -> u8 {
        (0..)
            .zip(&self.0)
            .find(|(_, name)| *name == mnemonic)
            .map_or(OTHER_MNEMONICS, |(colour, _)| colour)
    }

    /// All colours, whether bars have them or not.
    pub(super) fn legend(self) -> impl Iterator<Item = LegendEntry> {
        let other = if self.0.is_empty() { "Action" } else { "Other actions" };
        let fixed = [
            (OTHER_MNEMONICS, other),
            (FAILED, "Failed"),
            (NOT_STARTED, "Not started"),
            (CRITICAL_PATH, "Critical path"),
            (BAZEL, "Bazel"),
        ];
        let named =
            (0..).zip(self.0).map(|(colour, name)| LegendEntry { colour, name, is_mnemonic: true });
        named.chain(fixed.map(|(colour, name)| LegendEntry {
            colour,
            name: name.into(),
            is_mnemonic: false,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commonest_kind_has_a_colour_although_its_actions_are_short() {
        let rare = ["A", "B", "C", "D", "E", "F", "G"].into_iter().zip(1000..);
        let palette = Palette::new(rare.chain([("Copy", 1); 50]));
        assert_eq!(
            ["Copy", "G", "A", ""].map(|name| palette.colour(name)),
            [0, 1, OTHER_MNEMONICS, OTHER_MNEMONICS]
        );
    }
}

//! The units of a chart's values, and its vertical axis with round steps.

use crate::format;

/// The most steps on an axis.
const MAX_STEPS: f64 = 5.0;
const HOUR_US: f64 = 3.6e9;

/// What the values of a chart measure.
#[derive(Clone, Copy, Debug)]
pub enum Unit<'a> {
    /// A number of things, shown without decimals.
    Count,
    /// A percentage, from 0 to 100.
    Percent,
    /// A duration in microseconds.
    Micros,
    /// A sum of durations in microseconds. It is shown in hours, never in days.
    Hours,
    /// An amount in the currency with this symbol or code.
    Money(&'a str),
}

impl Unit<'_> {
    /// `1,200`, `87.5%`, `12.3 s`, `1,200 h`, `$3.50`, `3.50 EUR`.
    pub fn format(self, value: f64) -> String {
        match self {
            Self::Count => decimal(value, 0),
            Self::Percent => format!("{value:.1}%"),
            Self::Hours if value >= HOUR_US => {
                format!("{} h", decimal(value / HOUR_US, usize::from(value < 100.0 * HOUR_US)))
            }
            Self::Hours | Self::Micros => format::micros(value as u64),
            Self::Money(currency) if value > 0.0 && value < 0.005 => {
                format!("<{}", money("0.01", currency))
            }
            Self::Money(currency) => money(&decimal(value, 2), currency),
        }
    }
}

/// The vertical axis of a chart.
pub(super) struct Scale<'a> {
    unit: Unit<'a>,
    /// The data value that the axis labels as 1, such as 1e6 microseconds on an axis in seconds.
    base: f64,
    /// The unit symbol after each label.
    symbol: &'static str,
    /// The distance between grid lines, as a multiple of `base`.
    step: f64,
    steps: u32,
}

impl<'a> Scale<'a> {
    /// An axis from zero to at least `max`.
    pub(super) fn new(unit: Unit<'a>, max: f64) -> Self {
        let times = [(HOUR_US, " h"), (6e7, " min"), (1e6, " s")];
        // A time axis takes the largest unit that fits into `max` more than 2.5 times. The lower
        // bounds of `max` keep a step from being smaller than 1 ms, 1 or 0.01.
        let ((base, symbol), max) = match unit {
            Unit::Micros | Unit::Hours => (
                times.into_iter().find(|(unit_us, _)| max > 2.5 * unit_us).unwrap_or((1e3, " ms")),
                max.max(4e3),
            ),
            Unit::Percent => ((1.0, "%"), 100.0),
            Unit::Count => ((1.0, ""), max.max(4.0)),
            Unit::Money(_) => ((1.0, ""), max.max(0.04)),
        };
        let max = max / base;
        // The step is the smallest of 1, 2, 5 or 10 times a power of ten that needs at most
        // `MAX_STEPS`.
        let power = 10_f64.powf((max / MAX_STEPS).log10().floor());
        let factor = [1.0, 2.0, 5.0].into_iter().find(|factor| factor * power * MAX_STEPS >= max);
        let step = factor.unwrap_or(10.0) * power;
        Self { unit, base, symbol, step, steps: (max / step).ceil() as u32 }
    }

    /// The distance of a value from the top, in percent.
    pub(super) fn y(&self, value: f64) -> f64 {
        100.0 - 100.0 * value / (self.base * self.step * f64::from(self.steps))
    }

    /// The position and the label of each grid line.
    pub(super) fn ticks(&self) -> impl Iterator<Item = (f64, String)> {
        (0..=self.steps).map(|index| {
            let value = f64::from(index) * self.step;
            let number = decimal(value, if self.step < 1.0 { 2 } else { 0 });
            let label = match self.unit {
                _ if index == 0 => "0".to_owned(),
                Unit::Money(currency) => money(&number, currency),
                _ => number + self.symbol,
            };
            (self.y(value * self.base), label)
        })
    }
}

fn decimal(value: f64, places: usize) -> String {
    let one = 10_u64.pow(places as u32);
    let units = (value * one as f64).round() as u64;
    let whole = format::count(units / one);
    if places == 0 { whole } else { format!("{whole}.{:0places$}", units % one) }
}

fn money(number: &str, currency: &str) -> String {
    if currency.ends_with(char::is_alphabetic) {
        format!("{number} {currency}")
    } else {
        format!("{currency}{number}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_have_round_steps() {
        let labels =
            |unit, max| Scale::new(unit, max).ticks().map(|tick| tick.1).collect::<Vec<_>>();
        assert_eq!(labels(Unit::Micros, 7e8), ["0", "5 min", "10 min", "15 min"]);
        assert_eq!(labels(Unit::Money("$"), 1.2), ["0", "$0.50", "$1.00", "$1.50"]);
        assert_eq!(labels(Unit::Count, 0.0), ["0", "1", "2", "3", "4"]);
    }

    #[test]
    fn amounts_round_to_cents_but_not_to_nothing() {
        assert_eq!(Unit::Money("EUR").format(999.999), "1,000.00 EUR");
        assert_eq!(Unit::Money("$").format(0.001), "<$0.01");
    }
}

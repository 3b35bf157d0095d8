//! `--price`, and the dates and waits in the addresses of the analytics pages.

#![no_main]

use bbb_trends::capacity::AcceptableWait;
use bbb_trends::{Day, Prices, Resources};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    if let Ok(prices) = text.parse::<Prices>() {
        let cost = prices.of(&Resources { slot_us: u64::MAX, ..Resources::default() });
        assert!(cost.is_finite() && cost >= 0.0);
    }
    if let Ok(day) = text.parse::<Day>() {
        assert_eq!(day.to_string().parse(), Ok(day));
    }
    if let Ok(AcceptableWait(us)) = text.parse() {
        assert!(us <= 86_400_000_000);
    }
});

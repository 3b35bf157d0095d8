//! Tests of parsing what people type: prices, waits, days and periods.

use proptest::prelude::*;

use crate::capacity::AcceptableWait;
use crate::{Day, Period, Prices};

#[test]
fn prices_are_read_as_people_type_them() {
    let plain: Prices = "slot_hour=0.04,gib_out=0.09".parse().unwrap();
    assert_eq!((plain.slot_hour, plain.gib_out), (0.04, 0.09));
    assert_eq!(" Core-Hour = .04 , GiB_out=9e-2, ".parse(), Ok(plain));
    for (text, cause) in [
        ("slot_hour=0,04", "decimal point"),
        ("cpu=1", "slot_hour"),
        ("gib_out=$1", "currency"),
        ("gib_out=-1", "sign"),
        ("gib_out=NaN", "number"),
    ] {
        assert!(text.parse::<Prices>().unwrap_err().0.contains(cause), "{text}");
    }
}

#[test]
fn waits_are_read_as_people_type_them() {
    for text in ["90", " 90 S", "1.5min", "90000ms", "1m 30s"] {
        assert_eq!(text.parse(), Ok(AcceptableWait(90_000_000)));
    }
    assert!(["-1", "25h", "inf", ""].iter().all(|text| text.parse::<AcceptableWait>().is_err()));
}

proptest! {
    #[test]
    fn accepted_prices_are_finite_and_not_negative(text in prop::collection::vec(
        prop::sample::select(&["slot_hour=", "currency=", ",", "-", "9", "e999", ".", "inf", "€", " "][..]), 0..5,
    )) {
        if let Ok(prices) = text.concat().parse::<Prices>() {
            prop_assert!(prices.slot_hour.is_finite() && prices.slot_hour.is_sign_positive());
        }
    }

    #[test]
    fn steps_cover_a_period_and_weeks_begin_on_monday(to in 0..40_000_i64, days in 1..=400_u32) {
        prop_assert_eq!(Day(to).to_string().parse(), Ok(Day(to)));
        let period = Period::ending(Day(to), days).unwrap();
        let steps = period.steps();
        prop_assert!(steps.iter().cloned().flatten().eq(period.range()));
        prop_assert!(period.step_days == 1 || Day(steps[1].start).with_weekday().starts_with("Mon"));
    }
}
